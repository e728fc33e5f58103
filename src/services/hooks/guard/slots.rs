//! [`Slots`]: bounds the commands and webhooks that file operations wait for.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

const MAX_RUNNING: usize = 8;
/// Including those that wait. Each holds a thread of its mount, which has more than these.
const MAX_CALLERS: usize = 48;
const POLL: Duration = Duration::from_millis(100);

/// Who added the hook, and how many hooks the caller itself runs for. So one user's slow guards delay nobody else's, and
/// a command never waits for a slot that its own caller holds.
pub type Pool = (String, usize);

#[derive(Default)]
pub struct Slots {
    pools: Mutex<HashMap<Pool, Usage>>,
    freed: Condvar,
}

#[derive(Default)]
struct Usage {
    callers: usize,
    running: usize,
}

impl Slots {
    /// Runs `work` once the pool has room. Returns `None` if too many are waiting, or if the wait ends first.
    pub fn run<T>(
        &self,
        pool: Pool,
        timeout: Duration,
        may_continue: &dyn Fn() -> bool,
        work: impl FnOnce() -> T,
    ) -> Option<T> {
        let (started, mut pools) = (Instant::now(), self.pools.lock());
        let usage = pools.entry(pool.clone()).or_default();
        if usage.callers >= MAX_CALLERS {
            return None;
        }
        usage.callers += 1;
        let is_admitted = loop {
            if let Some(usage) = pools.get_mut(&pool).filter(|usage| usage.running < MAX_RUNNING) {
                usage.running += 1;
                break true;
            }
            if started.elapsed() >= timeout || !may_continue() {
                break false;
            }
            self.freed.wait_for(&mut pools, POLL);
        };
        let result = is_admitted.then(|| parking_lot::MutexGuard::unlocked(&mut pools, work));
        let usage = pools.entry(pool.clone()).or_default();
        (usage.callers, usage.running) = (usage.callers - 1, usage.running - usize::from(is_admitted));
        if usage.callers == 0 {
            pools.remove(&pool);
        }
        self.freed.notify_all();
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_pool_holds_up_no_other_user_and_no_nested_command() {
        fn fill(slots: &Slots, count: usize) -> [bool; 3] {
            let has_room = |(name, depth): (&str, _)| {
                slots.run((name.to_owned(), depth), Duration::ZERO, &|| true, || ()).is_some()
            };
            match count {
                0 => [("ann", 0), ("ann", 1), ("bob", 0)].map(has_room),
                _ => slots.run(("ann".to_owned(), 0), Duration::ZERO, &|| true, || fill(slots, count - 1)).unwrap(),
            }
        }
        let slots = Slots::default();
        assert_eq!(fill(&slots, MAX_RUNNING), [false, true, true]);
        assert_eq!(fill(&slots, MAX_RUNNING - 1), [true; 3]);
        assert!(slots.pools.lock().is_empty());
    }
}
