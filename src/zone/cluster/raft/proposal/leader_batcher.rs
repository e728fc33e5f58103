//! Group commit at the leader: entries proposed by several members are appended together.
//!
//! Each such *round* costs one sync per disk and one message per follower, however many entries it has. A round waits
//! for the previous one to commit, and then briefly for the members that took part in that one, since a busy member
//! proposes again at once. Both waits are skipped when rounds are slow, and the second also when it keeps gaining
//! nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cluster::raft::log::entry::MemberId;

/// The capacity of the queue, and the most entries in one round.
const MAX_ENTRIES: usize = 64;
/// Rounds slower than this are dominated by network latency, so they are pipelined instead of waiting for each other.
const FAST_ROUND: Duration = Duration::from_millis(5);
/// The batching delay: how long the first entry of a round waits for entries from other members.
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// A batching delay that gains nothing costs 48 credits, a useful one earns 16, and every round earns one. So the delay
/// stays on while about three in four are useful, and is otherwise tried once in 48 rounds.
const MISS: u32 = 48;
const HIT: u32 = 16;
/// The cap on saved credit.
const MAX_CREDIT: u32 = 8 * MISS;

/// Collects entries of type `T` into rounds.
pub(crate) struct LeaderBatcher<T>(mpsc::Sender<(MemberId, T)>);

impl<T: Send + 'static> LeaderBatcher<T> {
    /// Spawns a task that calls `commit` for each round until the batcher is dropped. Must be called within a runtime.
    pub(crate) fn start<F>(commit: impl Fn(Vec<T>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (sender, queue) = mpsc::channel(MAX_ENTRIES);
        tokio::spawn(run(queue, commit));
        LeaderBatcher(sender)
    }

    /// Adds a member's entry to the next round. The entry is dropped if the runtime is shutting down.
    pub(crate) async fn add(&self, member: MemberId, entry: T) {
        let _ = self.0.send((member, entry)).await;
    }
}

async fn run<T, F>(mut queue: mpsc::Receiver<(MemberId, T)>, commit: impl Fn(Vec<T>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let is_quick = Arc::new(AtomicBool::new(true));
    let mut awaited: SmallVec<MemberId, 8> = SmallVec::new();
    let (mut credit, mut ended) = (2 * MISS, Instant::now());
    let mut round = Vec::new();
    while queue.recv_many(&mut round, MAX_ENTRIES).await > 0 {
        let lacks = |round: &[(MemberId, T)]| awaited.iter().any(|id| round.iter().all(|(member, _)| member != id));
        if credit >= MISS && ended.elapsed() < FAST_ROUND && lacks(&round) {
            let until = Instant::now() + BATCH_DELAY;
            while lacks(&round)
                && round.len() < MAX_ENTRIES
                && let Ok(Some(more)) = timeout_at(until, queue.recv()).await
            {
                round.push(more);
            }
            credit = if lacks(&round) { credit - MISS } else { credit + HIT };
        }
        credit = MAX_CREDIT.min(credit + 1);
        let entries;
        (awaited, entries) = round.drain(..).unzip();
        let (began, committing, noted) = (Instant::now(), commit(entries), is_quick.clone());
        let committed = tokio::spawn(async move {
            committing.await;
            noted.store(began.elapsed() < FAST_ROUND, Ordering::Relaxed);
        });
        if !is_quick.load(Ordering::Relaxed) || timeout(FAST_ROUND, committed).await.is_err() {
            awaited.clear();
        }
        ended = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;

    use futures_util::future::join_all;
    use tokio::sync::oneshot;
    use tokio::time::sleep;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const EACH: u32 = 1000;

    /// A log whose rounds all take the same time.
    struct Log {
        batcher: LeaderBatcher<oneshot::Sender<()>>,
        rounds: Arc<AtomicU32>,
    }

    impl Log {
        fn taking(time: Duration) -> Log {
            let rounds = Arc::new(AtomicU32::new(0));
            let counted = rounds.clone();
            let batcher = LeaderBatcher::start(move |round: Vec<oneshot::Sender<()>>| {
                counted.fetch_add(1, Ordering::Relaxed);
                async move {
                    sleep(time).await;
                    round.into_iter().for_each(|done| done.send(()).unwrap());
                }
            });
            Log { batcher, rounds }
        }

        /// Proposes entries one at a time, rotating through `members`, and returns the total time.
        async fn work(&self, members: &[u64]) -> Duration {
            let began = Instant::now();
            for member in members.iter().cycle().take(EACH as usize) {
                let (done, answer) = oneshot::channel();
                self.batcher.add(MemberId(*member), done).await;
                answer.await.unwrap();
                // Stands in for the network round trip.
                tokio::task::yield_now().await;
            }
            began.elapsed()
        }

        /// Runs `work` for three members concurrently, with staggered starts.
        async fn work_concurrently(&self) -> Vec<Duration> {
            let work = async |member: u32| {
                sleep(member * MS).await;
                self.work(&[member.into()]).await
            };
            join_all([1, 2, 3].map(work)).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn busy_members_share_rounds() {
        let log = Log::taking(3 * MS);
        log.work_concurrently().await;
        let rounds = log.rounds.load(Ordering::Relaxed);
        assert!(rounds < EACH + MISS, "{rounds} rounds");
    }

    #[tokio::test(start_paused = true)]
    async fn single_member_never_waits_and_alternating_members_rarely_do() {
        let log = Log::taking(MS);
        assert_eq!(log.work(&[1]).await, EACH * MS);
        let took = log.work(&[1, 2]).await;
        assert!(took < EACH * MS * 21 / 20, "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_rounds_are_pipelined() {
        for took in Log::taking(20 * MS).work_concurrently().await {
            assert!(took <= EACH * 20 * MS + 2 * FAST_ROUND, "{took:?}");
        }
    }
}
