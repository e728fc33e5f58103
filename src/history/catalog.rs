//! [`Catalog`]: finds a volume's snapshots and branches, and keeps the branches open.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

use nexus_errors::error;
use nexus_kernel::command::HistoryOp;
use nexus_kernel::fs::{SnapshotZone, finish_interrupted_patches};
use nexus_kernel::model::{Branch, BranchParent, BranchRole, FileKind, InodeFlags, NameIndex, Snapshot};
use nexus_kernel::ports::subtree_locks::Access;
use nexus_kernel::query::history::{self, read};
use nexus_kernel::router::View;
use nexus_kernel::util::text::printable;
use nexus_kernel::{
    BranchId, Command, Error as KernelError, FileId, Ino, Name, Outcome, ReadSet, Result as KernelResult, SnapshotId,
    Zone, ZoneIndex, machine,
};
use nexus_zone::{BranchCache, BranchZone};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::claims::{Area, Claim, Claims};
use super::types::NoFrontEnd;
use super::{FrontEnd, Place, Selector};
use crate::clients::BranchClients;
use crate::clients::fence::Fence;
use crate::engine_parts::EngineParts;
use crate::error::{Error, Result};

/// The number of directory entries that one command adds to the name index. Other changes wait for it.
const INDEX_STEP_ENTRIES: u32 = 1024;

/// A zone or a branch: something that changes and can have snapshots.
#[derive(Clone)]
pub struct Timeline {
    /// What a branch of it calls it.
    pub id: BranchParent,
    /// The zone at the end of its chain of parents.
    pub origin: BranchParent,
    pub index: ZoneIndex,
    pub zone: Arc<dyn Zone>,
    /// Its root directory.
    pub top: Ino,
    /// If it is a branch: its record as of when it was opened, and the same object as `zone`.
    pub branch: Option<(Arc<Branch>, Arc<BranchZone>)>,
}

impl Timeline {
    /// Waits for other members' changes, unless the zone has no quorum.
    pub fn catch_up(&self) {
        // Any inode would do: no command on snapshots is disjoint from it, and this recalls few delegations.
        let _ = self.zone.try_read_barrier(ReadSet::Inode(Ino(0)));
    }

    /// Opens one of its snapshots, without giving it an index.
    pub(crate) fn open_snapshot(&self, snapshot: &Snapshot) -> KernelResult<SnapshotZone> {
        SnapshotZone::open(self.zone.clone(), snapshot.point)
    }

    /// Returns the directory `home`, or if that has been removed, the one that is at `path` now.
    pub(crate) fn find_home(&self, home: Ino, path: &[u8]) -> KernelResult<Option<Ino>> {
        if self.zone.inode(home)?.is_some_and(|inode| inode.nlink > 0) {
            return Ok(Some(home));
        }
        let mut dir = self.top;
        for name in components(path) {
            match self.zone.lookup(dir, Name::new(name)?)? {
                Some((_, entry)) if entry.kind == FileKind::Directory => dir = entry.ino,
                _ => return Ok(None),
            }
        }
        Ok(Some(dir))
    }

    /// Returns whether the directory of a snapshot has become a zone since, or part of one.
    pub(crate) fn is_shared_since(&self, snapshot: &Snapshot) -> KernelResult<bool> {
        if let Some(home) = self.zone.inode(snapshot.home)?.filter(|inode| inode.nlink > 0) {
            return Ok(home.flags.has(InodeFlags::MOUNT));
        }
        let mut dir = self.top;
        for name in components(&snapshot.path) {
            match self.zone.lookup(dir, Name::new(name)?)? {
                Some((_, entry)) if entry.kind == FileKind::Directory => dir = entry.ino,
                other => return Ok(other.is_some_and(|(_, entry)| entry.kind == FileKind::Mount)),
            }
        }
        Ok(false)
    }
}

/// Splits a stored path.
pub(super) fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

/// The state that the snapshot manager, its thread and the garbage collector share.
pub struct Catalog {
    /// The branches that have been opened.
    open: Mutex<HashMap<BranchId, Timeline>>,
    /// The number of [`OpenBranch`](super::OpenBranch)es of each branch.
    pub users: Mutex<HashMap<BranchId, usize>>,
    /// The clients of the working branches that have been opened.
    pub(super) clients: Mutex<HashMap<BranchId, Arc<BranchClients>>>,
    /// Held while an expired branch is removed, renamed or given more time. It is taken before the other locks.
    pub(super) expiring: Mutex<()>,
    /// The branches with a client that did not send its changes when it was last asked to.
    pub(super) behind_clients: Mutex<HashSet<BranchId>>,
    pub cache: Arc<BranchCache>,
    pub(super) measurements: crate::measurements::Measurements,
    /// Held by each short change that consists of several commands, so that it is not mistaken for an interrupted one.
    pub changing: Mutex<()>,
    /// What the long changes hold instead.
    pub claims: Claims,
    /// The volume's memory limit, which bounds the size of a plan.
    pub memory_bytes: u64,
    /// The branches whose merge has released its claim to wait for its hooks. It changes only under `changing`.
    pub in_review: Mutex<HashSet<BranchParent>>,
    pub(super) front_end: Arc<RwLock<Arc<dyn FrontEnd>>>,
    pub engine: EngineParts,
}

impl Catalog {
    /// Creates a catalog whose branches share a cache of `cache_bytes`.
    pub fn new(engine: EngineParts, cache_bytes: u64, memory_bytes: u64) -> Catalog {
        let cache = Arc::new(BranchCache::new(cache_bytes));
        Catalog {
            open: Mutex::default(),
            users: Mutex::default(),
            clients: Mutex::default(),
            expiring: Mutex::default(),
            behind_clients: Mutex::default(),
            cache,
            measurements: Default::default(),
            changing: Mutex::default(),
            claims: Claims::default(),
            memory_bytes,
            in_review: Mutex::default(),
            front_end: Arc::new(RwLock::new(Arc::new(NoFrontEnd))),
            engine,
        }
    }

    /// The program that serves the volume.
    pub(super) fn front_end(&self) -> Arc<dyn FrontEnd> {
        self.front_end.read().clone()
    }

    /// See [`FrontEnd::write_back`].
    pub(super) fn write_back(&self, timeline: &Timeline) -> KernelResult<()> {
        // A client that does not answer stops only a merge.
        self.collect_changes(timeline);
        self.front_end().write_back(timeline.index)
    }

    /// Excludes other changes to snapshots and branches. Fails if the volume is read-only.
    pub fn begin_change(&self) -> Result<MutexGuard<'_, ()>> {
        self.engine.check_writable().map(|()| self.changing.lock())
    }

    /// Like [`Catalog::begin_change`], for a change that takes a snapshot of `dir`. That has to wait for a large patch
    /// there, and does so before it takes the lock.
    pub(super) fn begin_snapshot(&self, dir: FileId) -> Result<MutexGuard<'_, ()>> {
        if let Ok(zone) = self.engine.fs.router().zone(dir.zone())
            && let Some(locks) = zone.subtree_locks()
        {
            locks.wait_for(&*zone, Access::Tree(dir.ino())).map_err(|error| self.error("take the snapshot", error))?;
        }
        self.begin_change()
    }

    /// Waits for the long operations on `areas`, and keeps out further ones.
    pub fn claim(&self, areas: Vec<Area>) -> Result<Claim<'_>> {
        self.claims.claim(areas).map_err(|error| self.error("wait for another merge, restore or undo", error))
    }

    /// Claims the directory of a snapshot, in order to change it. Fails if the volume is read-only.
    pub(super) fn claim_directory_of(&self, snapshot: &Selector) -> Result<Claim<'_>> {
        self.engine.check_writable()?;
        let (timeline, snapshot) = self.find_snapshot(snapshot)?;
        self.claim(vec![self.area_of(&timeline, &snapshot)?])
    }

    /// Returns the live directory of a snapshot as an area.
    pub(super) fn area_of(&self, timeline: &Timeline, snapshot: &Snapshot) -> Result<Area> {
        let place = self.place(timeline, snapshot.home, &snapshot.path);
        Ok(Area::Directory(timeline.id, place.map_err(|error| self.error("find the directory", error))?.path))
    }

    /// Notes that a merge of a branch starts or ends its wait for hooks.
    pub(super) fn set_in_review(&self, branch: BranchParent, is_in_review: bool) {
        let _exclusive = self.changing.lock();
        let mut in_review = self.in_review.lock();
        if is_in_review {
            in_review.insert(branch);
        } else {
            in_review.remove(&branch);
        }
    }

    /// Fails while a merge of a branch waits for its hooks.
    pub(super) fn check_not_in_review(&self, branch: BranchParent, name: &str) -> Result<()> {
        match self.in_review.lock().contains(&branch) {
            true => Err(Error::refused(
                subject("branch", name),
                error!(Busy, "it is in use by a merge that waits for its hooks"),
            )),
            false => Ok(()),
        }
    }

    /// Wraps a kernel error.
    pub fn error(&self, action: &str, error: KernelError) -> Error {
        Error::kernel(self.engine.dir.path(), action, error)
    }

    /// The id of the volume's own zone, which stores the branches.
    pub(super) fn host_id(&self) -> [u8; 16] {
        self.engine.root.info().id
    }

    /// The volume's own zone.
    pub(super) fn host(&self) -> Timeline {
        zone_timeline(ZoneIndex(0), self.engine.root.clone())
    }

    /// Proposes a command to a zone or branch. A zone without a quorum fails it early, because other work waits.
    pub(super) fn propose(&self, timeline: &Timeline, op: HistoryOp) -> KernelResult<Outcome> {
        timeline.zone.confirm_quorum()?;
        // The branch of a replicated zone is the first history of the zone that stores it.
        if matches!(op, HistoryOp::PutBranch(_)) {
            self.engine.dir.allow_history()?;
        }
        let starts_history = matches!(
            op,
            HistoryOp::CreateSnapshot(_)
                | HistoryOp::SetHold { held: true, .. }
                | HistoryOp::SetSchedule { schedule: Some(_), .. }
                | HistoryOp::SetScheduleWithRetention { .. }
        );
        let command = op.into();
        if starts_history {
            self.admit(timeline, Some(&command))?;
        }
        timeline.zone.propose(&command)
    }

    /// Prepares for a command that adds history: fails on a full disk, and raises the volume's format. A `command` that
    /// would be the first, and that the state would refuse, fails here, so that it leaves the format alone.
    pub(super) fn admit(&self, timeline: &Timeline, command: Option<&Command>) -> KernelResult<()> {
        self.engine.content.check_space(1)?;
        read(&*timeline.zone, |state| match (command, history::head(state)?) {
            (Some(command), None) if !timeline.zone.is_replicated() => machine::apply(state, command).map(drop),
            _ => Ok(()),
        })?;
        // Other members may refuse the first command too. The zone's listener raises the format when it is applied.
        if timeline.zone.is_replicated() { Ok(()) } else { self.engine.dir.allow_history() }
    }

    /// The records of all branches, whatever their role.
    pub fn records(&self) -> Result<Vec<Branch>> {
        read(&*self.engine.root, history::all_branches).map_err(|error| self.error("list the branches", error))
    }

    /// The open zones, and the working branches whose zones are open.
    pub fn timelines(&self) -> Result<Vec<Timeline>> {
        let mut found = self.zones();
        for record in self.records()?.iter().filter(|record| record.role == BranchRole::Working) {
            found.extend(
                self.timeline(BranchParent::Branch(record.id)).map_err(|error| self.error("open a branch", error))?,
            );
        }
        Ok(found)
    }

    pub(super) fn zones(&self) -> Vec<Timeline> {
        self.engine.fs.router().zones().into_iter().map(|(index, zone)| zone_timeline(index, zone)).collect()
    }

    /// Returns a zone or branch, or `None` if it has been removed, its zone is not open, or that lacks its base.
    pub(crate) fn timeline(&self, id: BranchParent) -> KernelResult<Option<Timeline>> {
        let BranchParent::Branch(branch) = id else { return Ok(self.zones().into_iter().find(|zone| zone.id == id)) };
        let current = || {
            let record = read(&*self.engine.root, |state| history::branch(state, branch));
            record.map(|record| record.filter(|record| record.role != BranchRole::Removed))
        };
        let Some(record) = current()? else { return Ok(None) };
        let has_base = |parent: &Timeline| read(&*parent.zone, |state| history::snapshot(state, record.base.id));
        let parent = match self.timeline(record.parent)? {
            Some(parent) if !parent.zone.is_replicated() || has_base(&parent)?.is_some() => parent,
            _ => {
                self.close(branch);
                return Ok(None);
            }
        };
        let mut open = self.open.lock();
        match open.get(&branch) {
            Some(found @ Timeline { branch: Some((_, zone)), .. }) if Arc::ptr_eq(zone.base().live(), &parent.zone) => {
                return Ok(Some(found.clone()));
            }
            // Its zone has been opened again.
            _ => open.remove(&branch).into_iter().for_each(|old| self.detach(&old)),
        }
        // A removal closes the branch under the same lock, after it has changed the record.
        if current()?.is_none() {
            return Ok(None);
        }
        let host = self.engine.root.clone();
        let origin = parent.origin;
        let zone = Arc::new(BranchZone::open(&record, host, (parent.zone, origin), self.cache.clone())?);
        finish_interrupted_patches(&*zone)?;
        let index = self.engine.fs.attach_branch(branch, zone.clone())?;
        if record.role == BranchRole::Working {
            zone.set_guard(Box::new(self.fence(branch, index)));
        }
        let timeline = Timeline {
            id,
            origin,
            index,
            zone: zone.clone(),
            top: record.base.top,
            branch: Some((Arc::new(record), zone)),
        };
        Ok(Some(open.entry(branch).or_insert(timeline).clone()))
    }

    pub(super) fn fence(&self, branch: BranchId, index: ZoneIndex) -> Fence {
        Fence { records: self.clients_of(branch).records.clone(), front_end: self.front_end.clone(), index }
    }

    /// Closes a branch if it is open.
    pub(super) fn close(&self, branch: BranchId) {
        self.open.lock().remove(&branch).into_iter().for_each(|old| self.detach(&old));
    }

    fn detach(&self, timeline: &Timeline) {
        self.engine.fs.detach_branch(timeline.index);
        timeline.branch.iter().for_each(|(_, zone)| zone.close());
    }

    /// Returns the zone or branch that has a file.
    pub fn timeline_of(&self, file: FileId) -> Result<Timeline> {
        let router = self.engine.fs.router();
        let found = match router.view(file.zone()) {
            Some(View::Branch(id)) => {
                self.timeline(BranchParent::Branch(id)).map_err(|error| self.error("open the branch", error))?
            }
            Some(_) => {
                return Err(Error::refused(
                    "the directory",
                    error!(InvalidState, "it is part of a snapshot, which never changes"),
                ));
            }
            None => router.zone(file.zone()).ok().map(|zone| zone_timeline(file.zone(), zone)),
        };
        found.ok_or_else(|| {
            Error::refused(
                "the directory",
                error!(InvalidState, "it is not in the volume, one of its zones or a branch"),
            )
        })
    }

    /// Returns the working branch with this name.
    pub(super) fn branch_named(&self, name: &str) -> Result<Option<Branch>> {
        Ok(self.records()?.into_iter().find(|record| record.role == BranchRole::Working && record.name == name))
    }

    /// Returns the working branches of this node that depend on a snapshot.
    pub(super) fn dependents(&self, timeline: &Timeline, snapshot: SnapshotId) -> Result<Vec<Branch>> {
        let mut found = self.records()?;
        found.retain(|record| {
            (record.role, record.parent, record.base.id) == (BranchRole::Working, timeline.id, snapshot)
        });
        Ok(found)
    }

    /// Returns all snapshots with this name, as far as this node knows.
    pub(super) fn snapshots_named(&self, name: &str) -> Result<Vec<(Timeline, Snapshot)>> {
        let mut found = Vec::new();
        for timeline in self.timelines()? {
            let snapshot = read(&*timeline.zone, |state| history::snapshot_named(state, name.as_bytes()));
            found.extend(
                snapshot.map_err(|error| self.error("find the snapshot", error))?.map(|snapshot| (timeline, snapshot)),
            );
        }
        Ok(found)
    }

    /// Returns the one snapshot that a selector names.
    pub(super) fn find_snapshot(&self, Selector { name, dir }: &Selector) -> Result<(Timeline, Snapshot)> {
        let mut found = self.snapshots_named(name)?;
        if found.iter().all(|(timeline, _)| timeline.zone.is_replicated()) {
            self.zones().iter().for_each(Timeline::catch_up);
            found = self.snapshots_named(name)?;
        }
        if let Some(dir) = dir {
            found.retain(|(timeline, _)| timeline.index == dir.zone());
        }
        let problem = match (found.pop(), found.is_empty()) {
            (Some(only), true) => return Ok(only),
            (Some(_), false) => {
                error!(InvalidInput, "several zones have one of that name").hint("give it as DIR/.snapshots/NAME")
            }
            (None, _) if self.branch_named(name)?.is_some() => error!(InvalidInput, "that is the name of a branch"),
            (None, _) => error!(NotFound, "there is none of that name").hint("`nexus-fuse snapshot ls` lists them"),
        };
        Err(Error::refused(subject("snapshot", name), problem))
    }

    /// See [`FrontEnd::has_runs`].
    pub fn has_runs(&self) -> bool {
        self.front_end().has_runs()
    }

    /// Describes the directory `home`, which was once at `path`.
    pub fn place(&self, timeline: &Timeline, home: Ino, path: &[u8]) -> KernelResult<Place> {
        let dir = timeline.find_home(home, path)?.map(|dir| FileId::new(timeline.index, dir));
        let current = dir.and_then(|dir| self.engine.fs.path_in_zone(dir).ok()).map(|names| names.join(&b'/'));
        let path = OsString::from_vec(current.unwrap_or_else(|| path.to_vec())).into();
        let branch = timeline.branch.as_ref().map(|(record, _)| record.name.clone());
        Ok(Place { zone: timeline.index, branch, dir, path })
    }

    /// Builds the name index that a zone or branch needs, for as long as `go_on` says. Returns whether it is complete.
    /// A read-only volume builds nothing.
    pub(super) fn build_index(&self, timeline: &Timeline, go_on: &mut dyn FnMut() -> bool) -> KernelResult<bool> {
        let origin = self.timeline(timeline.origin)?.ok_or(KernelError::Stale)?;
        while let Some(NameIndex::Building(..)) = read(&*origin.zone, history::head)?.map(|head| head.names) {
            if self.engine.fs.is_read_only() || !go_on() {
                return Ok(false);
            }
            self.propose(&origin, HistoryOp::IndexNames { budget: INDEX_STEP_ENTRIES })?;
        }
        Ok(true)
    }

    /// Completes the name index, which comparing trees needs.
    pub(super) fn require_index(&self, timeline: &Timeline) -> Result<()> {
        match self.build_index(timeline, &mut || true) {
            Ok(true) => Ok(()),
            Ok(false) => Err(Error::ReadOnly(self.engine.dir.path().to_owned())),
            Err(error) => Err(self.error("build the name index", error)),
        }
    }
}

fn zone_timeline(index: ZoneIndex, zone: Arc<dyn Zone>) -> Timeline {
    let id = if index == ZoneIndex(0) { BranchParent::Host } else { BranchParent::Zone(zone.info().id) };
    // Snapshots and branches are of the shared state, also while this node is offline.
    let zone = zone.shared().unwrap_or(zone);
    Timeline { id, origin: id, index, zone, top: Ino::ROOT, branch: None }
}

/// The subject of a message about a snapshot or branch.
pub(super) fn subject(kind: &str, name: &str) -> String {
    format!("{kind} \"{}\"", printable(name))
}
