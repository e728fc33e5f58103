//! Decides which job runs next.
//!
//! Owners come before priorities, so that nobody gains on others by calling all their jobs urgent.

use std::collections::HashMap;

use crate::api::jobs::Priority;

/// Waiting this long is worth one priority.
const AGING_MS: i64 = 10 * 60 * 1000;

/// The first job of a lane: the queued jobs of one zone, owner and priority, in the order in which they become ready.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Head {
    pub lane: String,
    pub zone: [u8; 16],
    pub owner: String,
    pub priority: Priority,
    pub ready_ms: i64,
}

/// Remembers whose turn it was.
#[derive(Default)]
pub(crate) struct Turns {
    count: u64,
    last: HashMap<String, u64>,
}

impl Turns {
    pub(super) fn note(&mut self, owner: &str) {
        self.count += 1;
        self.last.insert(owner.to_owned(), self.count);
    }

    /// Returns the lanes that are ready, best first. `running` has the owner of each running job.
    pub(super) fn order(&self, mut heads: Vec<Head>, running: &[String], now_ms: i64) -> Vec<Head> {
        heads.retain(|head| head.ready_ms <= now_ms);
        heads.sort_by_cached_key(|head| {
            let share = running.iter().filter(|owner| **owner == head.owner).count();
            (share, self.last.get(&head.owner).copied(), head.ready_ms - AGING_MS * head.priority as i64)
        });
        heads
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Priority::*;

    fn head(owner: &str, priority: Priority, ready_ms: i64) -> Head {
        Head { lane: format!("{owner} {priority}"), zone: [0; 16], owner: owner.into(), priority, ready_ms }
    }

    fn order(turns: &Turns, heads: &[Head], running: &[&str], now_ms: i64) -> Vec<String> {
        let running: Vec<_> = running.iter().map(|owner| (*owner).to_owned()).collect();
        turns.order(heads.to_vec(), &running, now_ms).into_iter().map(|head| head.lane).collect()
    }

    #[test]
    fn higher_priorities_go_first_and_a_delayed_job_waits() {
        let heads = [head("a", Low, 0), head("a", Highest, 9), head("a", High, 11), head("a", Normal, 5)];
        assert_eq!(order(&Turns::default(), &heads, &[], 10), ["a highest", "a normal", "a low"]);
    }

    #[test]
    fn the_lowest_priority_overtakes_fresh_jobs_of_the_highest_after_four_periods() {
        let first =
            |now| order(&Turns::default(), &[head("a", Highest, now), head("a", Lowest, 0)], &[], now).remove(0);
        assert_eq!((first(4 * AGING_MS - 1), first(4 * AGING_MS + 1)), ("a highest".into(), "a lowest".into()));
    }

    #[test]
    fn the_owner_with_fewer_running_jobs_goes_first_whatever_the_priority() {
        let heads = [head("a", Highest, 0), head("b", Lowest, 5)];
        assert_eq!(order(&Turns::default(), &heads, &["a", "a", "b"], 5), ["b lowest", "a highest"]);
    }

    #[test]
    fn owners_take_turns_on_a_single_worker() {
        let (mut turns, heads) = (Turns::default(), [head("a", Highest, 0), head("b", Normal, 0), head("c", Low, 0)]);
        let next = |_| {
            let owner = turns.order(heads.to_vec(), &[], 0).remove(0).owner;
            turns.note(&owner);
            owner
        };
        assert_eq!((0..7).map(next).collect::<String>(), "abcabca");
    }
}
