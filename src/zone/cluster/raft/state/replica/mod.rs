//! [`Replica`]: a replicated zone's state machine on this node.
//!
//! This file opens it and answers questions about it. `apply` applies committed entries to a memtable, `flush` writes that to
//! the metastore, and `install` replaces both. `room` keeps disk space for the flushes.

mod applied_state;
mod apply;
mod flush;
mod install;
mod room;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_kernel::model::keys;
use nexus_kernel::ports::lock_sessions::LockSignal;
use nexus_kernel::{Command, Error, Metastore, Result, Table, machine};
use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::Notify;

use super::budget::SharedMemory;
use super::check::CheckedState;
use super::dropped_blobs::DroppedBlobs;
use super::listener::{Listener, RejectedChanges};
use super::settings::{ZoneMode, ZoneSettings};
use super::versions::agreed_version;
use crate::backup::Changes;
use crate::cluster::raft::delegation::{DelegationRecord, DelegationTable, RevocationWatch, SpeculativeState};
use crate::cluster::raft::inline::InlineSink;
use crate::cluster::raft::log::disk_full::DiskFullGate;
use crate::cluster::raft::log::entry::MemberId;
use crate::cluster::raft::offline::Disconnection;
use crate::cluster::raft::proposal::batch::Session;
use crate::cluster::raft::proposal::pending::Pending;
use crate::cluster::raft::saves::{Lateness, Marks, StaleReads};
use crate::replica::State;

pub use applied_state::{AppliedState, read_applied_state};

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
    /// In an eventual zone: which entries arrive late, and the names that they have changed.
    pub(crate) lateness: Lateness,
    pub(crate) marks: Marks,
    /// Keeps what [`Replica::reject`] is given.
    pub(crate) rejected: OnceLock<Arc<dyn RejectedChanges>>,
    /// Takes the content of entries. A replica that is only inspected has none.
    pub(crate) inline: OnceLock<Arc<dyn InlineSink>>,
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
    /// Whether the last flush has failed for lack of disk space.
    is_flush_stuck: AtomicBool,
    /// What this member has acknowledged under a delegation, and will need room for.
    pub(crate) speculative: Arc<SpeculativeState>,
    /// Whether the state has a pause marker at [`machine::PAUSED_KEY`].
    paused: AtomicBool,
    /// Counts the commands that changed `sys` records, such as members and settings.
    records: AtomicU64,
    /// Counts the membership entries and snapshots that were applied.
    memberships: AtomicU64,
    /// Counts the times that the whole state was replaced.
    installs: AtomicU64,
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
            lateness: Lateness::default(),
            marks: Marks::default(),
            rejected: OnceLock::new(),
            inline: OnceLock::new(),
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
            is_flush_stuck: AtomicBool::new(false),
            speculative: Arc::default(),
            paused,
            records: AtomicU64::new(0),
            memberships: AtomicU64::new(0),
            installs: AtomicU64::new(0),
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

    /// Ends the waits for memtable space and those in [`Replica::wait_change`].
    pub fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.notify_waiters();
    }

    fn notify_waiters(&self) {
        drop(self.waiting.lock());
        self.changed.notify_all();
    }

    /// Records that this member has lost its delegation, under which `state` was the last.
    fn begin_revocation(&self, record: DelegationRecord, state: &State) {
        let may_merge = record.session == self.session && self.settings().mode == ZoneMode::Eventual;
        self.revocation.begin(record, may_merge.then(|| Arc::new(state.view.read_recursive().copy())));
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
}

fn read_settings(state: &State) -> Result<ZoneSettings> {
    let mut settings = ZoneSettings::default();
    state.read(&mut |state| ZoneSettings::read(state).map(|read| settings = read))?;
    Ok(settings)
}

fn pause_mark(state: &State) -> Result<Option<bytes::Bytes>> {
    state.fetch(Table::Sys, &keys::sys(machine::PAUSED_KEY))
}
