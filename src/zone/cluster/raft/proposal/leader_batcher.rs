//! [`LeaderBatcher`]: group commit at the leader. Entries that several members propose go into the log together, as a *round*:
//! one sync on each disk and one message to each member, where each entry would have its own.
//!
//! A round waits for the one before, and then for a moment for the members that were in that: who is busy comes back at
//! once. Where rounds are slow, or that wait is in vain, nothing is waited for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cluster::raft::log::entry::MemberId;

/// Most entries that wait, and that a round has.
const ENTRIES: usize = 64;
/// Rounds that take longer follow each other without a wait: their time is that of the way between members.
const QUICK: Duration = Duration::from_millis(5);
/// How long the first entry of a round waits for those of other members.
const RETURNING: Duration = Duration::from_millis(1);

/// Rounds without a wait that one in vain costs, and that one of use earns: three in four have to be of use.
const MISS: u32 = 48;
const HIT: u32 = 16;
/// Most that can be saved up.
const MOST_CREDIT: u32 = 8 * MISS;

/// Takes entries, each of which is a `T`.
pub struct LeaderBatcher<T>(mpsc::Sender<(MemberId, T)>);

impl<T: Send + 'static> LeaderBatcher<T> {
    /// Has `commit` called with each round, until this is dropped. To be called within a runtime.
    pub fn start<F>(commit: impl Fn(Vec<T>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (sender, queue) = mpsc::channel(ENTRIES);
        tokio::spawn(run(queue, commit));
        LeaderBatcher(sender)
    }

    /// Adds a member's entry to the next round. It is dropped if the runtime is ending.
    pub async fn add(&self, member: MemberId, entry: T) {
        let _ = self.0.send((member, entry)).await;
    }
}

async fn run<T, F>(mut queue: mpsc::Receiver<(MemberId, T)>, commit: impl Fn(Vec<T>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let is_quick = Arc::new(AtomicBool::new(true));
    let mut awaited: SmallVec<[MemberId; 8]> = SmallVec::new();
    let (mut credit, mut ended) = (2 * MISS, Instant::now());
    let mut round = Vec::new();
    while queue.recv_many(&mut round, ENTRIES).await > 0 {
        let lacks = |round: &[(MemberId, T)]| awaited.iter().any(|id| round.iter().all(|(member, _)| member != id));
        if credit >= MISS && ended.elapsed() < QUICK && lacks(&round) {
            let until = Instant::now() + RETURNING;
            while lacks(&round)
                && round.len() < ENTRIES
                && let Ok(Some(more)) = timeout_at(until, queue.recv()).await
            {
                round.push(more);
            }
            credit = if lacks(&round) { credit - MISS } else { credit + HIT };
        }
        credit = MOST_CREDIT.min(credit + 1);
        let entries;
        (awaited, entries) = round.drain(..).unzip();
        let (began, committing, noted) = (Instant::now(), commit(entries), is_quick.clone());
        let committed = tokio::spawn(async move {
            committing.await;
            noted.store(began.elapsed() < QUICK, Ordering::Relaxed);
        });
        if !is_quick.load(Ordering::Relaxed) || timeout(QUICK, committed).await.is_err() {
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
        intake: LeaderBatcher<oneshot::Sender<()>>,
        rounds: Arc<AtomicU32>,
    }

    impl Log {
        fn taking(time: Duration) -> Log {
            let rounds = Arc::new(AtomicU32::new(0));
            let counted = rounds.clone();
            let intake = LeaderBatcher::start(move |round: Vec<oneshot::Sender<()>>| {
                counted.fetch_add(1, Ordering::Relaxed);
                async move {
                    sleep(time).await;
                    round.into_iter().for_each(|done| done.send(()).unwrap());
                }
            });
            Log { intake, rounds }
        }

        /// How long entries take, one after the other, that these members propose in turn.
        async fn work(&self, members: &[u64]) -> Duration {
            let began = Instant::now();
            for member in members.iter().cycle().take(EACH as usize) {
                let (done, answer) = oneshot::channel();
                self.intake.add(MemberId(*member), done).await;
                answer.await.unwrap();
                // The way there and back.
                tokio::task::yield_now().await;
            }
            began.elapsed()
        }

        /// The same for three members at once, which begin out of step.
        async fn crowd(&self) -> Vec<Duration> {
            let work = async |member: u32| {
                sleep(member * MS).await;
                self.work(&[member.into()]).await
            };
            join_all([1, 2, 3].map(work)).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn busy_members_come_to_share_their_rounds() {
        let log = Log::taking(3 * MS);
        log.crowd().await;
        let rounds = log.rounds.load(Ordering::Relaxed);
        assert!(rounds < EACH + MISS, "{rounds} rounds");
    }

    #[tokio::test(start_paused = true)]
    async fn one_alone_never_waits_and_who_take_turns_seldom_do() {
        let log = Log::taking(MS);
        assert_eq!(log.work(&[1]).await, EACH * MS);
        let took = log.work(&[1, 2]).await;
        assert!(took < EACH * MS * 21 / 20, "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn far_members_do_not_wait_for_each_other() {
        for took in Log::taking(20 * MS).crowd().await {
            assert!(took <= EACH * 20 * MS + 2 * QUICK, "{took:?}");
        }
    }
}
