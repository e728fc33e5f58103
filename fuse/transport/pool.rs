//! Threads that serve one queue of requests: how many there are, how many are at work, and
//! when one more is wanted. A handler may block for as long as a disk or a network takes, so
//! there is always one more thread than are at work, up to a limit. The limit rises while all of them
//! are stuck: else those who wait for one silent store would stop everybody else.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::sys::ask_for_short_slices;

/// Threads that were needed at any time lately stay for so long at least. Calls that wait for something come and go in
/// crowds, and making a thread costs more than most of them.
const LATELY: Duration = Duration::from_secs(1);

/// A queue is stuck if none of its requests ends for so long.
const STUCK: Duration = Duration::from_millis(250);
/// Threads that it may have then, and bytes that their requests may have brought along before it gets no more.
const MOST_STUCK: usize = 512;
const MOST_BROUGHT: usize = 96 << 20;
/// Requests with fewer bytes are not counted for that.
const FEW_BYTES: usize = 16 << 10;

/// Counts of one queue.
#[derive(Debug)]
pub struct WorkerPool {
    threads: AtomicUsize,
    busy: AtomicUsize,
    /// The limit as a rule, and now.
    usual: usize,
    most: AtomicUsize,
    spare: usize,
    brought: AtomicUsize,
    is_watched: AtomicBool,
    round: Mutex<Round>,
    /// Most that were at work at once since `lately` began.
    crowd: AtomicUsize,
    lately: Mutex<Lately>,
}

/// What has happened since a watched queue was last looked at.
#[derive(Debug, Default)]
struct Round {
    number: u64,
    /// Requests that have begun since, and go on.
    young: usize,
    has_ended_any: bool,
}

/// A request that a thread is at.
pub struct Work {
    /// Too few threads wait now, and there may be one more.
    wants_more: bool,
    /// There may not: somebody is to look whether they get stuck.
    wants_watch: bool,
    round: Option<u64>,
    bytes: usize,
}

#[derive(Debug)]
struct Lately {
    began: Instant,
    /// Most that were at work at once in the time before.
    crowd: usize,
}

impl WorkerPool {
    /// Of at most `most` threads, `spare` of which wait while others are at work.
    pub fn new(most: usize, spare: usize) -> WorkerPool {
        WorkerPool {
            threads: AtomicUsize::new(0),
            busy: AtomicUsize::new(0),
            usual: most.max(1),
            most: AtomicUsize::new(most.max(1)),
            brought: AtomicUsize::new(0),
            is_watched: AtomicBool::new(false),
            round: Mutex::default(),
            spare,
            crowd: AtomicUsize::new(0),
            lately: Mutex::new(Lately { began: Instant::now(), crowd: 0 }),
        }
    }

    /// Threads that it has at the most unless it is stuck.
    pub fn usual(&self) -> usize {
        self.usual
    }

    /// Takes a place for one more thread: answers how many there were; `None` if all are taken.
    pub fn join(&self) -> Option<usize> {
        let more = |threads| (threads < self.most.load(Ordering::Acquire)).then_some(threads + 1);
        self.threads.fetch_update(Ordering::AcqRel, Ordering::Acquire, more).ok()
    }

    /// Gives a thread's place back.
    pub fn leave(&self) {
        self.threads.fetch_sub(1, Ordering::AcqRel);
    }

    /// Gives a thread's place back if without it, `keep` others wait for work, and would have lately; or if the limit has fallen.
    pub fn leave_if_idle(&self, keep: usize, now: Instant) -> bool {
        let fewer = |threads: usize| (threads > self.most.load(Ordering::Acquire)).then(|| threads - 1);
        if self.threads.fetch_update(Ordering::AcqRel, Ordering::Acquire, fewer).is_ok() {
            return true;
        }
        let busy = self.busy.load(Ordering::Acquire);
        if self.threads.load(Ordering::Acquire).saturating_sub(busy) <= keep {
            return false;
        }
        let needed = busy.max(self.crowd_lately(busy, now));
        let fewer = |threads: usize| (threads.saturating_sub(needed) > keep).then(|| threads - 1);
        self.threads.fetch_update(Ordering::AcqRel, Ordering::Acquire, fewer).is_ok()
    }

    /// Most that were at work at once lately.
    fn crowd_lately(&self, busy: usize, now: Instant) -> usize {
        let mut lately = self.lately.lock();
        let passed = now.saturating_duration_since(lately.began);
        if passed >= LATELY {
            let crowd = self.crowd.swap(busy, Ordering::AcqRel);
            *lately = Lately { began: now, crowd: if passed < 2 * LATELY { crowd } else { 0 } };
        }
        lately.crowd.max(self.crowd.load(Ordering::Acquire))
    }

    /// Notes that a thread has got a request of so many bytes.
    fn begin(&self, bytes: usize) -> Work {
        let busy = self.busy.fetch_add(1, Ordering::AcqRel) + 1;
        if busy > self.crowd.load(Ordering::Relaxed) {
            self.crowd.fetch_max(busy, Ordering::AcqRel);
        }
        let threads = self.threads.load(Ordering::Acquire);
        if bytes >= FEW_BYTES {
            self.brought.fetch_add(bytes, Ordering::Relaxed);
        }
        let round = self.is_watched.load(Ordering::SeqCst).then(|| {
            let mut round = self.round.lock();
            round.young += 1;
            round.number
        });
        let wants_more = busy + self.spare > threads && threads < self.most.load(Ordering::Acquire);
        let wants_watch = busy >= self.usual && !self.is_watched.swap(true, Ordering::SeqCst);
        Work { wants_more, wants_watch, round, bytes }
    }

    /// Notes that a thread has done its work.
    pub fn end(&self, work: Work) {
        self.busy.fetch_sub(1, Ordering::AcqRel);
        if work.bytes >= FEW_BYTES {
            self.brought.fetch_sub(work.bytes, Ordering::Relaxed);
        }
        if work.round.is_some() || self.is_watched.load(Ordering::Relaxed) {
            let mut round = self.round.lock();
            round.young -= usize::from(work.round == Some(round.number));
            round.has_ended_any = true;
        }
    }

    /// Whether whoever watches is to go on: until fewer than usual are at work.
    fn stays_watched(&self) -> bool {
        // Whoever fills the queue right now either finds it unwatched, or is counted here.
        self.is_watched.store(false, Ordering::SeqCst);
        if self.busy.load(Ordering::SeqCst) < self.usual {
            self.most.store(self.usual, Ordering::Release);
            return false;
        }
        !self.is_watched.swap(true, Ordering::SeqCst)
    }

    /// Sets the limit by what has happened since the last look; whether the queue is stuck, and may grow.
    fn look(&self) -> bool {
        let mut round = self.round.lock();
        let (busy, threads) = (self.busy.load(Ordering::Acquire), self.threads.load(Ordering::Acquire));
        let is_stuck = !round.has_ended_any && busy >= threads && self.brought.load(Ordering::Relaxed) < MOST_BROUGHT;
        let most = match is_stuck {
            true => (2 * threads).min(MOST_STUCK),
            false => self.most.load(Ordering::Acquire).min(self.usual + busy.saturating_sub(round.young)),
        };
        self.most.store(most.max(self.usual), Ordering::Release);
        *round = Round { number: round.number + 1, ..Round::default() };
        is_stuck
    }
}

/// Threads that serve a queue, of either transport.
pub trait Queue: Send + Sync + Sized + 'static {
    /// Their counts.
    fn pool(&self) -> &WorkerPool;

    /// Starts one more, if there is a place for it.
    fn reinforce(self: &Arc<Self>) -> io::Result<()>;

    /// A thread has got a request of so many bytes: sees to it that another one waits for the next.
    fn begin(self: &Arc<Self>, bytes: usize) -> Work {
        let work = self.pool().begin(bytes);
        if work.wants_more && self.reinforce().is_err() {
            tracing::warn!("no further thread could be started for requests; they may wait for one another");
        }
        if work.wants_watch {
            // It does not keep a connection open whose threads are gone.
            let queue = Arc::downgrade(self);
            let watch = move || {
                loop {
                    std::thread::sleep(STUCK);
                    let Some(queue) = queue.upgrade() else { return };
                    if queue.pool().look() && queue.reinforce().is_err() {
                        tracing::warn!("no further thread could be started for requests, of which all wait");
                    }
                    if !queue.pool().stays_watched() {
                        return;
                    }
                }
            };
            if std::thread::Builder::new().name("fuse-watch".into()).spawn(watch).is_err() {
                self.pool().is_watched.store(false, Ordering::SeqCst);
            }
        }
        work
    }
}

/// Whether any thread of a session lives, and what went wrong first.
#[derive(Debug, Default)]
pub struct ThreadGroup {
    state: Mutex<Alive>,
    ended: Condvar,
}

#[derive(Debug, Default)]
struct Alive {
    threads: usize,
    failure: Option<String>,
}

impl ThreadGroup {
    /// Starts a thread that counts as part of the session until `work` returns or panics.
    pub fn spawn(
        self: &Arc<Self>,
        name: String,
        work: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.state.lock().threads += 1;
        let guard = Counted(Arc::clone(self));
        let body = move || {
            let guard = guard;
            if let Err(error) = ask_for_short_slices() {
                tracing::debug!("a FUSE session thread has the usual slices of time: {error}");
            }
            if let Err(error) = work() {
                tracing::error!("a FUSE session thread ended: {error}");
                guard.0.state.lock().failure.get_or_insert_with(|| error.to_string());
            }
        };
        std::thread::Builder::new().name(name).spawn(body).map(drop)
    }

    /// Whether any thread is left.
    pub fn is_alive(&self) -> bool {
        self.state.lock().threads > 0
    }

    /// Waits until no thread is left; answers what went wrong first.
    pub fn wait(&self) -> Result<(), String> {
        let mut state = self.state.lock();
        while state.threads > 0 {
            self.ended.wait(&mut state);
        }
        state.failure.clone().map_or(Ok(()), Err)
    }
}

/// One thread of the count; a thread that could not be started gives it back, too.
struct Counted(Arc<ThreadGroup>);

impl Drop for Counted {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.threads -= 1;
        if state.threads == 0 {
            self.0.ended.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_more_is_wanted_when_all_are_at_work() {
        let pool = WorkerPool::new(2, 1);
        assert!(pool.join().is_some());
        let first = pool.begin(0);
        assert!(first.wants_more, "the only one is at work");
        assert!(pool.join().is_some());
        assert!(pool.join().is_none(), "two at the most");
        let second = pool.begin(0);
        assert!(!second.wants_more && second.wants_watch, "no more can be had");
        pool.end(first);
        pool.end(second);
        assert!(!pool.begin(0).wants_more, "one waits");
    }

    #[test]
    fn the_limit_rises_for_those_that_are_stuck_alone() {
        let pool = WorkerPool::new(2, 1);
        let fill = |bytes| std::iter::from_fn(|| pool.join().map(|_| pool.begin(bytes))).collect::<Vec<_>>();
        let go_on =
            |all: Vec<Work>| all.into_iter().map(|work| pool.end(work)).map(|()| pool.begin(0)).collect::<Vec<_>>();
        let large = fill(MOST_BROUGHT / 2);
        assert!(!pool.look(), "more of these would take too much memory");
        let mut all = go_on(large);
        assert!(!pool.look() && fill(0).is_empty(), "it is only busy");
        assert!(pool.look());
        all.extend(fill(0));
        assert_eq!(all.len(), 4);
        go_on(all.split_off(1));
        assert!(!pool.look());
        let leaves = || pool.leave_if_idle(2, Instant::now());
        assert!(leaves() && !leaves(), "two as usual, and one that is stuck");
    }

    #[test]
    fn who_was_not_needed_for_a_while_may_leave() {
        let pool = WorkerPool::new(8, 1);
        let began = Instant::now();
        for _ in 0..6 {
            assert!(pool.join().is_some());
        }
        let [first, second, third] = [0; 3].map(|bytes| pool.begin(bytes));
        assert!(pool.leave_if_idle(2, began), "one more than three at work and two that wait");
        pool.end(first);
        pool.end(second);
        assert!(!pool.leave_if_idle(2, began), "three were at work just now");
        assert!(!pool.leave_if_idle(2, began + LATELY), "and may be again");
        assert!(pool.leave_if_idle(2, began + 2 * LATELY));
        assert!(pool.leave_if_idle(2, began + 2 * LATELY));
        assert!(!pool.leave_if_idle(2, began + 9 * LATELY), "one works, two wait");
        pool.end(pool.begin(0));
        pool.end(third);
        assert!(pool.leave_if_idle(2, began + 99 * LATELY), "nothing was heard of it for long");
    }

    #[test]
    fn waiting_ends_with_the_last_thread_and_tells_the_first_failure() {
        let thread_group = Arc::new(ThreadGroup::default());
        let (go, wait) = std::sync::mpsc::channel::<()>();
        thread_group.spawn("fails".into(), || Err(io::Error::other("broken"))).unwrap();
        thread_group
            .spawn("waits".into(), move || {
                let _ = wait.recv();
                Ok(())
            })
            .unwrap();
        drop(go);
        assert_eq!(thread_group.wait(), Err("broken".to_owned()));
        assert!(!thread_group.is_alive());
    }
}
