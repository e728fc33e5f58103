//! [`Route`]: decides whether a program's call goes to the zone or to the local branch.
//!
//! One absence takes a member through these phases, and then back to `Online`. A failed attempt returns from `Building`
//! to `Online`, or from `Merging` to `Offline`.
//!
//! | Phase | Reads | New changes |
//! |---|---|---|
//! | `Online` | Go to the zone | Go to the zone |
//! | `Building` | Go to the zone | Wait |
//! | `Draining` | Wait, for a limited time | Wait |
//! | `Offline` | Go to the branch | Go to the branch |
//! | `Merging` | Go to the branch | Wait |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::model::Inode;
use nexus_kernel::{Command, Error, Ino, Outcome, Result};
use parking_lot::{Condvar, Mutex};

use super::{LocalBranch, adopt};
use crate::cluster::raft::copies::Span;
use crate::cluster::raft::delegation::Delegate;
use crate::cluster::raft::write_behind::Sink;

/// How long a read waits for [`Phase::Draining`] to end. It is bounded because a listener may read.
const DRAIN_WAIT: Duration = Duration::from_secs(2);
/// How long it waits while the branch still lacks acknowledged changes. Then it fails.
const MAX_DRAIN_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Default)]
pub(crate) enum Phase {
    #[default]
    Online,
    /// The branch is being created. New changes wait.
    Building,
    /// The changes that had begun online are moving into the branch. Reads wait too.
    Draining(Arc<dyn LocalBranch>),
    Offline(Arc<dyn LocalBranch>),
    /// The branch is being merged. New changes wait.
    Merging(Arc<dyn LocalBranch>),
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// The number of changes in progress.
    changes: usize,
}

/// The stage between the write-behind buffer and the write delegation.
pub(crate) struct Route {
    pub delegate: Arc<Delegate>,
    state: Mutex<State>,
    changed: Condvar,
    /// Whether the phase has a branch, readable without the lock.
    has_branch: AtomicBool,
    started: AtomicU64,
    returned: AtomicU64,
}

/// A change in progress.
struct Change<'a>(&'a Route);

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.changes -= 1;
        if state.changes == 0 {
            self.0.changed.notify_all();
        }
    }
}

impl Route {
    pub(crate) fn new(delegate: Arc<Delegate>) -> Route {
        Route {
            delegate,
            state: Mutex::default(),
            changed: Condvar::new(),
            has_branch: AtomicBool::new(false),
            started: AtomicU64::new(0),
            returned: AtomicU64::new(0),
        }
    }

    pub(crate) fn is_offline(&self) -> bool {
        self.has_branch.load(Ordering::SeqCst)
    }

    pub(super) fn set(&self, phase: Phase) {
        let mut state = self.state.lock();
        self.has_branch.store(!matches!(phase, Phase::Online | Phase::Building), Ordering::SeqCst);
        state.phase = phase;
        self.changed.notify_all();
    }

    /// Waits until the changes that began online are in the branch.
    pub(super) fn drain(&self) -> Result<()> {
        let handed_over = self.delegate.hand_over();
        self.changed.wait_while(&mut self.state.lock(), |state| state.changes > 0);
        handed_over.and_then(|()| self.delegate.flush())
    }

    pub(super) fn pause(&self) {
        let mut state = self.state.lock();
        if let Phase::Offline(branch) = &state.phase {
            state.phase = Phase::Merging(branch.clone());
            self.changed.wait_while(&mut state, |state| state.changes > 0);
        }
    }

    pub(super) fn unpause(&self) {
        let mut state = self.state.lock();
        if let Phase::Merging(branch) = &state.phase {
            state.phase = Phase::Offline(branch.clone());
            self.changed.notify_all();
        }
    }

    pub(super) fn is_merging(&self) -> bool {
        self.is_offline() && matches!(self.state.lock().phase, Phase::Merging(_))
    }

    /// The branch that reads go to, if any.
    pub(super) fn branch(&self) -> Result<Option<Arc<dyn LocalBranch>>> {
        if !self.is_offline() {
            return Ok(None);
        }
        let began = Instant::now();
        let mut state = self.state.lock();
        loop {
            self.changed.wait_while_for(&mut state, |state| matches!(state.phase, Phase::Draining(_)), DRAIN_WAIT);
            match &state.phase {
                Phase::Online | Phase::Building => return Ok(None),
                // A read of the branch would miss changes that have been acknowledged, so it waits again.
                Phase::Draining(_) if self.delegate.has_uncommitted() => {}
                Phase::Draining(branch) | Phase::Offline(branch) | Phase::Merging(branch) => {
                    return Ok(Some(branch.clone()));
                }
            }
            if began.elapsed() >= MAX_DRAIN_WAIT {
                return Err(Error::Unavailable("this member of the zone is still going offline".into()));
            }
        }
    }

    /// Runs a change, with the branch if it goes there. Calls must not nest.
    pub(super) fn change<T>(&self, change: impl FnOnce(Option<&dyn LocalBranch>) -> T) -> T {
        let mut state = self.state.lock();
        let branch = loop {
            match &state.phase {
                Phase::Online => break None,
                Phase::Offline(branch) => break Some(branch.clone()),
                Phase::Building | Phase::Draining(_) | Phase::Merging(_) => self.changed.wait(&mut state),
            }
        };
        state.changes += 1;
        drop(state);
        let _in_progress = Change(self);
        self.counted(|| change(branch.as_deref()))
    }

    /// Runs a call that may wait for other members, so that a stall can be noticed.
    pub(super) fn counted<T>(&self, call: impl FnOnce() -> T) -> T {
        self.started.fetch_add(1, Ordering::Relaxed);
        let result = call();
        self.returned.fetch_add(1, Ordering::Relaxed);
        result
    }

    pub(super) fn activity(&self) -> (u64, u64) {
        let (acknowledged, committed) = self.delegate.progress();
        (self.started.load(Ordering::Relaxed) + acknowledged, self.returned.load(Ordering::Relaxed) + committed)
    }
}

impl Sink for Route {
    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        self.change(|branch| match branch {
            Some(branch) => commands.iter().map(|command| adopt(branch, command)).collect(),
            None => self.delegate.propose_all(commands),
        })
    }

    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2] {
        self.change(|branch| match branch {
            Some(branch) => [first, then].map(|command| adopt(branch, command)),
            None => self.delegate.propose_in_order(first, then),
        })
    }

    fn send_ahead(&self, spans: Vec<Span>) {
        if !self.is_offline() {
            self.delegate.send_ahead(spans);
        }
    }

    fn batch_bytes(&self) -> u64 {
        if self.is_offline() { u64::MAX } else { self.delegate.batch_bytes() }
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.branch()?.map_or_else(|| self.delegate.inode(ino), |branch| branch.inode(ino))
    }

    fn lost(&self, ino: Ino) {
        self.delegate.lost(ino);
    }

    fn catch_up(&self, ino: Ino) -> Result<()> {
        self.delegate.catch_up(ino)
    }

    fn reject(&self, commands: &[Command], error: &Error) {
        self.delegate.reject(commands, error);
    }
}
