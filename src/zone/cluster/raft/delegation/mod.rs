//! Write delegations (as in NFSv4): a node that is the only user of some inodes acknowledges changes to them locally.
//!
//! The holder executes each command speculatively and returns at once. It commits the commands afterwards, in batches
//! called *rounds* and in the same order. A delegation covers a set of directories and files, or the whole zone.
//!
//! - The zone's state records each delegation ([`DelegationRecord`]), and every replica rejects conflicting commands
//!   from other members. A member that wants to change or read a delegated inode recalls the delegation first
//!   (`ProposalQueue::recall`). The recall completes once all of the holder's acknowledged changes are applied.
//! - A delegation includes ranges of inode numbers, so it covers the files that the holder creates, and thus any new
//!   tree. An existing file may have hard links anywhere, so it is covered only if it is listed or the whole zone is
//!   delegated.
//! - The holder acknowledges a change only while it can prove that it still has the delegation ([`validity`]).
//! - Each round's entry starts with a compare-and-swap that checks that the member is still the holder.
//! - Acknowledged changes survive the holder's process in the intent [`Journal`]. An fsync waits for the commit.
//! - After a revocation, the holder commits its changes up to the first that conflicts with another member's
//!   ([`replay`]). The rest are kept outside the zone, and the next fsync of their files reports an error.
//!
//! With `zone_commit=close`, the same rounds carry the changes, but only those to open files return early
//! ([`writers`]), and close waits for them ([`close`]).
//!
//! For example, member A extracts an archive. Its first changes commit one by one, until it has made enough to request
//! a delegation. From then on, each create and write returns at once (`routing.rs`), and a thread commits them in
//! rounds (`worker.rs`). When member B lists one of the new directories, it recalls the delegation. A commits what it
//! has queued and releases the delegation, and B sees every file. If A does not respond, B revokes the delegation.

mod close;
mod journal;
mod replay;
mod revocation;
mod routing;
mod speculation;
mod speculative;
mod state;
mod table;
mod validity;
mod worker;
mod writers;

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::command::ReadSet;
use nexus_kernel::model::{self, Dentry, Inode, keys};
use nexus_kernel::{Command, Error, Ino, MetaRead, Name, Result, Table, machine};
use parking_lot::{Condvar, Mutex};

use super::proposal::queue::{ProposalQueue, outcome_unknown};
use super::state::replica::Replica;
use journal::JournalRound;
use state::{Mode, Shared};
use writers::Writers;

pub(crate) use close::CommitOnClose;
pub(super) use journal::Journal;
pub(crate) use revocation::{RevocationWatch, changes_content};
pub(crate) use speculative::SpeculativeState;
pub(crate) use table::{
    AccessSet, DelegationRecord, DelegationTable, can_speculate, holder_key, is_delegation_guard, recall_key,
    respects_delegations,
};

/// Routes each change either to speculative execution under a delegation or to the proposal queue.
pub(crate) struct Delegate {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The inode that a command creates.
fn created(command: &Command) -> Option<Ino> {
    match command.without_author() {
        Command::Create { ino, .. } | Command::CreateUnnamed { ino, .. } => Some(*ino),
        _ => None,
    }
}

impl Delegate {
    /// Creates the delegation logic of a zone. It takes delegations while `allowed` or `commits_on_close` is set, or the
    /// zone's mode asks for them. The intent journal is kept in `journal_dir`, if given, and commands that an earlier
    /// process left there are replayed first.
    pub(super) fn start(
        proposals: Arc<ProposalQueue>,
        replica: Arc<Replica>,
        allowed: Arc<AtomicBool>,
        commits_on_close: Arc<AtomicBool>,
        journal_dir: Option<PathBuf>,
        inos: Arc<Mutex<Range<u64>>>,
    ) -> Result<Delegate> {
        let rounds = journal_dir.as_deref().map(Journal::read_rounds).transpose()?.unwrap_or_default();
        let shared = Shared {
            proposals,
            signal: replica.held.changed.clone(),
            speculative: replica.speculative.clone(),
            replica,
            allowed,
            commits_on_close,
            writers: Writers::default(),
            state: Mutex::default(),
            changed: Condvar::new(),
            journal_dir,
            inos,
            is_delegated: AtomicBool::new(false),
            is_restoring: AtomicBool::new(!rounds.is_empty()),
        };
        let delegate = Delegate { shared: Arc::new(shared), thread: Mutex::new(None) };
        if !rounds.is_empty() {
            // New changes wait until the earlier process's changes have been replayed.
            delegate.shared.set_mode(&mut delegate.shared.state.lock(), Mode::Switching);
            delegate.wake(rounds);
            if delegate.thread.lock().is_none() {
                return Err(Error::Unavailable(
                    "cannot start the thread that replays the intent journal: too many threads".into(),
                ));
            }
        }
        Ok(delegate)
    }

    /// Waits until the commands in an earlier process's journal have committed or are rejected.
    pub(super) fn await_restored(&self, until: Instant) -> Result<()> {
        if !self.shared.is_restoring.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut state = self.shared.state.lock();
        while self.shared.is_restoring.load(Ordering::Acquire) {
            if self.shared.changed.wait_until(&mut state, until).timed_out() {
                return Err(outcome_unknown("earlier changes are not committed yet"));
            }
        }
        Ok(())
    }

    /// Waits until the changes under a revoked delegation have committed or are rejected. Until then, reads show them in
    /// place of what other members have saved since.
    pub(crate) fn await_revoked_changes(&self, until: Instant) -> Result<()> {
        if !self.shared.has_revoked_changes() {
            return Ok(());
        }
        self.shared.settle(self.shared.state.lock(), until).map(drop)
    }

    /// Releases a delegation that an earlier process left behind. Call it only after [`Delegate::await_restored`].
    pub(super) fn release_inherited(&self) -> Result<()> {
        let replica = &self.shared.replica;
        let Some(held) = replica.held.by(replica.me()).filter(|held| held.session != replica.session()) else {
            return Ok(());
        };
        let release = Command::CompareSys { key: holder_key(replica.me()), expect: Some(held.encode()?), value: None };
        match self.shared.proposals.commit(&release) {
            Ok(_) | Err(Error::Conflict) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Whether a valid delegation covers `interest`, so that the local state is current without a read barrier.
    pub(super) fn knows(&self, interest: ReadSet<'_>) -> bool {
        let shared = &self.shared;
        if !shared.is_delegated.load(Ordering::Acquire) {
            return false;
        }
        let state = shared.state.lock();
        let has = match (interest, &state.scope) {
            (ReadSet::Anything, scope) => scope.everything,
            (ReadSet::Name(ino, _) | ReadSet::Inode(ino), scope) => scope.has(ino),
        };
        let is_covered = has && state.mode == Mode::Delegated && shared.is_confirmed(&state);
        drop(state);
        is_covered && !shared.has_revoked_changes()
    }

    /// Wakes the worker thread, or starts it with the journal rounds to replay.
    fn wake(&self, rounds: Vec<JournalRound>) {
        let mut thread = self.thread.lock();
        let mut state = self.shared.state.lock();
        if !state.has_worker && !state.stopping {
            let shared = self.shared.clone();
            let spawned = std::thread::Builder::new().name("nexus-delegate".into()).spawn(move || shared.run(&rounds));
            *thread = spawned.map_err(|error| tracing::warn!("cannot start the write delegation thread: {error}")).ok();
            state.has_worker = thread.is_some();
        }
        self.shared.signal.notify();
    }

    /// Waits until all commands acknowledged so far have committed or are rejected. `Ok` does not tell which: rejected
    /// commands are reported to the replica's listener. Fails once a shutdown has left commands in the journal.
    pub(super) fn flush(&self) -> Result<()> {
        let mut state = self.shared.state.lock();
        if self.has_uncommitted() {
            state = self.shared.settle(state, Instant::now() + self.shared.proposals.timeout())?;
        }
        // Such commands count as settled and are no longer speculative, but the journal is not synced.
        if state.keeps_journal {
            return Err(outcome_unknown("this node is shutting down"));
        }
        Ok(())
    }

    /// Whether any acknowledged command has neither committed nor failed yet.
    pub(super) fn has_uncommitted(&self) -> bool {
        !self.shared.speculative.is_clean()
    }

    /// Waits until the diverted proposal queue has taken all acknowledged commands, and schedules the release of the
    /// delegation.
    pub(super) fn hand_over(&self) -> Result<()> {
        self.shared.state.lock().must_release = true;
        self.shared.signal.notify();
        self.shared.changed.notify_all();
        self.flush()
    }

    /// How many commands were acknowledged early, and how many of those have committed or failed.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let state = self.shared.state.lock();
        (state.speculated, state.settled)
    }

    /// Empties this process's intent journal, once the commands in it are durable elsewhere.
    pub(super) fn clear_journal(&self) -> Result<()> {
        self.shared.state.lock().journal.as_mut().map_or(Ok(()), Journal::clear)
    }

    /// Keeps the commands in the intent journal as rejected, and empties it. Call it only after [`Delegate::stop`].
    pub(super) fn reject_journal(&self) -> Result<()> {
        let Some(dir) = &self.shared.journal_dir else { return Ok(()) };
        let rounds = Journal::read_rounds(dir)?;
        if rounds.is_empty() {
            return Ok(());
        }
        // The journal has the only copy of these commands, so they are kept elsewhere before it is emptied.
        self.shared.reject_journal(&rounds);
        Journal::open(dir, self.shared.replica.session())?.clear()
    }

    /// Stops taking delegations, and waits up to `at_most` for the current one to be released.
    pub(super) fn stop(&self, at_most: Duration) {
        let until = Instant::now() + at_most;
        let mut thread = self.thread.lock();
        let mut state = self.shared.state.lock();
        state.stopping = true;
        self.shared.signal.notify();
        let Some(thread) = thread.take() else { return };
        while state.has_worker {
            if self.shared.changed.wait_until(&mut state, until).timed_out() {
                // The thread exits once its current proposal fails.
                return;
            }
        }
        drop(state);
        if thread.join().is_err() {
            tracing::error!("the write delegation thread has panicked");
        }
    }

    /// Runs `read` on the zone's state, including speculative changes.
    pub(super) fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.shared.read(read)
    }

    /// Reads an inode, including speculative changes.
    pub(super) fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        match self.shared.speculative.get(Table::Inode, &keys::ino(ino)) {
            Some(change) => change.map(|bytes: Bytes| model::decode("inode", &bytes)).transpose(),
            None => self.shared.replica.state().inode(ino),
        }
    }

    /// Looks up a directory entry and its position, including speculative changes.
    pub(super) fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        if self.shared.speculative.is_clean() {
            return self.shared.replica.state().lookup(parent, name);
        }
        let mut found = None;
        self.read(&mut |state| {
            found = match (state.zone_info()?, state.inode(parent)?) {
                (Some(info), Some(inode)) => {
                    machine::find_dentry_in(state, info.hash_seed, (parent, &inode), name.as_bytes())?
                }
                _ => None,
            };
            Ok(())
        })?;
        Ok(found)
    }
}

impl Drop for Delegate {
    fn drop(&mut self) {
        self.shared.state.lock().stopping = true;
        self.shared.signal.notify();
    }
}
