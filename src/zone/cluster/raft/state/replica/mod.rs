//! [`Replica`]: a replicated zone's state machine on this node.
//!
//! This file opens it and answers questions about it. `apply` applies committed entries to a memtable, `flush` writes that to
//! the metastore, and `install` replaces both. `room` keeps disk space for the flushes.
//!
//! Those files decide the order of the steps. The data belongs to these parts:
//!
//! | Part | Owns |
//! |---|---|
//! | `current_state` | The state that readers see, and its replacement |
//! | `applying` | The applied and flushed positions and the members' sessions, under the apply lock |
//! | `flush_state` | The flush lock, the frozen memtable's position and the flushed keys |
//! | `progress` | The number of applied entries, and the waits for it |
//! | `cached_records` | The settings, the pause flag and the command version |
//! | `counters` | The counts of changes to records and membership |

mod applied_state;
mod apply;
mod applying;
mod cached_records;
mod counters;
mod current_state;
mod flush;
mod flush_state;
mod install;
mod progress;
mod room;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_kernel::ports::lock_sessions::LockSignal;
use nexus_kernel::{Command, Metastore, Result};
use parking_lot::Mutex;

use self::applying::Applying;
use self::cached_records::{CachedRecords, pause_mark};
use self::counters::ChangeCounters;
use self::current_state::CurrentState;
use self::flush_state::FlushState;
use self::progress::Progress;
use super::budget::SharedMemory;
use super::check::StateChecks;
use super::dropped_blobs::DroppedBlobs;
use super::listener::{Listener, RejectedChanges};
use super::settings::{ZoneMode, ZoneSettings};
use crate::cluster::raft::delegation::{DelegationRecord, DelegationTable, RevocationWatch, SpeculativeState};
use crate::cluster::raft::inline::InlineSink;
use crate::cluster::raft::log::disk_full::DiskFullGate;
use crate::cluster::raft::log::entry::MemberId;
use crate::cluster::raft::offline::Disconnection;
use crate::cluster::raft::proposal::pending::Pending;
use crate::cluster::raft::saves::{Lateness, Marks, StaleReads};
use crate::cluster::raft::state::versions::Announcements;
use crate::replica::State;

pub use applied_state::AppliedState;
pub(crate) use applied_state::read_applied_state;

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
    current: CurrentState,
    /// The apply lock. It is taken after the flush lock.
    applying: Mutex<Applying>,
    flushes: FlushState,
    progress: Progress,
    /// What this member has acknowledged under a delegation, and will need room for.
    pub(crate) speculative: Arc<SpeculativeState>,
    records: CachedRecords,
    counters: ChangeCounters,
    /// The states that all members hash and compare.
    pub(crate) checks: StateChecks,
    /// The dropped blobs of which this node may still have copies.
    pub(crate) dropped_blobs: DroppedBlobs,
}

impl Replica {
    /// Opens the replica stored in `metastore`, which may be empty.
    pub(crate) fn open(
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
        let current = CurrentState::open(metastore, metastores, memory)?;
        let state = current.get();
        let progress = Progress::new(mark.next_index());
        let records = CachedRecords::read(&state, &mark.membership)?;
        let held = DelegationTable::default();
        held.reload(&state)?;
        Ok(Replica {
            me,
            is_witness: false,
            session,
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
            current,
            applying: Mutex::new(Applying::new(mark)),
            flushes: FlushState::new(config.memtable_bytes),
            progress,
            speculative: Arc::default(),
            records,
            counters: ChangeCounters::default(),
            checks: StateChecks::default(),
            dropped_blobs: DroppedBlobs::default(),
        })
    }

    /// Turns this into the replica of a witness.
    pub(crate) fn of_witness(self) -> Replica {
        Replica { is_witness: true, ..self }
    }

    /// Whether this is a witness, which keeps only the membership records.
    pub(crate) fn is_witness(&self) -> bool {
        self.is_witness
    }

    /// The pause marker, if the zone is paused.
    pub(crate) fn paused(&self) -> Result<Option<bytes::Bytes>> {
        if self.records.is_paused() { pause_mark(&self.state()) } else { Ok(None) }
    }

    /// A counter that increases after each change to `sys` records, such as members and settings.
    pub(crate) fn record_changes(&self) -> u64 {
        self.counters.records()
    }

    /// The newest command version that all members support.
    pub(crate) fn command_version(&self) -> u8 {
        self.announcements().lowest()
    }

    /// The command versions that the members have announced.
    pub fn announcements(&self) -> Arc<Announcements> {
        self.records.announcements()
    }

    /// A number that grows whenever the membership may have changed, even if it has changed back since.
    pub(crate) fn membership_changes(&self) -> u64 {
        self.counters.memberships()
    }

    /// The zone's settings, as of the last applied entry.
    pub(crate) fn settings(&self) -> ZoneSettings {
        self.records.settings()
    }

    /// The current state.
    pub(crate) fn state(&self) -> Arc<State> {
        self.current.get()
    }

    /// The memory that this replica shares with others.
    pub(super) fn memory(&self) -> &Arc<SharedMemory> {
        self.current.memory()
    }

    /// This node's member id in the zone.
    pub(crate) fn me(&self) -> MemberId {
        self.me
    }

    /// This process's session number.
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The last applied position, and the membership at that point.
    pub(crate) fn applied_state(&self) -> AppliedState {
        self.applying.lock().mark().clone()
    }

    /// Runs `work` between two entries, so that the state and the pending proposals agree.
    pub(crate) fn between_entries<T>(&self, work: impl FnOnce() -> T) -> T {
        let _applying = self.applying.lock();
        work()
    }

    /// The number of changes by each member since the replica was opened.
    pub(crate) fn change_counts(&self) -> BTreeMap<MemberId, u64> {
        self.applying.lock().change_counts().clone()
    }

    /// One past the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.progress.applied()
    }

    /// Waits up to `at_most` for the entry at `index` to be applied. Returns whether it was.
    pub fn wait_applied(&self, index: u64, at_most: Duration) -> bool {
        self.progress.wait_applied(index, at_most)
    }

    /// Waits up to `at_most` for [`Replica::applied`] to exceed `seen`, or for the replica to close.
    pub(crate) fn wait_change(&self, seen: u64, at_most: Duration) {
        self.progress.wait_change(seen, at_most);
    }

    /// Ends the waits for memtable space and those in [`Replica::wait_change`].
    pub(crate) fn close(&self) {
        self.progress.close();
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
    pub(crate) fn listener(&self) -> &dyn Listener {
        &*self.listener
    }
}
