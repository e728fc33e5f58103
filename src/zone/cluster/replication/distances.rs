//! [`Distances`]: the round trips to the other members, by which a writer chooses where its replicas go.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::latency::{SAMPLES, is_much_slower};
use crate::cluster::raft::MemberId;
use crate::cluster::rpc::PeerClient;

/// The shortest time between two measurements, and about the longest that one takes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The fewest requests that show a member to be distant. The first may have to connect.
const MIN_SAMPLES: usize = 3;

/// The measured round trips of one zone.
#[derive(Default)]
pub(crate) struct Distances(Mutex<State>);

#[derive(Default)]
struct State {
    round_trips: HashMap<MemberId, Duration>,
    last_turn: Option<Instant>,
    /// How many large transfers have begun and ended.
    begun: u64,
    ended: u64,
}

/// A transfer in progress that fills a link, so that its member seems distant.
pub(crate) struct LargeTransfer<'a>(&'a Distances);

impl Drop for LargeTransfer<'_> {
    fn drop(&mut self) {
        self.0.0.lock().ended += 1;
    }
}

impl Distances {
    /// The number of members that are much nearer than `member`. Similar round trips get the same rank.
    pub(super) fn rank(&self, member: MemberId) -> usize {
        let state = self.0.lock();
        let Some(own) = state.round_trips.get(&member) else { return 0 };
        state.round_trips.values().filter(|other| is_much_slower(*own, **other)).count()
    }

    /// Whether a member has been measured.
    pub(super) fn knows(&self, member: MemberId) -> bool {
        self.0.lock().round_trips.contains_key(&member)
    }

    /// Returns whether a measurement is due, which the caller must then start.
    pub(super) fn take_turn(&self) -> bool {
        let mut state = self.0.lock();
        let is_due = state.last_turn.is_none_or(|at| at.elapsed() >= INTERVAL);
        if is_due {
            state.last_turn = Some(Instant::now());
        }
        is_due
    }

    /// Voids the measurements that overlap the life of the returned value.
    pub(super) fn large_transfer(&self) -> LargeTransfer<'_> {
        self.0.lock().begun += 1;
        LargeTransfer(self)
    }

    /// Times empty requests to a member. One is enough for a near member.
    pub(super) async fn measure(self: Arc<Self>, client: PeerClient) {
        let began = Instant::now();
        let ended_before = self.0.lock().ended;
        let mut shortest = Duration::MAX;
        for count in 1..=SAMPLES {
            let sent = Instant::now();
            if client.kept_content(&[], INTERVAL).await.is_err() || self.0.lock().begun != ended_before {
                return;
            }
            shortest = shortest.min(sent.elapsed());
            if !is_much_slower(shortest, Duration::ZERO) || count >= MIN_SAMPLES && began.elapsed() >= INTERVAL {
                break;
            }
        }
        self.0.lock().round_trips.insert(client.member(), shortest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_round_trips_share_a_rank() {
        let distances = Distances::default();
        for (id, ms) in (1..).zip([30, 1, 4, 100, 33]) {
            distances.0.lock().round_trips.insert(MemberId(id), Duration::from_millis(ms));
        }
        assert_eq!([1, 2, 3, 4, 5].map(|id| distances.rank(MemberId(id))), [2, 0, 0, 4, 2]);
    }
}
