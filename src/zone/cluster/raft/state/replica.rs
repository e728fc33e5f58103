//! [`Replica`]: a replicated zone's state machine on this node.
//!
//! Committed entries are applied in order to a memtable, which is flushed to the metastore in the background.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_kernel::command::SAVES_VERSION;
use nexus_kernel::machine::{self, Applied};
use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::lock_sessions::LockSignal;
use nexus_kernel::ports::metastore::{Durability, Key, MetaSnapshot, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Command, Error, Ino, Lsn, MetaRead, Metastore, Outcome, Result, Table};
use parking_lot::{Condvar, Mutex, RwLock};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use tokio::sync::Notify;

use super::budget::SharedMemory;
use super::check::{CHECK_KEY, CheckedState};
use super::dropped_blobs::DroppedBlobs;
use super::listener::{Change, Listener, RejectedChanges};
use super::proposers;
use super::settings::{IDS_KEY, MODE_KEY, ZoneMode, ZoneSettings};
use super::snapshot::Incoming;
use super::versions::{VERSION_PREFIX, agreed_version};
use super::witness;
use crate::backup::Changes;
use crate::cluster::raft::delegation::{
    self, DelegationRecord, DelegationTable, RevocationWatch, is_delegation_guard, respects_delegations,
};
use crate::cluster::raft::log::disk_full::DiskFullGate;
use crate::cluster::raft::log::entry::{Entry, MemberId, Membership, Payload, Position, decode, encode};
use crate::cluster::raft::offline::Disconnection;
use crate::cluster::raft::proposal::batch::{Batch, DedupResult, Session, is_deterministic};
use crate::cluster::raft::proposal::pending::Pending;
use crate::cluster::raft::saves::{Condition, StaleReads, UnseenMerges};
use crate::cluster::store::records::SETTING;
use crate::cluster::store::rules;
use crate::replica::{Base, MemTable, Reader, State};

/// How often an apply that is stalled behind a flush checks again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The applied position and membership of a state. The metastore stores it at [`APPLIED_KEY`] in the `sys` table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppliedState {
    /// The last entry that the state includes.
    pub applied: Option<Position>,
    /// The entry that set `membership`.
    pub membership_at: Option<Position>,
    /// The membership as of `applied`.
    pub membership: Membership,
}

impl AppliedState {
    /// Encodes the value for the network.
    pub fn encode(&self) -> Result<bytes::Bytes> {
        encode("applied state", self).map(bytes::Bytes::from)
    }

    /// Decodes a value from the network.
    pub fn decode(bytes: &[u8]) -> Result<AppliedState> {
        decode("applied state", bytes)
    }
}

/// Creates and replaces a replica's metastore when a Raft snapshot is installed.
pub trait Metastores: Send + Sync {
    /// Creates an empty metastore for an incoming Raft snapshot. Several may exist at once. Those no longer referenced
    /// are removed.
    fn stage(&self) -> Result<Arc<dyn Metastore>>;

    /// Durably replaces the current metastore with a staged one. Readers of the old one may continue.
    fn promote(&self, staged: &Arc<dyn Metastore>) -> Result<()>;
}

/// Settings of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The memtable size that triggers a flush. Up to three times as much may be in memory during a flush.
    pub memtable_bytes: u64,
    /// The combined size of the inode and directory entry caches.
    pub cache_bytes: u64,
}

/// The state machine of a replicated zone.
pub struct Replica {
    me: MemberId,
    /// Whether this is a witness, which keeps only the membership records.
    is_witness: bool,
    session: u64,
    config: ReplicaConfig,
    pub(super) memory: Arc<SharedMemory>,
    /// Notified when an entry has been applied.
    pub(super) unflushed: Arc<Notify>,
    metastores: Arc<dyn Metastores>,
    listener: Arc<dyn Listener>,
    /// This node's proposals that await their results.
    pub pending: Pending,
    /// Signalled when file locks change.
    pub locks: Arc<LockSignal>,
    /// The write delegations of all members.
    pub held: DelegationTable,
    /// What has changed since this member's delegation was revoked.
    pub(crate) revocation: RevocationWatch,
    /// What programs have read without a quorum.
    pub(crate) stale_reads: StaleReads,
    /// What merges have changed just after programs had read it.
    pub(crate) unseen_merges: UnseenMerges,
    /// Keeps what [`Replica::reject`] is given.
    pub(crate) rejected: OnceLock<Arc<dyn RejectedChanges>>,
    /// Stalls this replica while the disk is full.
    pub room: Arc<DiskFullGate>,
    /// Ends all waits for other members while this one is offline.
    pub(crate) disconnection: Disconnection,
    state: RwLock<Arc<State>>,
    applying: Mutex<Applying>,
    /// Held while the metastore is written. Taken before `applying`.
    flush_lock: Mutex<()>,
    /// The keys that were flushed since [`Replica::take_changes`], once that has been called.
    changes: Mutex<Option<Changes>>,
    /// The position that the frozen memtable reaches.
    frozen: Mutex<Option<AppliedState>>,
    /// One past the index of the last applied entry.
    applied: AtomicU64,
    changed: Condvar,
    waiting: Mutex<()>,
    closed: AtomicBool,
    /// Whether the state has a pause marker at [`machine::PAUSED_KEY`].
    paused: AtomicBool,
    /// Counts the commands that changed `sys` records, such as members and settings.
    records: AtomicU64,
    /// Counts the membership entries and snapshots that were applied.
    memberships: AtomicU64,
    /// The newest command version that all members support.
    commands: AtomicU8,
    /// Whether the entry being applied announces a member's command version.
    announced: AtomicBool,
    settings: RwLock<ZoneSettings>,
    /// Whether the entry being applied asks for a comparison of the members' states.
    is_check: AtomicBool,
    /// The state after the last such entry, until it is taken to be hashed.
    pub(crate) to_check: Mutex<Option<CheckedState>>,
    /// Set while blobs must not be dropped, because the zone is damaged and may yet need them.
    pub(crate) keeps_blobs: AtomicBool,
    /// The dropped blobs of which this node may still have copies.
    pub(crate) dropped_blobs: DroppedBlobs,
}

/// The state protected by the apply lock.
#[derive(Default)]
struct Applying {
    mark: AppliedState,
    /// The position that the metastore has reached.
    flushed: AppliedState,
    sessions: HashMap<MemberId, Session>,
    /// The number of changes by each member since the replica was opened.
    made: BTreeMap<MemberId, u64>,
    failed: Option<Error>,
}

impl Replica {
    /// Opens the replica stored in `metastore`, which may be empty.
    pub fn open(
        me: MemberId,
        session: u64,
        metastore: Arc<dyn Metastore>,
        metastores: Arc<dyn Metastores>,
        listener: Arc<dyn Listener>,
        config: ReplicaConfig,
    ) -> Result<Replica> {
        let memory = SharedMemory::new(config.cache_bytes, u64::MAX);
        Replica::open_in(memory, me, session, metastore, metastores, listener, config)
    }

    /// Opens a replica that shares `memory` with others.
    pub(crate) fn open_in(
        memory: Arc<SharedMemory>,
        me: MemberId,
        session: u64,
        metastore: Arc<dyn Metastore>,
        metastores: Arc<dyn Metastores>,
        listener: Arc<dyn Listener>,
        config: ReplicaConfig,
    ) -> Result<Replica> {
        let mark = read_applied_state(&*metastore.snapshot()?)?;
        let state = State::over(metastore, memory.caches())?;
        let applied = AtomicU64::new(mark.applied.map_or(0, |at| at.index + 1));
        let paused = AtomicBool::new(pause_mark(&state)?.is_some());
        let commands = AtomicU8::new(agreed_version(&state, &mark.membership)?);
        let applying = Applying { flushed: mark.clone(), mark, ..Applying::default() };
        let held = DelegationTable::default();
        held.reload(&state)?;
        let settings = RwLock::new(read_settings(&state)?);
        Ok(Replica {
            me,
            is_witness: false,
            session,
            config,
            memory,
            unflushed: Arc::default(),
            metastores,
            listener,
            pending: Pending::default(),
            locks: Arc::default(),
            held,
            revocation: RevocationWatch::default(),
            stale_reads: StaleReads::default(),
            unseen_merges: UnseenMerges::default(),
            rejected: OnceLock::new(),
            room: Arc::default(),
            disconnection: Disconnection::default(),
            state: RwLock::new(Arc::new(state)),
            applying: Mutex::new(applying),
            flush_lock: Mutex::new(()),
            changes: Mutex::new(None),
            frozen: Mutex::new(None),
            applied,
            changed: Condvar::new(),
            waiting: Mutex::new(()),
            closed: AtomicBool::new(false),
            paused,
            records: AtomicU64::new(0),
            memberships: AtomicU64::new(0),
            commands,
            announced: AtomicBool::new(false),
            settings,
            is_check: AtomicBool::new(false),
            to_check: Mutex::new(None),
            keeps_blobs: AtomicBool::new(false),
            dropped_blobs: DroppedBlobs::default(),
        })
    }

    /// Turns this into the replica of a witness.
    pub fn of_witness(self) -> Replica {
        Replica { is_witness: true, ..self }
    }

    /// Whether this is a witness, which keeps only the membership records.
    pub fn is_witness(&self) -> bool {
        self.is_witness
    }

    /// The pause marker, if the zone is paused.
    pub fn paused(&self) -> Result<Option<bytes::Bytes>> {
        if self.paused.load(Ordering::Acquire) { pause_mark(&self.state()) } else { Ok(None) }
    }

    /// A counter that increases after each change to `sys` records, such as members and settings.
    pub fn record_changes(&self) -> u64 {
        self.records.load(Ordering::Acquire)
    }

    /// The newest command version that all members support.
    pub fn command_version(&self) -> u8 {
        self.commands.load(Ordering::Acquire)
    }

    /// A number that grows whenever the membership may have changed, even if it has changed back since.
    pub(crate) fn membership_changes(&self) -> u64 {
        self.memberships.load(Ordering::Acquire)
    }

    /// The zone's settings, as of the last applied entry.
    pub fn settings(&self) -> ZoneSettings {
        *self.settings.read()
    }

    /// The current state.
    pub fn state(&self) -> Arc<State> {
        self.state.read().clone()
    }

    /// This node's member id in the zone.
    pub fn me(&self) -> MemberId {
        self.me
    }

    /// This process's session number.
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The last applied position, and the membership at that point.
    pub fn applied_state(&self) -> AppliedState {
        self.applying.lock().mark.clone()
    }

    /// Runs `work` between two entries, so that the state and the pending proposals agree.
    pub(crate) fn between_entries<T>(&self, work: impl FnOnce() -> T) -> T {
        let _applying = self.applying.lock();
        work()
    }

    /// The number of changes by each member since the replica was opened.
    pub fn change_counts(&self) -> BTreeMap<MemberId, u64> {
        self.applying.lock().made.clone()
    }

    /// The position that the metastore has reached.
    pub fn flushed_state(&self) -> AppliedState {
        self.applying.lock().flushed.clone()
    }

    /// One past the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Waits up to `at_most` for the entry at `index` to be applied. Returns whether it was.
    pub fn wait_applied(&self, index: u64, at_most: Duration) -> bool {
        let until = std::time::Instant::now() + at_most;
        let mut waiting = self.waiting.lock();
        while self.applied() <= index {
            if self.changed.wait_until(&mut waiting, until).timed_out() {
                return self.applied() > index;
            }
        }
        true
    }

    /// Waits up to `at_most` for [`Replica::applied`] to exceed `seen`, or for the replica to close.
    pub fn wait_change(&self, seen: u64, at_most: Duration) {
        let until = std::time::Instant::now() + at_most;
        let mut waiting = self.waiting.lock();
        while self.applied() <= seen && !self.closed.load(Ordering::Acquire) {
            if self.changed.wait_until(&mut waiting, until).timed_out() {
                return;
            }
        }
    }

    /// Whether every applied entry is in the metastore.
    pub fn is_flushed(&self) -> bool {
        let applying = self.applying.lock();
        applying.mark == applying.flushed
    }

    /// Ends the waits for memtable space and those in [`Replica::wait_change`].
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.notify_waiters();
    }

    fn notify_waiters(&self) {
        drop(self.waiting.lock());
        self.changed.notify_all();
    }

    /// Applies a committed entry. An error means that this replica has failed and applies nothing further.
    pub fn apply(&self, entry: &Entry) -> Result<()> {
        self.room.retry(|| self.wait_for_memtable_space())?;
        let mut applying = self.applying.lock();
        if let Some(error) = &applying.failed {
            return Err(error.clone());
        }
        let applied = self.apply_locked(&mut applying, entry);
        if let Err(error) = &applied {
            tracing::error!(
                "cannot apply entry {} of a zone: {error}; this node stops taking part in the zone",
                entry.position
            );
            applying.failed = Some(error.clone());
            drop(applying);
            self.pending.fail_all(&Error::Unavailable(format!("this replica of the zone has failed: {error}")));
            return applied;
        }
        applying.mark.applied = Some(entry.position);
        if self.is_check.swap(false, Ordering::AcqRel) {
            *self.to_check.lock() = Some(CheckedState::of(&self.state(), entry.position));
        }
        self.applied.store(entry.position.index + 1, Ordering::Release);
        self.listener.reached(entry.position.index + 1);
        drop(applying);
        self.unflushed.notify_one();
        self.notify_waiters();
        Ok(())
    }

    fn apply_locked(&self, applying: &mut Applying, entry: &Entry) -> Result<()> {
        match &entry.payload {
            Payload::Blank => Ok(()),
            Payload::Membership(membership) => {
                applying.mark.membership_at = Some(entry.position);
                applying.mark.membership = membership.clone();
                self.memberships.fetch_add(1, Ordering::AcqRel);
                self.commands.store(agreed_version(&self.state(), membership)?, Ordering::Release);
                Ok(())
            }
            Payload::Proposals(bytes) => {
                let batch = Batch::decode(bytes)?;
                self.apply_batch(applying, entry.position, &batch)?;
                if self.announced.swap(false, Ordering::AcqRel) {
                    let agreed = agreed_version(&self.state(), &applying.mark.membership)?;
                    self.commands.store(agreed, Ordering::Release);
                }
                Ok(())
            }
        }
    }

    fn apply_batch(&self, applying: &mut Applying, at: Position, batch: &Batch) -> Result<()> {
        let state = self.state();
        let mut session = match applying.sessions.remove(&batch.member) {
            Some(session) => session,
            None => match state.fetch(Table::Sys, &keys::sys(&Session::key(batch.member)))? {
                Some(bytes) => Session::decode(&bytes)?,
                None => Session::default(),
            },
        };
        let current = session.begin(batch);
        let ours = batch.member == self.me && batch.session == self.session;
        let (mut results, mut made, mut is_refused) = (Vec::new(), 0, false);
        let mut is_delegated = false;
        let mut condition = None;
        for (seq, command) in batch.commands.iter().filter(|_| current) {
            if session.dedup(*seq) == DedupResult::Skip {
                continue;
            }
            let result = Command::decode(command).and_then(|command| {
                made += u64::from(respects_delegations(&command) && !command.is_maintenance());
                if !ours && batch.member == self.me {
                    self.listener.inherited(&command);
                }
                if is_refused && respects_delegations(&command) {
                    return Err(Error::Paused);
                }
                if let Some(condition) = std::mem::replace(&mut condition, Condition::of(&command)) {
                    self.check_condition(&state, at, &condition)?;
                }
                let result = self.apply_command(
                    &state,
                    at,
                    &command,
                    (batch.member, ours),
                    &applying.mark.membership,
                    is_delegated,
                );
                // If a delegation's condition fails, the rest of the batch came from a member that no longer holds it.
                is_refused |= result.is_err() && is_delegation_guard(&command);
                is_delegated |= is_delegation_guard(&command);
                result
            });
            if let Err(error) = &result
                && !is_deterministic(error)
            {
                return Err(error.clone());
            }
            session.applied(*seq, result.as_ref().map(|_| ()));
            results.push((*seq, result));
        }
        if current {
            let note = (Table::Sys, keys::sys(&Session::key(batch.member)), Some(session.encode()?));
            let applied = Applied { outcome: Outcome::default(), writes: vec![note], inodes: Default::default() };
            state.view.write().apply(applied, lsn(at), &state.caches)?;
        }
        applying.sessions.insert(batch.member, session);
        *applying.made.entry(batch.member).or_default() += made;
        // Deliver results only after the whole batch is applied, because a caller may read straight away.
        if ours {
            results.into_iter().for_each(|(seq, result)| self.pending.answer(seq, result));
        }
        Ok(())
    }

    fn check_condition(&self, state: &State, at: Position, condition: &Condition) -> Result<()> {
        if self.is_witness || self.command_version() < SAVES_VERSION {
            return Ok(());
        }
        let refusal = condition.refusal(&Reader { view: &state.view.read_recursive(), caches: &state.caches })?;
        let Some(refusal) = refusal else { return Ok(()) };
        state.view.write().apply(refusal, lsn(at), &state.caches)?;
        Err(Error::Stale)
    }

    /// Records that this member has lost its delegation, under which `state` was the last.
    fn begin_revocation(&self, record: DelegationRecord, state: &State) {
        let may_merge = record.session == self.session && self.settings().mode == ZoneMode::Eventual;
        self.revocation.begin(record, may_merge.then(|| Arc::new(state.view.read_recursive().copy())));
    }

    fn apply_command(
        &self,
        state: &State,
        at: Position,
        command: &Command,
        (by, ours): (MemberId, bool),
        membership: &Membership,
        is_delegated: bool,
    ) -> Result<Outcome> {
        if self.is_witness && !witness::takes(command) {
            return Ok(Outcome::default());
        }
        if self.paused.load(Ordering::Acquire) && !command.passes_pause() {
            return Err(Error::Paused);
        }
        // Check the named inodes first: executing the command could fail on state that the delegation's holder has
        // since changed.
        let held = (self.command_version() >= delegation::DELEGATION_VERSION).then_some(&self.held);
        held.map_or(Ok(()), |held| held.admit(by, command, &[]))?;
        let mut applied = {
            let view = state.view.read_recursive();
            // Another member may have used up a quota since the holder of the delegation replied.
            let is_acknowledged = is_delegated && delegation::can_speculate(command);
            let apply = if is_acknowledged { machine::apply_acknowledged } else { machine::apply };
            let reader = Reader { view: &view, caches: &state.caches };
            let mut applied = apply(&reader, command)?;
            if let Some(writer) = self.settings().store_writer
                && !self.is_witness
            {
                rules::apply(&reader, writer, command, &mut applied)?;
            }
            applied
        };
        held.map_or(Ok(()), |held| held.admit(by, command, &applied.inodes))?;
        proposers::note(&mut applied, by, membership);
        let outcome = applied.outcome.clone();
        let inodes: SmallVec<[Ino; 4]> = applied.inodes.iter().map(|(ino, _)| *ino).collect();
        if !ours {
            self.listener.publishes(Some(command));
        }
        let info = {
            let mut view = state.view.write();
            view.apply(applied, lsn(at), &state.caches)?;
            view.info()
        };
        if matches!(command, Command::SetSys { .. } | Command::CompareSys { .. } | Command::Import { .. }) {
            self.records.fetch_add(1, Ordering::AcqRel);
        }
        match self.held.removed_by(command, self.me) {
            Some(_) if ours => self.revocation.end(),
            Some(record) => self.begin_revocation(record, state),
            None => self.revocation.applied(command, &inodes),
        }
        if self.held.is_revoked_by(command, by) {
            self.unseen_merges.revoked();
        }
        self.held.applied(command)?;
        if by != self.me {
            self.stale_reads.applied(command, &outcome, &inodes);
            self.unseen_merges.applied(command, &inodes, state);
        }
        if let Command::SetSys { key, .. } | Command::CompareSys { key, .. } = command
            && [MODE_KEY, IDS_KEY, SETTING.key].contains(&key.as_str())
        {
            *self.settings.write() = read_settings(state)?;
        }
        if matches!(command, Command::Pause { .. } | Command::MountFilled { .. }) {
            self.paused.store(pause_mark(state)?.is_some(), Ordering::Release);
        }
        if let Some(info) = info
            && state.info.get().is_none()
        {
            let _ = state.info.set(info);
        }
        if matches!(command, Command::SetSys { key, .. } if key.starts_with(VERSION_PREFIX)) {
            self.announced.store(true, Ordering::Release);
        }
        if !self.is_witness && matches!(command, Command::SetSys { key, .. } if key == CHECK_KEY) {
            self.is_check.store(true, Ordering::Release);
        }
        if matches!(command, Command::SetLock { .. } | Command::EndLocks { .. }) {
            self.locks.notify();
        }
        if let Command::DropBlob { blob } = command {
            self.dropped_blobs.note(*blob);
        }
        self.listener.applied(&Change { command, outcome: &outcome, inodes: &inodes, ours });
        Ok(outcome)
    }

    /// Reports acknowledged changes that the zone has not accepted, and keeps them for the user. It reads the zone.
    pub(crate) fn reject(&self, commands: &[Command], cause: &str) {
        if commands.is_empty() {
            return;
        }
        tracing::error!("{} acknowledged changes are not in their zone: {cause}", commands.len());
        if let Some(rejected) = self.rejected.get() {
            rejected.keep(commands, cause);
        }
    }

    /// The replica's change listener.
    pub fn listener(&self) -> &dyn Listener {
        &*self.listener
    }

    /// Whether the next entry can be applied without waiting for a flush.
    pub fn has_memtable_space(&self) -> bool {
        let state = self.state();
        let (active, frozen) = {
            let view = state.view.read_recursive();
            (view.active.bytes(), view.frozen.as_ref().map_or(0, |frozen| frozen.bytes()))
        };
        active < self.config.memtable_bytes || (frozen > 0 && active < 2 * self.config.memtable_bytes)
    }

    /// Applies backpressure: freezes a full memtable for flushing, and waits while too much is in memory.
    fn wait_for_memtable_space(&self) -> Result<()> {
        loop {
            if self.has_memtable_space() {
                return Ok(());
            }
            match self.flush_lock.try_lock() {
                Some(guard) => {
                    self.freeze(&guard)?;
                    return Ok(());
                }
                None if self.closed.load(Ordering::Acquire) => {
                    return Err(Error::Unavailable("the zone is closed".into()));
                }
                None => {
                    let mut waiting = self.waiting.lock();
                    self.changed.wait_for(&mut waiting, POLL_INTERVAL);
                }
            }
        }
    }

    /// Whether a frozen memtable awaits a flush.
    pub fn wants_flush(&self) -> bool {
        self.frozen.lock().is_some()
    }

    /// Flushes the frozen memtable, if there is one.
    pub fn flush(&self) -> Result<()> {
        let _guard = self.flush_lock.lock();
        self.flush_frozen()
    }

    /// Durably writes everything applied so far to the metastore.
    pub fn checkpoint(&self) -> Result<()> {
        let guard = self.flush_lock.lock();
        self.flush_frozen()?;
        self.freeze(&guard)?;
        self.flush_frozen()
    }

    /// Freezes the active memtable, after flushing any frozen one that is left.
    fn freeze(&self, _guard: &parking_lot::MutexGuard<'_, ()>) -> Result<()> {
        self.flush_frozen()?;
        let applying = self.applying.lock();
        // Never flush a partly applied entry: its first part would be applied again after a restart.
        if applying.failed.is_some() || applying.mark == applying.flushed {
            return Ok(());
        }
        let state = self.state();
        state.view.write().freeze();
        *self.frozen.lock() = Some(applying.mark.clone());
        Ok(())
    }

    fn flush_frozen(&self) -> Result<()> {
        let Some(mark) = self.frozen.lock().clone() else { return Ok(()) };
        let state = self.state();
        let Some(frozen) = state.view.read_recursive().frozen.clone() else { return Ok(()) };
        if let Some(changes) = &mut *self.changes.lock() {
            frozen.iter().for_each(|(table, key, _)| changes.note(table, key));
        }
        commit(&*state.metastore, &frozen, &mark)?;
        let base = Base::newest(state.metastore.clone())?;
        let first_new_ino = base.first_new_ino()?;
        let old = state.view.write().rebase(base, first_new_ino);
        *self.frozen.lock() = None;
        self.applying.lock().flushed = mark;
        drop((old, frozen));
        self.notify_waiters();
        Ok(())
    }

    /// Returns a Raft snapshot: a read transaction on the metastore, and its position. If `newest` is set, checkpoints
    /// first.
    pub fn snapshot(&self, newest: bool) -> Result<(AppliedState, Arc<dyn MetaSnapshot>)> {
        if newest {
            self.checkpoint()?;
        }
        let snapshot = self.state().metastore.snapshot()?;
        Ok((read_applied_state(&*snapshot)?, snapshot))
    }

    /// Checkpoints, and returns the keys that have changed since the last call with a read transaction on the metastore.
    /// The first call reports all keys, as does the first after a Raft snapshot.
    pub fn take_changes(&self) -> Result<(Changes, Arc<dyn MetaSnapshot>)> {
        self.checkpoint()?;
        let _guard = self.flush_lock.lock();
        let snapshot = self.state().metastore.snapshot()?;
        Ok((self.changes.lock().replace(Changes::default()).unwrap_or_else(Changes::all), snapshot))
    }

    /// Makes the next [`Replica::take_changes`] report all keys.
    pub(crate) fn forget_changes(&self) {
        *self.changes.lock() = None;
    }

    /// Prepares to receive a Raft snapshot into a new metastore.
    pub fn stage(&self) -> Result<Incoming> {
        let staged = self.metastores.stage()?;
        Ok(if self.is_witness { Incoming::at_witness(staged) } else { Incoming::new(staged) })
    }

    /// Replaces the state with the Raft snapshot in `staged`, whose position must be `expect`.
    pub fn install(&self, staged: &Arc<dyn Metastore>, expect: Option<Position>) -> Result<()> {
        let mark = read_applied_state(&*staged.snapshot()?)?;
        if mark.applied != expect {
            return Err(Error::Corrupt("a zone's Raft snapshot does not end at the position that it claims".into()));
        }
        let _guard = self.flush_lock.lock();
        self.install_locked(self.applying.lock(), staged, mark)
    }

    /// Replaces the state with another member's, without a change of position. No entry is applied meanwhile.
    /// `catch_up` must bring `staged` to the number of applied entries that it is given.
    pub(crate) fn replace(&self, staged: &Arc<dyn Metastore>, catch_up: impl FnOnce(u64) -> Result<()>) -> Result<()> {
        let _guard = self.flush_lock.lock();
        let applying = self.applying.lock();
        catch_up(self.applied())?;
        let mark = read_applied_state(&*staged.snapshot()?)?;
        if mark != applying.mark {
            return Err(Error::Corrupt("the other member's state does not continue with this node's log".into()));
        }
        self.install_locked(applying, staged, mark)
    }

    fn install_locked(
        &self,
        mut applying: parking_lot::MutexGuard<'_, Applying>,
        staged: &Arc<dyn Metastore>,
        mark: AppliedState,
    ) -> Result<()> {
        if nexus_kernel::query::history::head(&*staged.snapshot()?)?.is_some() {
            self.listener.receives_history();
        }
        let expect = mark.applied;
        let old = self.state();
        self.stale_reads.replaced(&old, &*staged.snapshot()?)?;
        self.metastores.promote(staged)?;
        let state = Arc::new(State::over(staged.clone(), self.memory.caches())?);
        self.listener.publishes(None);
        // Before the files, which must never be seen without their mapping of owners.
        *self.settings.write() = read_settings(&state)?;
        *self.state.write() = state.clone();
        *self.changes.lock() = None;
        *self.frozen.lock() = None;
        let (failed, made) = (applying.failed.take(), std::mem::take(&mut applying.made));
        *applying = Applying { flushed: mark.clone(), mark, sessions: HashMap::new(), made, failed };
        // Invalidate caches before readers can see the new position.
        self.listener.replaced();
        self.applied.store(expect.map_or(0, |at| at.index + 1), Ordering::Release);
        self.records.fetch_add(1, Ordering::AcqRel);
        self.memberships.fetch_add(1, Ordering::AcqRel);
        self.paused.store(pause_mark(&state)?.is_some(), Ordering::Release);
        let held = self.held.by(self.me).filter(|held| held.session == self.session);
        self.held.reload(&state)?;
        if let Some(record) = held
            && !self.held.is_held_by(self.me)
        {
            self.begin_revocation(record, &old);
        }
        self.revocation.replaced();
        self.unseen_merges.replaced(&state);
        self.commands.store(agreed_version(&state, &applying.mark.membership)?, Ordering::Release);
        self.complete_from_snapshot(&state)?;
        self.listener.reached(self.applied());
        self.locks.notify();
        drop(applying);
        self.notify_waiters();
        Ok(())
    }

    /// Completes this node's proposals that an installed Raft snapshot includes. Only their errnos are known.
    fn complete_from_snapshot(&self, state: &State) -> Result<()> {
        let Some(bytes) = state.fetch(Table::Sys, &keys::sys(&Session::key(self.me)))? else { return Ok(()) };
        let session = Session::decode(&bytes)?;
        for seq in self.pending.numbers() {
            match session.answer(self.session, seq) {
                Some(0) => self.pending.answer(seq, Ok(Outcome::default())),
                Some(errno) if i32::from(errno) == Error::Paused.errno() as i32 => {
                    self.pending.answer(seq, Err(Error::Paused));
                }
                Some(errno) => {
                    let error =
                        Error::Io(format!("the change was refused with errno {errno} while this node was behind"));
                    self.pending.answer(seq, Err(error));
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// Writes a memtable and the position that it reaches to the metastore, in one durable commit.
fn commit(metastore: &dyn Metastore, changes: &MemTable, mark: &AppliedState) -> Result<()> {
    let mut batch = WriteBatch::default();
    batch.writes.reserve_exact(changes.len() + 1);
    batch.writes.extend(changes.iter().map(|(table, key, change)| (table, Key::from_slice(key), change.clone())));
    batch.writes.push((Table::Sys, keys::sys(APPLIED_KEY), Some(model::encode(mark)?)));
    metastore.commit(&batch, Durability::Durable)
}

fn read_settings(state: &State) -> Result<ZoneSettings> {
    let mut settings = ZoneSettings::default();
    state.read(&mut |state| ZoneSettings::read(state).map(|read| settings = read))?;
    Ok(settings)
}

fn pause_mark(state: &State) -> Result<Option<bytes::Bytes>> {
    state.fetch(Table::Sys, &keys::sys(machine::PAUSED_KEY))
}

/// Reads the position that a replica's metastore has reached.
pub fn read_applied_state(state: &dyn MetaRead) -> Result<AppliedState> {
    match state.get(Table::Sys, &keys::sys(APPLIED_KEY))? {
        Some(bytes) => model::decode("applied", &bytes),
        None => Ok(AppliedState::default()),
    }
}

/// Maps a log position to the increasing LSN that the memtable expects.
fn lsn(at: Position) -> Lsn {
    Lsn(at.index + 1)
}
