//! Group commit: concurrent callers share one sync of the WAL.
//!
//! Each sync is a *round*, run by one caller, its leader. To minimize wake-ups, a caller that arrives during a round
//! sleeps until the following round has ended. Only one such caller is woken earlier, to lead that round.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::Lsn;
use nexus_kernel::error::{Error, Result};
use parking_lot::{Condvar, Mutex};

/// Coordinates the sync rounds of one WAL.
#[derive(Default)]
pub(crate) struct GroupCommit {
    state: Mutex<State>,
    /// Callers wait here for the end of even and odd rounds, respectively.
    ended: [Condvar; 2],
    /// Copies of fields in `state`, readable without the lock.
    durable: AtomicU64,
    failed: AtomicBool,
}

#[derive(Default)]
struct State {
    durable: Lsn,
    /// The number of the current or most recent round.
    round: u64,
    busy: bool,
    /// The error that has ended all syncing.
    failure: Option<Error>,
}

/// A running round. Dropping it publishes the outcome and wakes the waiters, even after a panic.
struct Round<'a> {
    group_commit: &'a GroupCommit,
    outcome: Result<Lsn>,
}

impl GroupCommit {
    /// Starts with everything up to `durable` already durable.
    pub(super) fn new(durable: Lsn) -> GroupCommit {
        let group_commit = GroupCommit::default();
        group_commit.advance(durable);
        group_commit
    }

    /// The highest durable LSN.
    pub(super) fn durable(&self) -> Lsn {
        Lsn(self.durable.load(Ordering::Acquire))
    }

    /// Records that everything up to `durable` is durable.
    pub(super) fn advance(&self, durable: Lsn) {
        self.state.lock().advance(durable, &self.durable);
    }

    /// Returns the error of a failed round or of [`GroupCommit::fail`], if any.
    pub(super) fn check(&self) -> Result<()> {
        if !self.failed.load(Ordering::Acquire) {
            return Ok(());
        }
        self.state.lock().failure.clone().map_or(Ok(()), Err)
    }

    /// Makes all further calls fail. The first error is the one reported.
    pub(super) fn fail(&self, error: &Error) {
        self.state.lock().failure.get_or_insert_with(|| error.clone());
        self.failed.store(true, Ordering::Release);
    }

    /// Returns once everything up to `lsn` is durable, running `work` if no other caller's round achieves that.
    ///
    /// `work` must sync at least all records that existed when it started, and return the LSN that it reached. The
    /// caller whose round fails gets `Err(Some(error))`. After that nothing runs, and all callers get `Err(None)`.
    pub(super) fn run(&self, lsn: Lsn, work: impl FnOnce() -> Result<Lsn>) -> std::result::Result<(), Option<Error>> {
        let mut state = self.state.lock();
        let mut mine = None;
        while state.failure.is_none() && state.durable < lsn && state.busy {
            // The current round may have started before this record was written. The next one will cover it.
            let mine = *mine.get_or_insert(state.round + 1);
            self.ended_of(mine).wait(&mut state);
        }
        let done = match state.failure {
            Some(_) => Some(Err(None)),
            None if state.durable >= lsn => Some(Ok(())),
            None => None,
        };
        if let Some(done) = done {
            // This caller may have been woken to lead, but needs no round. Pass the wake-up on.
            if let (Some(mine), false) = (mine, state.busy) {
                self.ended_of(mine).notify_one();
            }
            return done;
        }
        state.busy = true;
        state.round += 1;
        drop(state);
        let mut round_guard = Round { group_commit: self, outcome: Err(Error::Io("the sync has panicked".into())) };
        round_guard.outcome = work();
        match round_guard.outcome.clone() {
            Ok(target) if target < lsn => Err(Some(Error::Invalid)),
            Ok(_) => Ok(()),
            Err(error) => Err(Some(error)),
        }
    }

    fn ended_of(&self, round: u64) -> &Condvar {
        let [even, odd] = &self.ended;
        if round.is_multiple_of(2) { even } else { odd }
    }
}

impl State {
    fn advance(&mut self, durable: Lsn, copy: &AtomicU64) {
        self.durable = self.durable.max(durable);
        copy.store(self.durable.0, Ordering::Release);
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        let group_commit = self.group_commit;
        match &self.outcome {
            Ok(target) => group_commit.advance(*target),
            Err(error) => group_commit.fail(error),
        }
        let mut state = group_commit.state.lock();
        state.busy = false;
        let (round, failed) = (state.round, state.failure.is_some());
        drop(state);
        group_commit.ended_of(round).notify_all();
        if failed {
            group_commit.ended_of(round + 1).notify_all();
        } else {
            group_commit.ended_of(round + 1).notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    /// Records are modelled as numbers. A round makes durable those that existed when it started.
    #[test]
    fn callers_return_once_durable_and_share_rounds() {
        const THREADS: u64 = 16;
        const EACH: u64 = 300;
        let group_commit = GroupCommit::default();
        let (last, run) = (AtomicU64::new(0), AtomicU64::new(0));
        let sync = |lsn| {
            group_commit.run(lsn, || {
                run.fetch_add(1, Ordering::SeqCst);
                let target = last.load(Ordering::SeqCst);
                std::thread::yield_now();
                Ok(Lsn(target))
            })
        };
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let (group_commit, last, sync) = (&group_commit, &last, &sync);
                scope.spawn(move || {
                    for step in 0..EACH {
                        let lsn = Lsn(last.fetch_add(1, Ordering::SeqCst) + 1);
                        if (step + thread) % 3 != 0 {
                            sync(lsn).unwrap();
                            assert!(group_commit.durable() >= lsn);
                        }
                    }
                });
            }
        });
        sync(Lsn(THREADS * EACH)).unwrap();
        let run = run.load(Ordering::SeqCst);
        assert!(run < THREADS * EACH, "{run} rounds");
    }

    #[test]
    fn failure_or_panic_reaches_all_waiters() {
        for panics in [false, true] {
            let group_commit = GroupCommit::default();
            let gate = Mutex::new(());
            let shut = gate.lock();
            std::thread::scope(|scope| {
                let (group_commit, gate) = (&group_commit, &gate);
                let leader = scope.spawn(move || {
                    group_commit.run(Lsn(1), || {
                        drop(gate.lock());
                        assert!(!panics, "on purpose");
                        Err(Error::Io("gone".into()))
                    })
                });
                while !group_commit.state.lock().busy {
                    std::thread::yield_now();
                }
                let waiting: Vec<_> = (1..9)
                    .map(|lsn| scope.spawn(move || group_commit.run(Lsn(lsn), || panic!("no more rounds"))))
                    .collect();
                drop(shut);
                match leader.join() {
                    Ok(outcome) => assert_eq!(outcome, Err(Some(Error::Io("gone".into())))),
                    Err(_) => assert!(panics),
                }
                for waiting in waiting {
                    assert_eq!(waiting.join().unwrap(), Err(None));
                }
            });
            assert!(matches!(group_commit.check(), Err(Error::Io(_))));
            assert_eq!(group_commit.run(Lsn(1), || Ok(Lsn(1))), Err(None));
        }
    }
}
