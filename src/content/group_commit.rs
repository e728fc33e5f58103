//! [`GroupCommit`]: concurrent callers share one round of work, such as a sync or a set of uploads.

use nexus_kernel::{Error, Result};
use parking_lot::{Condvar, Mutex};

/// Runs work in rounds, one at a time. A caller is served by the next round that starts, which takes all items queued
/// until then.
pub(crate) struct GroupCommit<T = ()> {
    rounds: Mutex<Rounds<T>>,
    ended: Condvar,
}

struct Rounds<T> {
    started: u64,
    ended: u64,
    running: bool,
    /// Items for the next round.
    queued: Vec<T>,
    /// The number and error of the latest round that failed.
    failure: Option<(u64, Error)>,
}

impl<T> Default for GroupCommit<T> {
    fn default() -> GroupCommit<T> {
        let rounds = Rounds { started: 0, ended: 0, running: false, queued: Vec::new(), failure: None };
        GroupCommit { rounds: Mutex::new(rounds), ended: Condvar::new() }
    }
}

impl<T> GroupCommit<T> {
    /// Queues `items` and waits for the round that takes them. Fails if that round or a later one failed.
    pub(crate) fn run(&self, items: impl IntoIterator<Item = T>, work: impl Fn(Vec<T>) -> Result<()>) -> Result<()> {
        let mut rounds = self.rounds.lock();
        // Queue the items and choose the round under one lock, so that no other round can take them.
        rounds.queued.extend(items);
        let needed = rounds.started + 1;
        while rounds.ended < needed {
            if rounds.running {
                self.ended.wait(&mut rounds);
                continue;
            }
            rounds.running = true;
            rounds.started += 1;
            let (round, queued) = (rounds.started, std::mem::take(&mut rounds.queued));
            drop(rounds);
            let result = work(queued);
            rounds = self.rounds.lock();
            rounds.running = false;
            rounds.ended = round;
            if let Err(error) = result {
                rounds.failure = Some((round, error));
            }
            self.ended.notify_all();
        }
        match &rounds.failure {
            Some((round, error)) if *round >= needed => Err(error.clone()),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::mpsc;

    use super::*;
    use crate::context::Poison;

    #[test]
    fn callers_during_a_round_share_the_next_one() {
        let group = Arc::new(GroupCommit::<()>::default());
        let rounds = Arc::new(AtomicU64::new(0));
        let (entered, was_entered) = mpsc::channel();
        let (go, may_go) = mpsc::channel::<()>();
        let may_go = Arc::new(Mutex::new(may_go));
        let call = |first: bool| {
            let (group, rounds) = (Arc::clone(&group), Arc::clone(&rounds));
            let (entered, may_go) = (entered.clone(), Arc::clone(&may_go));
            std::thread::spawn(move || {
                group.run([], |_| {
                    rounds.fetch_add(1, Ordering::SeqCst);
                    if first {
                        entered.send(()).unwrap();
                        may_go.lock().recv().unwrap();
                    }
                    Ok(())
                })
            })
        };
        let leader = call(true);
        was_entered.recv().unwrap();
        let others: Vec<_> = (0..8).map(|_| call(false)).collect();
        go.send(()).unwrap();
        leader.join().unwrap().unwrap();
        for other in others {
            other.join().unwrap().unwrap();
        }
        // The eight callers arrived during or after the first round, so they need at least one more.
        let rounds = rounds.load(Ordering::SeqCst);
        assert!((2..=9).contains(&rounds), "{rounds}");
    }

    #[test]
    fn a_failure_reaches_every_waiter() {
        let group = GroupCommit::<()>::default();
        let poison = Poison::default();
        let fail = |_| Err(poison.set(Error::Io("gone".into())));
        assert_eq!(group.run([], fail), Err(Error::Io("gone".into())));
        assert!(matches!(poison.check(), Err(Error::Unavailable(_))));
        assert!(matches!(group.run([], |_| poison.check()), Err(Error::Unavailable(_))));
    }

    #[test]
    fn a_round_takes_items_queued_before_it_and_fails_only_their_callers() {
        let group = Arc::new(GroupCommit::<u32>::default());
        let (entered, was_entered) = mpsc::channel();
        let (go, may_go) = mpsc::channel::<()>();
        let may_go = Arc::new(Mutex::new(may_go));
        let call = |item: u32| {
            let (group, entered, may_go) = (Arc::clone(&group), entered.clone(), Arc::clone(&may_go));
            std::thread::spawn(move || {
                group.run([item], |items| {
                    entered.send(items.clone()).unwrap();
                    may_go.lock().recv().unwrap();
                    if items.contains(&1) { Err(Error::Io("one".into())) } else { Ok(()) }
                })
            })
        };
        let first = call(1);
        assert_eq!(was_entered.recv().unwrap(), [1]);
        // Queued while the first round runs, so they belong to the second.
        let others = [call(2), call(3)];
        while group.rounds.lock().queued.len() < 2 {
            std::thread::yield_now();
        }
        go.send(()).unwrap();
        assert_eq!(first.join().unwrap(), Err(Error::Io("one".into())));
        let mut second = was_entered.recv().unwrap();
        second.sort_unstable();
        assert_eq!(second, [2, 3]);
        go.send(()).unwrap();
        for other in others {
            assert_eq!(other.join().unwrap(), Ok(()));
        }
    }
}
