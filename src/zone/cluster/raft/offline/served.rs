//! [`ServedZone`]: a replicated zone as programs see it, online or offline.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use nexus_kernel::command::JournalOp;
use nexus_kernel::model::history_keys::NAME;
use nexus_kernel::model::{Dentry, Extent, Inode, Usage, ZoneInfo};
use nexus_kernel::ports::lock_sessions::LockSessions;
use nexus_kernel::ports::metastore::{Located, Visitor};
use nexus_kernel::ports::owners::Owners;
use nexus_kernel::ports::saves::{SaveStep, Saves};
use nexus_kernel::ports::write_behind::WriteBehind;
use nexus_kernel::ports::zone::ZoneStats;
use nexus_kernel::{BlobId, Command, Error, Ino, MetaRead, Name, Outcome, ReadSet, Result, Table, Timestamp, Zone};

use super::{changes_files, offline_error};
use crate::cluster::raft::read::barrier::Passage;
use crate::cluster::raft::saves::{Condition, SaveGuard};
use crate::cluster::raft::write_behind::Sink;
use crate::cluster::raft::{RaftZone, ZoneMode};

/// Passes calls to a [`RaftZone`], or to its local branch while it has one.
pub(crate) struct ServedZone(Arc<RaftZone>);

impl ServedZone {
    /// Wraps a zone.
    pub(crate) fn new(zone: Arc<RaftZone>) -> ServedZone {
        ServedZone(zone)
    }

    /// Runs a call that needs other members, and returns `offline` instead if the member is or goes offline.
    pub(crate) fn while_online<T>(&self, offline: T, call: impl FnOnce() -> Result<T>) -> Result<T> {
        if self.is_offline() {
            return Ok(offline);
        }
        match self.0.route.counted(call) {
            // Going offline fails every wait for other members.
            Err(_) if self.is_offline() => Ok(offline),
            result => result,
        }
    }

    fn guard(&self) -> SaveGuard<'_> {
        SaveGuard { served: self, zone: &self.0 }
    }

    /// Proposes a command, which fails with [`Error::Stale`] if another member has broken `condition` by then.
    pub(crate) fn propose_if(&self, command: &Command, condition: Option<&Condition>) -> Result<Outcome> {
        let route = &self.0.route;
        let is_local = changes_files(command);
        let without_zone = || match command {
            // A branch has no journal, which must not fail the write that this entry announces.
            Command::Journal(op) if matches!(**op, JournalOp::Written { .. }) => Ok(Outcome::default()),
            _ => Err(offline_error()),
        };
        if self.is_offline() && !is_local {
            return without_zone();
        }
        if is_local || matches!(command, Command::SetLock { .. }) {
            self.0.gate.check()?;
        }
        let change = || {
            route.change(|branch| match branch {
                None => route.delegate.propose_if(command, condition),
                // No other member changes the branch, so it needs no condition.
                Some(branch) if is_local => branch.propose(command.unfenced()),
                // The member has gone offline since the check above.
                Some(_) => without_zone(),
            })
        };
        let propose = || self.0.propose_after_writes(command, change);
        // The branch reserves its own room.
        if self.is_offline() { propose() } else { self.0.propose_with_room(command, &propose) }
    }

    /// Makes the changes below the write-behind buffer durable, wherever they have ended up.
    fn sync_proposed(&self) -> Result<()> {
        self.while_online((), || self.0.flush())?;
        // The branch comes second, because going offline during the flush moves the changes there.
        self.0.route.change(|branch| branch.map_or(Ok(()), |branch| branch.sync()))
    }
}

impl Saves for ServedZone {
    fn run(&self, ino: Ino, step: SaveStep<'_>, call: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        self.guard().run(ino, step, call)
    }
}

impl Zone for ServedZone {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        self.guard().propose(command)
    }

    fn keep_until_decided(&self, pin: Box<dyn Send>) {
        self.0.keep_until_decided(pin);
    }

    fn saves(&self) -> Option<&dyn Saves> {
        Some(self)
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        match self.0.route.branch()? {
            None => self.0.read(read),
            Some(branch) => {
                branch.read(&mut |files| self.0.read_committed(&mut |shared| read(&OfflineState { files, shared })))
            }
        }
    }

    fn read_buffered(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.0.behind.read(|read| self.read(read), read)
    }

    fn read_committed(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.0.read_committed(read)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.0.behind.inode(ino, || self.0.route.inode(ino))
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        self.0.route.branch()?.map_or_else(|| self.0.lookup(parent, name), |branch| branch.lookup(parent, name))
    }

    fn sync(&self) -> Result<()> {
        self.0.behind.flush_all().and_then(|()| self.sync_proposed())
    }

    fn sync_file(&self, ino: Ino) -> Result<()> {
        self.0.behind.settle(ino).and_then(|()| self.sync_proposed())
    }

    fn gc_barrier(&self) -> Result<()> {
        self.0.gc_barrier()
    }

    fn try_read_barrier(&self, read_set: ReadSet<'_>) -> Result<bool> {
        let stale_reads = &self.0.replica().stale_reads;
        // Read before the barrier, which does not cover the reads that skip theirs while it runs.
        let skipped = stale_reads.skipped_barriers();
        let passage = self.while_online(Passage::NotNeeded, || self.0.try_barrier(read_set))?;
        if let (Passage::Passed, Some(skipped)) = (passage, skipped) {
            stale_reads.caught_up(skipped, Instant::now());
        }
        if passage == Passage::Skipped && self.may_go_offline() {
            // An eventual zone refuses no save. It treats what arrives from now on as late text instead.
            self.0.replica().lateness.doubt();
            self.0.unfinished.wake.notify_one();
        } else if passage == Passage::Skipped {
            match read_set {
                ReadSet::Inode(ino) if self.inode(ino)?.is_some_and(|inode| !inode.is_dir()) => {
                    stale_reads.skipped(ino, None)
                }
                ReadSet::Name(dir, name) => stale_reads.skipped(dir, Some(name)),
                ReadSet::Inode(_) | ReadSet::Anything => {}
            }
            self.0.unfinished.wake.notify_one();
        }
        Ok(passage != Passage::NotNeeded)
    }

    fn read_barrier(&self, read_set: ReadSet<'_>) -> Result<()> {
        self.while_online((), || self.0.read_barrier(read_set))
    }

    fn is_renaming(&self, name: Option<(Ino, &[u8])>) -> bool {
        !self.is_offline() && self.0.is_renaming(name)
    }

    /// A merge must know the files that are open for writing, so new opens wait for it.
    fn is_paused(&self) -> Result<bool> {
        if self.is_offline() { Ok(self.0.route.is_merging()) } else { self.0.is_paused() }
    }

    fn await_resumption(&self, ino: Ino) -> Result<()> {
        if self.0.route.change(|branch| branch.is_some()) { Ok(()) } else { self.0.await_resumption(ino) }
    }

    fn confirm_quorum(&self) -> Result<()> {
        self.0.confirm_quorum()
    }

    fn is_leader(&self) -> bool {
        self.0.is_leader()
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn may_go_offline(&self) -> bool {
        self.is_offline() || self.0.replica().settings().mode == ZoneMode::Eventual
    }

    fn is_offline(&self) -> bool {
        self.0.route.is_offline()
    }

    fn shared(&self) -> Option<Arc<dyn Zone>> {
        Some(self.0.clone())
    }

    fn is_granted(&self, blob: BlobId, offset: u64, len: u64) -> bool {
        self.0.is_granted(blob, offset, len)
    }

    fn locks(&self) -> Option<&dyn LockSessions> {
        self.0.locks()
    }

    fn owners(&self) -> Result<Option<Owners>> {
        self.0.owners()
    }

    fn write_behind(&self) -> Option<&dyn WriteBehind> {
        self.0.write_behind()
    }

    fn checkpoint(&self) -> Result<()> {
        self.0.checkpoint()
    }

    fn allocate_ino(&self) -> Result<Ino> {
        self.0.gate.check()?;
        let allocate =
            || self.0.route.change(|branch| branch.map_or_else(|| self.0.allocate_ino(), |b| b.allocate_ino()));
        match allocate() {
            // The member has gone offline during the call, so the second attempt gets a number from the branch.
            Err(Error::NoQuorum(_)) if self.is_offline() => allocate(),
            allocated => allocated,
        }
    }

    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn info(&self) -> ZoneInfo {
        self.0.info()
    }

    fn usage(&self) -> Result<Usage> {
        self.0.usage()
    }

    fn stats(&self) -> Result<ZoneStats> {
        self.0.stats()
    }
}

/// The files of the local branch, with the zone's own records of everything else, such as snapshots.
struct OfflineState<'a> {
    files: &'a dyn MetaRead,
    shared: &'a dyn MetaRead,
}

impl OfflineState<'_> {
    fn source(&self, table: Table, key: &[u8]) -> &dyn MetaRead {
        match table {
            // The index of names is in the `sys` table, but belongs to the files.
            Table::Sys if key.first() != Some(&NAME) => self.shared,
            Table::Blob | Table::BlobRef => self.shared,
            _ => self.files,
        }
    }
}

impl MetaRead for OfflineState<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.source(table, key).get(table, key)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.source(table, start).scan(table, start, end, visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.source(table, start).scan_back(table, start, end, visit)
    }

    fn locate(&self, extent: Extent) -> Result<Located> {
        self.files.locate(extent)
    }
}
