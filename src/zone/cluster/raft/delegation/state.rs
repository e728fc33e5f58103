//! The state that the callers of a [`super::Delegate`] share with its worker thread.

use std::collections::HashMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nexus_kernel::ports::lock_sessions::LockSignal;
use nexus_kernel::{Command, Error, Ino, Result};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::journal::Journal;
use super::speculative::SpeculativeState;
use super::table::DelegationScope;
use super::worker;
use super::writers::Writers;
use crate::cluster::raft::proposal::proposer::LeaseRenewal;
use crate::cluster::raft::proposal::queue::{ProposalQueue, outcome_unknown};
use crate::cluster::raft::state::replica::Replica;
use crate::cluster::raft::state::settings::ZoneMode;

/// The most commands, command bytes and content bytes that may wait to be proposed. Beyond that, callers block.
const MAX_COMMANDS: usize = 1024;
const MAX_BYTES: usize = 512 << 10;
const MAX_CONTENT_BYTES: u64 = 16 << 20;

/// Which changes may return before they commit, according to the mount options and the zone's mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    /// None, so no delegation is taken.
    Sync,
    /// Those that a close will wait for.
    Close,
    /// All.
    Async,
}

/// How this node's changes are acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Mode {
    /// There is no delegation: every change is committed first.
    #[default]
    Replicated,
    /// The mode is changing, or a change needs exclusive access. Other changes wait.
    Switching,
    /// Changes within the delegation's scope are acknowledged locally.
    Delegated,
}

pub(super) struct Shared {
    pub proposals: Arc<ProposalQueue>,
    pub replica: Arc<Replica>,
    /// Whether this node may take delegations whatever the zone's mode.
    pub allowed: Arc<AtomicBool>,
    /// Whether this node is mounted with `zone_commit=close`.
    pub commits_on_close: Arc<AtomicBool>,
    pub writers: Writers,
    pub speculative: Arc<SpeculativeState>,
    pub state: Mutex<State>,
    /// Signalled when `state` changes.
    pub changed: Condvar,
    /// Wakes the worker thread.
    pub signal: Arc<LockSignal>,
    /// The directory of the intent journal.
    pub journal_dir: Option<PathBuf>,
    /// Inode numbers that this member has reserved and not yet used.
    pub inos: Arc<Mutex<Range<u64>>>,
    /// Whether the mode is [`Mode::Delegated`], readable without the lock.
    pub is_delegated: AtomicBool,
    /// Whether an earlier process's journal is still being replayed.
    pub is_restoring: AtomicBool,
}

#[derive(Default)]
pub(super) struct State {
    pub mode: Mode,
    /// The number of non-speculative proposals in flight.
    pub committing: usize,
    /// The scope of this member's delegation.
    pub scope: DelegationScope,
    /// Non-speculative changes since the last request for a delegation, in total and per inode.
    pub made: u32,
    pub recent: HashMap<Ino, u32>,
    /// The worker should request a delegation, or a larger one. A holder's new changes wait, or they could starve the
    /// worker.
    pub wants_more: bool,
    /// Commands that are acknowledged but not yet proposed.
    pub queue: Vec<Command>,
    /// The encoded size of the queued commands, and the size of their content.
    pub bytes: usize,
    pub content: u64,
    /// The number of callers that wait for queued commands to commit.
    pub waiting: usize,
    /// How many commands were acknowledged speculatively, and how many of those have committed or failed.
    pub speculated: u64,
    pub settled: u64,
    /// How many rounds have left commands uncommitted.
    pub failed_rounds: u64,
    /// The error that currently prevents proposing.
    pub stuck: Option<Error>,
    /// The delegation must be released. New changes wait until then.
    pub must_release: bool,
    /// The round that new commands join; 0 before the first delegation.
    pub round: u64,
    pub journal: Option<Journal>,
    /// A shutdown has left acknowledged commands that only the journal has.
    pub keeps_journal: bool,
    pub times: worker::Times,
    /// Keeps the delegation confirmed, while there is one.
    pub renewal: Option<LeaseRenewal>,
    pub stopping: bool,
    /// Whether the worker thread is running. It exits while the zone is idle.
    pub has_worker: bool,
    /// The last request for a delegation may still commit, and the worker must then release it.
    pub is_request_in_doubt: bool,
}

impl Shared {
    /// Whether no more commands may wait to be proposed.
    pub(super) fn is_full(&self, state: &State) -> bool {
        let max_content_bytes = MAX_CONTENT_BYTES.min(self.proposals.copies().batch_bytes());
        state.queue.len() >= MAX_COMMANDS || state.bytes >= MAX_BYTES || state.content >= max_content_bytes
    }

    /// Whether commands may be acknowledged early. Those of an offline member are its merge, which must know what has
    /// committed if it is interrupted.
    pub(super) fn is_allowed(&self) -> bool {
        self.policy() != Policy::Sync && !self.replica.lateness.is_offline()
    }

    pub(super) fn policy(&self) -> Policy {
        let mode = self.replica.settings().mode;
        // An eventual zone works without a quorum, so a close cannot promise one.
        if self.commits_on_close.load(Ordering::Relaxed) && mode != ZoneMode::Eventual {
            Policy::Close
        } else if self.allowed.load(Ordering::Relaxed) || mode.delegates() {
            Policy::Async
        } else {
            Policy::Sync
        }
    }

    /// Waits until all commands acknowledged so far have committed or failed.
    pub(super) fn settle<'a>(&self, mut state: MutexGuard<'a, State>, until: Instant) -> Result<MutexGuard<'a, State>> {
        let wanted = state.speculated;
        let mut in_time = true;
        // While a caller waits, the worker starts the round without its usual delay.
        state.waiting += 1;
        self.signal.notify();
        while state.settled < wanted && in_time {
            in_time = !self.changed.wait_until(&mut state, until).timed_out();
        }
        state.waiting -= 1;
        if state.settled < wanted {
            return Err(state.stuck.clone().unwrap_or_else(|| outcome_unknown("it is not committed yet")));
        }
        Ok(state)
    }

    pub(super) fn set_mode(&self, state: &mut State, mode: Mode) {
        state.mode = mode;
        self.is_delegated.store(mode == Mode::Delegated, Ordering::Release);
        self.changed.notify_all();
    }
}
