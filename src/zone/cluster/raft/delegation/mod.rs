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
//! - The holder acknowledges a change only while it has a read lease and no unapplied entry may revoke its delegation.
//!   So it cannot lose the delegation unknowingly: revoking it from an unresponsive holder commits only after the lease
//!   has expired.
//! - Each round's entry starts with a compare-and-swap that checks that the member is still the holder.
//! - Acknowledged changes survive the holder's process in the intent [`Journal`]. An fsync waits for the commit.
//! - After a revocation, the holder commits its changes up to the first that conflicts with another member's
//!   ([`replay`]). The rest are kept outside the zone, and the next fsync of their files reports an error.
//!
//! With `zone_commit=close`, the same rounds carry the changes, but only those to open files return early
//! ([`writers`]), and close waits for them ([`close`]).

mod close;
mod journal;
mod replay;
mod revocation;
mod speculative;
mod table;
mod worker;
mod writers;

use std::collections::HashMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::command::ReadSet;
use nexus_kernel::machine::Applied;
use nexus_kernel::model::{self, Dentry, Inode, keys};
use nexus_kernel::ports::lock_sessions::LockSignal;
use nexus_kernel::query::quota::quotas_at;
use nexus_kernel::{Command, Error, Ino, MetaRead, Name, Outcome, Result, Table, machine};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::proposal::queue::{ProposalQueue, outcome_unknown};
use super::saves::Condition;
use super::state::replica::Replica;
use super::state::settings::ZoneMode;
use super::write_behind::Sink;
use journal::{Journal, JournalRound};
use speculative::SpeculativeState;
use table::ends_delegation;
use writers::{Writers, rejection};

pub(crate) use close::CommitOnClose;
pub(crate) use revocation::{RevocationWatch, changes_content};
pub use table::{
    AccessSet, DELEGATION_VERSION, DelegationRecord, DelegationScope, DelegationTable, can_speculate, holder_key,
    is_delegation_guard, recall_key, respects_delegations,
};

/// The most commands, command bytes and content bytes that may wait to be proposed. Beyond that, callers block.
const MAX_COMMANDS: usize = 1024;
const MAX_BYTES: usize = 512 << 10;
const MAX_CONTENT_BYTES: u64 = 16 << 20;
/// How many changes this node makes before it requests a delegation for them.
const ACQUIRE_THRESHOLD: u32 = 16;
/// The most inodes whose recent changes are counted.
const MAX_COUNTED: usize = 4096;

/// Which changes may return before they commit, according to the mount options and the zone's mode.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    /// None, so no delegation is taken.
    Sync,
    /// Those that a close will wait for.
    Close,
    /// All.
    Async,
}

/// How this node's changes are acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Mode {
    /// There is no delegation: every change is committed first.
    #[default]
    Replicated,
    /// The mode is changing, or a change needs exclusive access. Other changes wait.
    Switching,
    /// Changes within the delegation's scope are acknowledged locally.
    Delegated,
}

/// Routes each change either to speculative execution under a delegation or to the proposal queue.
pub struct Delegate {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    proposals: Arc<ProposalQueue>,
    replica: Arc<Replica>,
    /// Whether this node may take delegations whatever the zone's mode.
    allowed: Arc<AtomicBool>,
    /// Whether this node is mounted with `zone_commit=close`.
    commits_on_close: Arc<AtomicBool>,
    writers: Writers,
    speculative: SpeculativeState,
    state: Mutex<State>,
    /// Signalled when `state` changes.
    changed: Condvar,
    /// Wakes the worker thread.
    signal: Arc<LockSignal>,
    /// The directory of the intent journal.
    journal_dir: Option<PathBuf>,
    /// Inode numbers that this member has reserved and not yet used.
    inos: Arc<Mutex<Range<u64>>>,
    /// Whether the mode is [`Mode::Delegated`], readable without the lock.
    is_delegated: AtomicBool,
    /// Whether an earlier process's journal is still being replayed.
    is_restoring: AtomicBool,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// The number of non-speculative proposals in flight.
    committing: usize,
    /// The scope of this member's delegation.
    scope: DelegationScope,
    /// Non-speculative changes since the last request for a delegation, in total and per inode.
    made: u32,
    recent: HashMap<Ino, u32>,
    /// The worker should request a larger delegation. New changes wait, or they could starve the worker.
    wants_more: bool,
    /// Commands that are acknowledged but not yet proposed.
    queue: Vec<Command>,
    /// The encoded size of the queued commands, and the size of their content.
    bytes: usize,
    content: u64,
    /// The number of callers that wait for queued commands to commit.
    waiting: usize,
    /// How many commands were acknowledged speculatively, and how many of those have committed or failed.
    speculated: u64,
    settled: u64,
    /// How many rounds have left commands uncommitted.
    failed_rounds: u64,
    /// The error that currently prevents proposing.
    stuck: Option<Error>,
    /// The delegation must be released.
    must_release: bool,
    /// The round that new commands join; 0 before the first delegation.
    round: u64,
    journal: Option<Journal>,
    /// A shutdown has left acknowledged commands that only the journal has.
    keeps_journal: bool,
    times: worker::Times,
    stopping: bool,
    /// Whether the worker thread is running. It exits while the zone is idle.
    has_worker: bool,
    /// The last request for a delegation may still commit, and the worker must then release it.
    is_request_in_doubt: bool,
}

impl State {
    fn is_full(&self) -> bool {
        self.queue.len() >= MAX_COMMANDS || self.bytes >= MAX_BYTES || self.content >= MAX_CONTENT_BYTES
    }
}

/// The inode that a command creates.
fn created(command: &Command) -> Option<Ino> {
    match command.without_author() {
        Command::Create { ino, .. } | Command::CreateUnnamed { ino, .. } => Some(*ino),
        _ => None,
    }
}

/// How to handle a group of commands.
enum Step {
    /// Commit them through Raft.
    Commit,
    /// Commit them through Raft, after all speculative commands so far.
    CommitAfterFlush,
    /// Execute them speculatively and acknowledge them at once.
    Speculate,
    /// Commit them through Raft, while all other changes on this node wait.
    CommitExclusive,
    /// Renew the read lease first, to confirm the delegation.
    Renew,
    /// Wait for the state to change.
    Wait,
    /// Fail them with this error.
    Fail(Error),
}

impl Delegate {
    /// Creates the delegation logic of a zone. It takes delegations while `allowed` or `commits_on_close` is set, or the
    /// zone's mode asks for them. The intent journal is kept in `journal_dir`, if given, and commands that an earlier
    /// process left there are replayed first.
    pub fn start(
        proposals: Arc<ProposalQueue>,
        replica: Arc<Replica>,
        allowed: Arc<AtomicBool>,
        commits_on_close: Arc<AtomicBool>,
        journal_dir: Option<PathBuf>,
        inos: Arc<Mutex<Range<u64>>>,
    ) -> Result<Delegate> {
        let left = journal_dir.as_deref().map(Journal::read_rounds).transpose()?.unwrap_or_default();
        let shared = Shared {
            proposals,
            signal: replica.held.changed.clone(),
            replica,
            allowed,
            commits_on_close,
            writers: Writers::default(),
            speculative: SpeculativeState::default(),
            state: Mutex::default(),
            changed: Condvar::new(),
            journal_dir,
            inos,
            is_delegated: AtomicBool::new(false),
            is_restoring: AtomicBool::new(!left.is_empty()),
        };
        let delegate = Delegate { shared: Arc::new(shared), thread: Mutex::new(None) };
        if !left.is_empty() {
            delegate.shared.set_mode(&mut delegate.shared.state.lock(), Mode::Switching);
            delegate.wake(left);
            if delegate.thread.lock().is_none() {
                return Err(Error::Unavailable(
                    "cannot start the thread that replays the intent journal: too many threads".into(),
                ));
            }
        }
        Ok(delegate)
    }

    /// Waits until the replay of an earlier process's journal has finished, successfully or not.
    pub fn await_restored(&self, until: Instant) -> Result<()> {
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
    pub fn release_inherited(&self) -> Result<()> {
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
    pub fn knows(&self, interest: ReadSet<'_>) -> bool {
        let shared = &self.shared;
        if !shared.is_delegated.load(Ordering::Acquire) {
            return false;
        }
        let has = match (interest, &shared.state.lock().scope) {
            (ReadSet::Anything, scope) => scope.everything,
            (ReadSet::Name(ino, _) | ReadSet::Inode(ino), scope) => scope.has(ino),
        };
        has && shared.is_delegated.load(Ordering::Acquire) && shared.is_confirmed() && !shared.has_revoked_changes()
    }

    /// Executes a command, speculatively if possible, and returns its result.
    pub fn propose(&self, command: &Command) -> Result<Outcome> {
        self.propose_if(command, None)
    }

    /// Executes a command on a condition. Speculation need not check it, since no other member can have broken it.
    pub(crate) fn propose_if(&self, command: &Command, condition: Option<&Condition>) -> Result<Outcome> {
        if !respects_delegations(command) {
            if !command.passes_pause() {
                // The command is based on reads that may have seen speculative changes, so commit those first.
                self.flush()?;
            }
            return self.shared.proposals.commit(command);
        }
        let results = self.execute(&[command], || vec![self.shared.commit(command, condition)]);
        results.into_iter().next().unwrap_or_else(|| Err(outcome_unknown("there was no result")))
    }

    /// Executes commands in order: speculatively if possible, and otherwise by calling `commit`.
    fn execute(&self, commands: &[&Command], commit: impl FnOnce() -> Vec<Result<Outcome>>) -> Vec<Result<Outcome>> {
        let shared = &self.shared;
        let until = Instant::now() + shared.proposals.timeout();
        let fail = |error: Error| commands.iter().map(|_| Err(error.clone())).collect();
        let (mut state, mut behind) = (shared.state.lock(), None);
        loop {
            match shared.step(&mut state, commands) {
                step @ (Step::Commit | Step::CommitAfterFlush) => {
                    if matches!(step, Step::CommitAfterFlush) && state.settled < *behind.get_or_insert(state.speculated)
                    {
                        match shared.settle(state, until) {
                            Ok(settled) => state = settled,
                            Err(error) => return fail(error),
                        }
                        // The lock was released, so decide again.
                        continue;
                    }
                    state.committing += 1;
                    let is_due = shared.count(&mut state, commands);
                    drop(state);
                    if is_due {
                        self.wake(Vec::new());
                    }
                    let results = commit();
                    shared.state.lock().committing -= 1;
                    shared.changed.notify_all();
                    return results;
                }
                Step::Speculate => {
                    let must_wait = shared.policy() != Policy::Async
                        && !commands.iter().all(|command| shared.writers.defers(command));
                    let speculated = commands.iter().map(|command| shared.speculate(&mut state, command));
                    // A command that touches more inodes than it names is always passed on its own; see `propose_all`.
                    match speculated.collect::<Option<Vec<_>>>() {
                        Some(results) if must_wait => return shared.await_commit(state, until, commands, results),
                        Some(results) => return results,
                        // The delegated range of inode numbers is used up.
                        None if state.times.may_ask()
                            && commands.iter().any(|command| shared.is_new(&state, command)) =>
                        {
                            state.wants_more = true;
                            shared.signal.notify();
                        }
                        None => {
                            shared.count(&mut state, commands);
                            return shared.commit_exclusive(state, until, commit).unwrap_or_else(fail);
                        }
                    }
                }
                Step::CommitExclusive => {
                    shared.count(&mut state, commands);
                    return shared.commit_exclusive(state, until, commit).unwrap_or_else(fail);
                }
                Step::Renew => {
                    if MutexGuard::unlocked(&mut state, || shared.renew(until)).is_err()
                        && !shared.proposals.is_diverted()
                    {
                        return fail(outcome_unknown("the zone has no leader"));
                    }
                }
                Step::Wait => {
                    if shared.changed.wait_until(&mut state, until).timed_out() {
                        return fail(outcome_unknown("earlier changes are not committed yet"));
                    }
                }
                Step::Fail(error) => return fail(error),
            }
        }
    }

    /// Wakes the worker thread, or starts it with the journal rounds to replay.
    fn wake(&self, left: Vec<JournalRound>) {
        let mut thread = self.thread.lock();
        let mut state = self.shared.state.lock();
        if !state.has_worker && !state.stopping {
            let shared = self.shared.clone();
            let spawned = std::thread::Builder::new().name("nexus-delegate".into()).spawn(move || shared.run(&left));
            *thread = spawned.map_err(|error| tracing::warn!("cannot start the write delegation thread: {error}")).ok();
            state.has_worker = thread.is_some();
        }
        self.shared.signal.notify();
    }

    /// Waits until all commands acknowledged so far have committed or failed.
    pub fn flush(&self) -> Result<()> {
        if self.shared.speculative.is_clean() {
            return Ok(());
        }
        let state = self.shared.state.lock();
        self.shared.settle(state, Instant::now() + self.shared.proposals.timeout()).map(drop)
    }

    /// Whether any acknowledged command has neither committed nor failed yet.
    pub fn has_uncommitted(&self) -> bool {
        !self.shared.speculative.is_clean()
    }

    /// Waits until the diverted proposal queue has taken all acknowledged commands, and schedules the release of the
    /// delegation.
    pub fn hand_over(&self) -> Result<()> {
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
    pub fn clear_journal(&self) -> Result<()> {
        self.shared.state.lock().journal.as_mut().map_or(Ok(()), Journal::clear)
    }

    /// Keeps the commands in the intent journal as rejected, and empties it. Call it only after [`Delegate::stop`].
    pub fn reject_journal(&self) -> Result<()> {
        let Some(dir) = &self.shared.journal_dir else { return Ok(()) };
        let left = Journal::read_rounds(dir)?;
        if left.is_empty() {
            return Ok(());
        }
        self.shared.reject_journal(&left);
        Journal::open(dir, self.shared.replica.session())?.clear()
    }

    /// Stops taking delegations, and waits up to `at_most` for the current one to be released.
    pub fn stop(&self, at_most: Duration) {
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
    pub fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.shared.read(read)
    }

    /// Reads an inode, including speculative changes.
    pub fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        match self.shared.speculative.get(Table::Inode, &keys::ino(ino)) {
            Some(change) => change.map(|bytes: Bytes| model::decode("inode", &bytes)).transpose(),
            None => self.shared.replica.state().inode(ino),
        }
    }

    /// Looks up a directory entry and its position, including speculative changes.
    pub fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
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

impl Sink for Delegate {
    fn propose_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        let is_own = |command: &Command| {
            let state = self.shared.state.lock();
            state.mode == Mode::Delegated && command.inodes().iter().all(|ino| state.scope.has(*ino))
        };
        // The commands outside the delegation share one entry.
        let own: Vec<bool> = commands.iter().map(is_own).collect();
        let others = commands.iter().zip(&own).filter(|(_, own)| !**own).map(|(command, _)| command);
        let others: Vec<Command> = others.cloned().collect();
        let all: Vec<&Command> = others.iter().collect();
        let committed =
            if all.is_empty() { Vec::new() } else { self.execute(&all, || self.shared.commit_all(&others)) };
        let mut committed = committed.into_iter();
        let results = commands.iter().zip(own).map(|(command, own)| match own {
            true => self.propose(command),
            false => committed.next().unwrap_or_else(|| Err(outcome_unknown("there was no result"))),
        });
        results.collect()
    }

    fn propose_in_order(&self, first: &Command, then: &Command) -> [Result<Outcome>; 2] {
        let results = self.execute(&[first, then], || match self.shared.writers.admit(first) {
            Ok(()) => self.shared.proposals.propose_in_order(first, then).into(),
            Err(error) => vec![Err(error.clone()), Err(error)],
        });
        results.try_into().unwrap_or_else(|_| [(); 2].map(|()| Err(outcome_unknown("there was no result"))))
    }

    fn version(&self) -> u8 {
        self.shared.proposals.version()
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        Delegate::inode(self, ino)
    }

    fn lost(&self, ino: Ino) {
        self.shared.proposals.lost(ino);
    }

    fn catch_up(&self, ino: Ino) -> Result<()> {
        self.shared.proposals.catch_up(ino)
    }

    fn reject(&self, commands: &[Command], error: &Error) {
        self.shared.proposals.reject(commands, error);
    }
}

impl Shared {
    fn is_allowed(&self) -> bool {
        self.policy() != Policy::Sync
    }

    fn policy(&self) -> Policy {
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

    /// Commits a command without speculation, unless it continues rejected changes.
    fn commit(&self, command: &Command, condition: Option<&Condition>) -> Result<Outcome> {
        self.writers.admit(command)?;
        self.proposals.commit_if(command, condition)
    }

    /// Commits commands without speculation, except those that continue rejected changes.
    fn commit_all(&self, commands: &[Command]) -> Vec<Result<Outcome>> {
        if commands.iter().all(|command| self.writers.admit(command).is_ok()) {
            return self.proposals.propose_all(commands);
        }
        commands.iter().map(|command| self.commit(command, None)).collect()
    }

    /// Waits for the round of commands that were just executed, and returns their `results` if it has committed.
    fn await_commit(
        &self,
        state: MutexGuard<'_, State>,
        until: Instant,
        commands: &[&Command],
        mut results: Vec<Result<Outcome>>,
    ) -> Vec<Result<Outcome>> {
        if results.iter().all(Result::is_err) {
            return results;
        }
        let failed_rounds = state.failed_rounds;
        let error = match self.settle(state, until) {
            Ok(state) if state.failed_rounds == failed_rounds => return results,
            Ok(_) => rejection(),
            Err(error) => error,
        };
        for (command, result) in commands.iter().zip(&mut results) {
            // Linux takes the call for one without effect, although it may still commit.
            for ino in command.inodes() {
                self.proposals.lost(ino);
            }
            // A write shares the fate of its round, which keeps it if it is rejected.
            if command.pieces().next().is_none() {
                *result = Err(error.clone());
            }
        }
        results
    }

    /// Whether this member certainly still has its delegation. The worker may not have noticed a revocation yet.
    fn is_confirmed(&self) -> bool {
        // In this order, since the lease vouches only for entries that are not applied yet.
        self.proposals.proposer().lease().is_delegation_valid() && self.replica.held.is_held_by(self.replica.me())
    }

    /// Whether the speculative state has changes whose delegation is gone.
    fn has_revoked_changes(&self) -> bool {
        if self.speculative.is_clean() {
            return false;
        }
        // Their replay takes a new delegation.
        let is_replaying = self.replica.revocation.record().is_some_and(|it| it.session == self.replica.session());
        is_replaying || !self.replica.held.is_held_by(self.replica.me())
    }

    fn step(&self, state: &mut State, commands: &[&Command]) -> Step {
        if self.proposals.is_diverted() {
            return if state.settled < state.speculated { Step::Wait } else { Step::Commit };
        }
        match state.mode {
            Mode::Replicated => return Step::Commit,
            Mode::Switching => return Step::Wait,
            Mode::Delegated if state.must_release || state.wants_more => return Step::Wait,
            Mode::Delegated => {}
        }
        if !self.is_allowed() || commands.iter().any(|command| !can_speculate(command) && ends_delegation(command)) {
            state.must_release = true;
            self.signal.notify();
            return Step::Wait;
        }
        let named = commands.iter().flat_map(|command| command.inodes());
        let (is_any, is_all) = named.fold((false, true), |(any, all), ino| {
            let has = state.scope.has(ino);
            (any || has, all && has)
        });
        if !is_any {
            return Step::CommitAfterFlush;
        }
        // A view must find out whether its change ends in an offline branch, which has no journal.
        let is_authored = commands.iter().any(|command| matches!(command, Command::Authored { .. }));
        let needs_quorum = is_authored && self.replica.settings().mode == ZoneMode::Eventual;
        if !is_all
            || needs_quorum
            || !commands.iter().all(|command| can_speculate(command))
            || self.is_quota_full(commands)
        {
            return Step::CommitExclusive;
        }
        match &state.stuck {
            Some(error) => Step::Fail(error.clone()),
            None if state.is_full() => Step::Wait,
            None if self.is_confirmed() => Step::Speculate,
            None => Step::Renew,
        }
    }

    /// Whether the committed state has no room under a quota of these commands. The speculative totals lack what other
    /// members have added since this one began to speculate.
    fn is_quota_full(&self, commands: &[&Command]) -> bool {
        let mut is_full = false;
        let read = self.replica.state().read(&mut |state| {
            for ino in commands.iter().flat_map(|command| command.inodes()) {
                is_full |=
                    quotas_at(state, ino)?.iter().any(|(_, quota)| quota.room().bytes.min(quota.room().inodes) == 0);
            }
            Ok(())
        });
        is_full || read.is_err()
    }

    /// Whether a command creates an inode whose number is outside the delegation.
    fn is_new(&self, state: &State, command: &Command) -> bool {
        created(command).is_some_and(|ino| !state.scope.has(ino))
    }

    /// Counts changes that could not be speculated. Returns whether requesting a delegation is now worthwhile.
    fn count(&self, state: &mut State, commands: &[&Command]) -> bool {
        let policy = self.policy();
        if policy == Policy::Sync {
            return false;
        }
        if state.recent.len() >= MAX_COUNTED {
            state.recent.clear();
        }
        for command in commands.iter().filter(|command| can_speculate(command)) {
            if policy == Policy::Close && !self.writers.defers(command) {
                continue;
            }
            state.made = state.made.saturating_add(1);
            command.inodes().into_iter().for_each(|ino| *state.recent.entry(ino).or_default() += 1);
        }
        state.wants_more = state.made >= ACQUIRE_THRESHOLD && state.times.may_ask();
        state.wants_more
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.speculative.read(|read| self.replica.state().read(read), read)
    }

    /// Executes a command speculatively. Returns `None` if it touches an inode outside the delegation.
    fn speculate(&self, state: &mut State, command: &Command) -> Option<Result<Outcome>> {
        if let Err(error) = self.writers.admit(command) {
            return Some(Err(error));
        }
        let mut applied = Err(outcome_unknown("there was no result"));
        let read = self.read(&mut |below| {
            applied = machine::apply(below, command);
            Ok(())
        });
        match read.and(applied) {
            // The directory may be delegated to another member, which may have emptied it.
            Err(Error::NotEmpty) if !state.scope.everything => None,
            Err(error) => Some(Err(error)),
            Ok(applied) if applied.inodes.iter().any(|(ino, _)| !state.scope.has(*ino)) => None,
            Ok(applied) => Some(self.note(state, command, applied)),
        }
    }

    fn note(&self, state: &mut State, command: &Command, applied: Applied) -> Result<Outcome> {
        let encoded = command.encode()?;
        if let Some(journal) = &mut state.journal {
            journal.add(&encoded)?;
        }
        let outcome = applied.outcome.clone();
        self.speculative.take(applied);
        let is_first = state.queue.is_empty();
        state.queue.push(command.clone());
        state.bytes += encoded.len();
        state.content += command.pieces().map(|piece| piece.len).sum::<u64>();
        state.speculated += 1;
        state.times.used(is_first);
        // A deferred round is due long after the next renewal of the lease, which wakes the worker anyway.
        if is_first && self.policy() != Policy::Close || state.is_full() {
            self.signal.notify();
        }
        Ok(outcome)
    }

    /// Waits until all commands acknowledged so far have committed or failed.
    fn settle<'a>(&self, mut state: MutexGuard<'a, State>, until: Instant) -> Result<MutexGuard<'a, State>> {
        let (wanted, mut in_time) = (state.speculated, true);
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

    /// Commits all speculative commands and then runs `commit`, while other changes wait. The delegation is kept.
    fn commit_exclusive<T>(
        &self,
        mut state: MutexGuard<'_, State>,
        until: Instant,
        commit: impl FnOnce() -> T,
    ) -> Result<T> {
        self.set_mode(&mut state, Mode::Switching);
        let settled = self.settle(state, until).map(drop);
        let results = settled.map(|()| commit());
        self.set_mode(&mut self.state.lock(), Mode::Delegated);
        // The worker may have been waiting for this.
        self.signal.notify();
        results
    }

    fn set_mode(&self, state: &mut State, mode: Mode) {
        state.mode = mode;
        self.is_delegated.store(mode == Mode::Delegated, Ordering::Release);
        self.changed.notify_all();
    }
}
