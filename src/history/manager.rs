//! [`SnapshotManager`]: a volume's snapshots and branches. docs/internals/snapshots.md explains how they are stored.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use nexus_errors::error;
use nexus_kernel::command::{HistoryOp, JournalOp, NewSnapshot, Patch, PatchInode, PatchName};
use nexus_kernel::model::{self, Hold, Inode, InodeFlags, MAX_SNAPSHOTS, Retention, Snapshot, SnapshotKind};
use nexus_kernel::ports::write_behind::WriteBehind;
use nexus_kernel::query::history::{head, read, retention_of, schedules, snapshot_named};
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::worker::Worker;
use nexus_kernel::{Command, Error as KernelError, FileId, Ino, Name, Timestamp, ZoneIndex};
use nexus_services::{GrantKeeper, MergeGuard};
use parking_lot::Mutex;

use crate::catalog::{self, Catalog, Timeline};
use crate::error::{Error, Result};
use crate::schedules::{self, Times};
use crate::space::Freshness;
use crate::types::{FrontEnd, Place, Schedule, Selector, SnapshotInfo, SnapshotSpace};
use crate::{maintenance, names, renewals, space};

/// The mode of a directory that a restore creates above the one that it restores. Its old mode is not known.
const PARENT_MODE: u32 = 0o700;

/// Takes, lists and removes snapshots and branches, and compares, merges and restores them.
pub struct SnapshotManager {
    worker: Mutex<Option<Worker>>,
    pub merge_guard: OnceLock<Weak<dyn MergeGuard>>,
    pub grant_keeper: OnceLock<Weak<dyn GrantKeeper>>,
    pub catalog: Arc<Catalog>,
    is_stopped: AtomicBool,
}

impl SnapshotManager {
    pub fn new(catalog: Arc<Catalog>) -> SnapshotManager {
        SnapshotManager {
            worker: Mutex::new(None),
            merge_guard: OnceLock::new(),
            grant_keeper: OnceLock::new(),
            catalog,
            is_stopped: AtomicBool::new(false),
        }
    }

    /// Starts the thread that takes and expires automatic snapshots, and frees what no snapshot needs.
    pub fn start(&self) -> Result<()> {
        let manager = SnapshotManager::new(self.catalog.clone());
        let worker = Worker::spawn_detachable("nexus-snapshots", move |stop| {
            maintenance::run(&manager.catalog, stop, &|| manager.notes().remove_expired_branches());
        });
        *self.worker.lock() =
            Some(worker.map_err(|error| self.catalog.engine.error("maintain the snapshots of", error))?);
        Ok(())
    }

    /// Stops that thread, and ends every call of [`SnapshotManager::start_journal`] that is building a name index.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.worker.lock().take();
    }

    /// Starts the change journal of a zone or branch, or sets its capacity. The first call builds the name index, which
    /// takes time proportional to the number of files.
    pub fn start_journal(&self, zone: ZoneIndex, capacity: u64) -> Result<()> {
        let catalog = &self.catalog;
        catalog.engine.check_writable()?;
        let timeline = catalog.timeline_of(FileId::new(zone, Ino::ROOT))?;
        let failed = |error| catalog.error("start the change journal", error);
        let command = Command::from(JournalOp::Start { capacity });
        // A branch counts its index as complete, but relies on that of its zone.
        let mut needs_index = timeline.branch.is_some();
        loop {
            let go_on = &mut || !self.is_stopped.load(Ordering::Relaxed);
            if needs_index && !catalog.build_index(&timeline, go_on).map_err(failed)? {
                catalog.engine.check_writable()?;
                return Err(Error::refused(
                    "cannot start the change journal",
                    error!(Unavailable, "the volume is closing"),
                ));
            }
            timeline.zone.confirm_quorum().and_then(|()| catalog.admit(&timeline, Some(&command))).map_err(failed)?;
            needs_index = timeline.zone.propose(&command).map_err(failed)?.count > 0;
            if !needs_index {
                return Ok(());
            }
        }
    }

    /// Sets the front end whose caches merges and restores have to respect.
    pub fn set_front_end(&self, front_end: Arc<dyn FrontEnd>) {
        *self.catalog.front_end.write() = front_end;
    }

    /// See [`FrontEnd::covered`].
    pub fn covered(&self, zone: nexus_kernel::ZoneIndex) -> Vec<FileId> {
        self.catalog.front_end().covered(zone)
    }

    /// See [`FrontEnd::writable_buckets`].
    pub fn writable_buckets(&self) -> Vec<FileId> {
        self.catalog.front_end().writable_buckets()
    }

    /// Durably takes a snapshot of a directory, in constant time. Without a name, it is named after the time.
    pub fn create(&self, dir: FileId, name: Option<&str>) -> Result<SnapshotInfo> {
        let catalog = &self.catalog;
        let _exclusive = catalog.begin_snapshot(dir)?;
        let timeline = catalog.timeline_of(dir)?;
        let name = match name {
            Some(name) => names::check_free(catalog, name).map(|()| name.to_owned())?,
            None => names::from_time(catalog, "", timeline.zone.now())?,
        };
        let snapshot = catalog.take(&timeline, catalog.describe(&timeline, dir.ino(), name, SnapshotKind::Manual)?)?;
        timeline.zone.sync().map_err(|error| catalog.error("sync the snapshot", error))?;
        self.info(&timeline, snapshot, None)
    }

    /// Durably takes a snapshot of the kind [`SnapshotKind::Run`], which is removed after `keep`. Its name is `prefix` and
    /// the time, with a number if that is taken.
    pub fn create_expiring(&self, dir: FileId, prefix: &str, keep: Duration) -> Result<SnapshotInfo> {
        let catalog = &self.catalog;
        let _exclusive = catalog.begin_snapshot(dir)?;
        let timeline = catalog.timeline_of(dir)?;
        let name = names::from_time(catalog, prefix, timeline.zone.now())?;
        names::check_free(catalog, &name)?;
        let new = catalog.describe(&timeline, dir.ino(), name, SnapshotKind::Run)?;
        let snapshot = catalog.take(&timeline, expiring(new, keep.as_secs()))?;
        timeline.zone.sync().map_err(|error| catalog.error("sync the snapshot", error))?;
        self.info(&timeline, snapshot, None)
    }

    /// Durably takes the snapshot at the start of a run's step, unless the zone has `max_snapshots`, and returns its name.
    /// Lists leave it out, like those that keep versions. The zone must keep such for the run.
    pub fn create_for_step(&self, dir: FileId, keep: Duration, max_snapshots: u32) -> Result<String> {
        let catalog = &self.catalog;
        let _exclusive = catalog.begin_snapshot(dir)?;
        let timeline = catalog.timeline_of(dir)?;
        let head = read(&*timeline.zone, head).map_err(|error| catalog.error("count the snapshots", error))?;
        if head.is_some_and(|head| head.snapshots >= max_snapshots) {
            return Err(error!(LimitExceeded, "the zone has {max_snapshots} snapshots or more")
                .hint("remove some")
                .into());
        }
        // A number after the first dash would be read as an entry of the journal.
        let name = names::from_time(catalog, "step-at-", timeline.zone.now())?;
        let new = catalog.describe(&timeline, dir.ino(), name, SnapshotKind::Versions)?;
        let snapshot = catalog.take(&timeline, expiring(new, keep.as_secs()))?;
        timeline.zone.sync().map_err(|error| catalog.error("sync the snapshot", error))?;
        Ok(snapshot.name)
    }

    /// Keeps the snapshot of a run, and the versions since, until `expires`. One that is gone is no error.
    pub fn renew(&self, zone: ZoneIndex, name: &str, expires: Timestamp) -> Result<()> {
        let timeline = self.catalog.timeline_of(FileId::new(zone, Ino::ROOT))?;
        let failed = |error| self.catalog.error("renew the snapshot", error);
        match read(&*timeline.zone, |state| snapshot_named(state, name.as_bytes())).map_err(failed)? {
            Some(snapshot) => renewals::set(&*timeline.zone, snapshot.point.id, Some(expires)).map_err(failed),
            None => Ok(()),
        }
    }

    /// Makes a zone keep the version of each file in the directory of a run's snapshot when it changes hands.
    pub fn keep_versions(&self, run: &Selector) -> Result<()> {
        let (timeline, snapshot) = self.catalog.find_snapshot(run)?;
        let proposed = timeline.zone.propose(&JournalOp::KeepVersions { run: snapshot.point.id }.into());
        proposed.and_then(|_| timeline.zone.sync()).map_err(|error| match error {
            KernelError::TooManyLinks => {
                error!(LimitExceeded, "the zone has too many snapshots").hint("remove some").into()
            }
            error => self.catalog.error("keep versions", error),
        })
    }

    /// Lists all snapshots, oldest first. `with_space` also computes the space that each alone holds, which takes time
    /// proportional to the changes since the oldest.
    pub fn list(&self, with_space: bool) -> Result<Vec<SnapshotInfo>> {
        self.list_in(None, with_space)
    }

    /// Lists the snapshots of one zone or branch, which leaves other zones idle, or else of all.
    fn list_in(&self, zone: Option<ZoneIndex>, with_space: bool) -> Result<Vec<SnapshotInfo>> {
        self.list_with(zone, with_space.then_some(Freshness::Current))
    }

    /// Like `SnapshotManager::list_in` with sizes. Those of a large history come from its last measurement.
    pub fn list_with_recent_space(&self, zone: Option<ZoneIndex>) -> Result<Vec<SnapshotInfo>> {
        self.list_with(zone, Some(Freshness::Recent))
    }

    fn list_with(&self, zone: Option<ZoneIndex>, sizes: Option<Freshness>) -> Result<Vec<SnapshotInfo>> {
        let mut found = Vec::new();
        let failed = |error| self.catalog.error("list the snapshots", error);
        for timeline in self.catalog.timelines()? {
            if zone.is_some_and(|zone| zone != timeline.index) {
                continue;
            }
            timeline.catch_up();
            let snapshots = read(&*timeline.zone, renewals::renewed_snapshots).map_err(failed)?;
            let space = match sizes.filter(|_| !snapshots.is_empty()) {
                Some(freshness) => space::exclusive_bytes(&self.catalog, &timeline, freshness).map_err(failed)?,
                None => None,
            };
            for snapshot in snapshots {
                let bytes = space.as_ref().map(|space| space.get(&snapshot.point.id).copied().unwrap_or(0));
                found.push(self.info(&timeline, snapshot, bytes)?);
            }
        }
        found.cold_sort_by_key(|info| info.created);
        Ok(found)
    }

    /// Returns the directories of the snapshots with a name, without reading the others.
    pub fn places_of(&self, name: &str) -> Result<Vec<Place>> {
        self.catalog.zones().iter().for_each(Timeline::catch_up);
        let mut places = Vec::new();
        for (timeline, snapshot) in self.catalog.snapshots_named(name)? {
            places.push(self.info(&timeline, snapshot, None)?.place);
        }
        Ok(places)
    }

    /// Measures the content that snapshots hold. That takes time proportional to the changes since the oldest, and
    /// stops with a partial result after about `timeout`.
    pub fn space(&self, timeout: Duration) -> Result<SnapshotSpace> {
        self.space_with(timeout, Freshness::Current)
    }

    /// Like [`SnapshotManager::space`], but the sizes of a large history come from its last measurement.
    pub fn recent_space(&self, timeout: Duration) -> Result<SnapshotSpace> {
        self.space_with(timeout, Freshness::Recent)
    }

    fn space_with(&self, timeout: Duration, freshness: Freshness) -> Result<SnapshotSpace> {
        let deadline = Instant::now() + timeout;
        let mut total = SnapshotSpace::default();
        let failed = |error| self.catalog.error("measure the snapshots", error);
        for timeline in self.catalog.timelines()? {
            space::add_to_total(&self.catalog, &timeline, deadline, freshness, &mut total).map_err(failed)?;
        }
        Ok(total)
    }

    /// Returns the top directory of a snapshot, which `Volume::fs` serves until it is removed.
    pub fn open_snapshot(&self, snapshot: &Selector) -> Result<FileId> {
        let catalog = &self.catalog;
        let (timeline, found) = self.catalog.find_snapshot(snapshot)?;
        let opened = catalog.engine.fs.open_snapshot(timeline.index, &found);
        opened.map_err(|error| catalog.error("open the snapshot", error))
    }

    /// Removes a snapshot. Its space is freed shortly afterwards. `force` removes it even if branches on other members of
    /// its zone depend on it, which makes them unreadable.
    pub fn remove(&self, snapshot: &Selector, force: bool) -> Result<()> {
        self.remove_record(snapshot, force).map(|()| maintenance::collect_if_space_is_low(&self.catalog))
    }

    fn remove_record(&self, snapshot: &Selector, force: bool) -> Result<()> {
        let catalog = &self.catalog;
        let _claim = catalog.claim_directory_of(snapshot)?;
        let _exclusive = catalog.begin_change()?;
        let (timeline, found) = catalog.find_snapshot(snapshot)?;
        let subject = names::subject("snapshot", &found.name);
        let own = catalog.dependents(&timeline, found.point.id)?;
        if let Some(branch) = own.first() {
            let branch = names::subject("branch", &branch.name);
            return Err(Error::refused(
                subject,
                error!(Busy, "{branch} depends on it").hint("remove the branch first"),
            ));
        }
        // This node's remaining holds are those of removed branches. Releasing the last removes an internal snapshot.
        let id = found.point.id;
        let mut stale = found.holds.iter().filter(|hold| hold.host == catalog.host_id());
        let release =
            |hold: &Hold| catalog.propose(&timeline, HistoryOp::SetHold { id, hold: *hold, held: false }).map(drop);
        match stale
            .try_for_each(release)
            .and_then(|()| catalog.propose(&timeline, HistoryOp::RemoveSnapshot { id, force }))
        {
            Err(KernelError::NotFound) => Ok(()),
            Err(KernelError::Busy) => Err(Error::refused(
                subject,
                error!(Busy, "a branch on another member of the zone depends on it")
                    .hint("remove that branch, or use --force if the member is gone"),
            )),
            removed => {
                removed.and_then(|_| timeline.zone.sync()).map_err(|error| catalog.error("remove the snapshot", error))
            }
        }
    }

    /// Sets or removes the schedule of a directory's automatic snapshots. Setting it takes the first one. Those that
    /// exist keep their expiry time. `retention` also applies to them, and ends with the schedule.
    pub fn set_schedule(&self, dir: FileId, schedule: Option<Schedule>, retention: Retention) -> Result<()> {
        let catalog = &self.catalog;
        let _exclusive = catalog.begin_snapshot(dir)?;
        let timeline = catalog.timeline_of(dir)?;
        let failed = |error| catalog.error("change the schedule", error);
        let Some(schedule) = schedule else {
            let all = read(&*timeline.zone, schedules).map_err(failed)?;
            let is_here =
                |(home, found): &(Ino, model::Schedule)| timeline.find_home(*home, &found.path) == Ok(Some(dir.ino()));
            let (dir, _) = all
                .into_iter()
                .find(is_here)
                .ok_or(Error::refused("the directory", error!(NotFound, "it has no schedule")))?;
            return catalog
                .propose(&timeline, HistoryOp::SetSchedule { dir, schedule: None })
                .and_then(|_| schedules::remove_further(&*timeline.zone, dir))
                .map_err(failed);
        };
        let Times { every_secs, keep_secs } = schedule.into();
        schedules::check(&[schedule.into()])?;
        if retention.keep_at_least >= MAX_SNAPSHOTS {
            let problem = error!(LimitExceeded, "--keep-at-least must be below the limit of {MAX_SNAPSHOTS} snapshots");
            return Err(Error::refused("the schedule", problem));
        }
        let path = catalog.take_automatic(&timeline, dir.ino(), keep_secs)?.path;
        let schedule = model::Schedule { every_secs, keep_secs, path };
        let op = if retention == Retention::default() {
            HistoryOp::SetSchedule { dir: dir.ino(), schedule: Some(schedule) }
        } else {
            HistoryOp::SetScheduleWithRetention { dir: dir.ino(), schedule, retention }
        };
        catalog.propose(&timeline, op).map_err(failed)?;
        schedules::remove_further(&*timeline.zone, dir.ino()).map_err(failed)?;
        timeline.zone.sync().map_err(failed)
    }

    /// Adds a schedule to those of a directory, or replaces the added one with the same interval.
    pub fn add_schedule(&self, dir: FileId, schedule: Schedule) -> Result<()> {
        let catalog = &self.catalog;
        let exclusive = catalog.begin_snapshot(dir)?;
        let timeline = catalog.timeline_of(dir)?;
        let zone = &*timeline.zone;
        let failed = |error| catalog.error("add the schedule", error);
        timeline.catch_up();
        let Some(first) = schedules::first_of(zone, dir.ino()).map_err(failed)? else {
            drop(exclusive);
            return self.set_schedule(dir, Some(schedule), Retention::default());
        };
        let new = Times::from(schedule);
        let mut all = schedules::all_of(zone, dir.ino(), &first).map_err(failed)?;
        if new.every_secs == first.every_secs && new.keep_secs != first.keep_secs {
            let problem = error!(AlreadyExists, "the directory's first schedule has this interval")
                .hint("set it without --add, and then add the others again");
            return Err(Error::refused("the schedule", problem));
        }
        match all.iter_mut().find(|old| old.every_secs == new.every_secs) {
            Some(old) => *old = new,
            None => all.push(new),
        }
        schedules::check(&all)?;
        catalog.take_automatic(&timeline, dir.ino(), new.keep_secs)?;
        schedules::set_further(zone, dir.ino(), first, all.split_off(1)).and_then(|()| zone.sync()).map_err(failed)
    }

    /// Returns the retention of a schedule that [`SnapshotManager::schedules`] has listed.
    pub fn retention(&self, place: &Place) -> Result<Retention> {
        let failed = |error| self.catalog.error("read the schedule", error);
        let timeline = self.catalog.timeline_of(FileId::new(place.zone, Ino::ROOT))?;
        for (dir, stored) in read(&*timeline.zone, schedules).map_err(failed)? {
            if self.catalog.place(&timeline, dir, &stored.path).map_err(failed)? == *place {
                return read(&*timeline.zone, |state| retention_of(state, dir)).map_err(failed);
            }
        }
        Ok(Retention::default())
    }

    /// Lists the directories that have automatic snapshots, once for each of their schedules.
    pub fn schedules(&self) -> Result<Vec<(Place, Schedule)>> {
        self.catalog.timelines()?.iter().for_each(Timeline::catch_up);
        self.known_schedules()
    }

    /// Lists the schedules without asking other members for their latest changes, so idle zones stay idle.
    pub fn known_schedules(&self) -> Result<Vec<(Place, Schedule)>> {
        let mut found = Vec::new();
        let failed = |error| self.catalog.error("list the schedules", error);
        for timeline in self.catalog.timelines()? {
            for (dir, stored) in read(&*timeline.zone, schedules).map_err(failed)? {
                let place = self.catalog.place(&timeline, dir, &stored.path).map_err(failed)?;
                for times in schedules::all_of(&*timeline.zone, dir, &stored).map_err(failed)? {
                    let every = Duration::from_secs(times.every_secs);
                    found.push((place.clone(), Schedule { every, keep: Duration::from_secs(times.keep_secs) }));
                }
            }
        }
        Ok(found)
    }

    fn info(&self, timeline: &Timeline, snapshot: Snapshot, exclusive_bytes: Option<u64>) -> Result<SnapshotInfo> {
        let Snapshot { name, kind, home, path, created, expires, holds, .. } = snapshot;
        let place =
            self.catalog.place(timeline, home, &path).map_err(|error| self.catalog.error("find a snapshot", error))?;
        Ok(SnapshotInfo { name, kind, created, expires, place, exclusive_bytes, branches: holds.len() })
    }

    /// Applies a patch in a way that keeps the front end's caches coherent.
    pub(crate) fn apply(&self, timeline: &Timeline, patch: Patch) -> nexus_kernel::Result<()> {
        timeline.zone.confirm_quorum()?;
        self.catalog.admit(timeline, None)?;
        let _not_delegated = self.exclude_delegation(timeline);
        // The branch would do this at the first batch, when it is too late to refuse the patch as a whole.
        self.catalog.fence_clients(timeline, None)?;
        let front_end = self.catalog.front_end();
        let mut patch = Some(patch);
        let mut commit =
            || self.catalog.engine.fs.apply_patch(timeline.index, patch.take().ok_or(KernelError::Invalid)?);
        front_end.apply(timeline.index, &mut commit)
    }

    /// Returns the live directory of a snapshot. If that has been removed, its successor is the directory at the same
    /// path, which is created if there is none.
    pub(crate) fn restore_home(&self, timeline: &Timeline, snapshot: &Snapshot) -> nexus_kernel::Result<Ino> {
        let home = match timeline.find_home(snapshot.home, &snapshot.path)? {
            Some(home) => home,
            None => self.create_home(timeline, snapshot)?,
        };
        if home != snapshot.home {
            schedules::rehome(&self.catalog, timeline, snapshot.home, home)?;
        }
        Ok(home)
    }

    fn create_home(&self, timeline: &Timeline, snapshot: &Snapshot) -> nexus_kernel::Result<Ino> {
        let zone = &timeline.zone;
        let now = timeline.zone.now();
        let top = timeline.open_snapshot(snapshot)?;
        let top = nexus_kernel::Zone::inode(&top, snapshot.point.top)?.ok_or(KernelError::Stale)?;
        let flags = InodeFlags::default().placed(top.flags.placement());
        let attributes = Inode { mode: PARENT_MODE, flags, atime: now, mtime: now, btime: now, ..top };
        let mut patch = Patch { now, ..Patch::default() };
        let mut parent = timeline.top;
        for name in catalog::components(&snapshot.path) {
            parent = match zone.lookup(parent, Name::new(name)?)? {
                Some((_, entry)) if entry.kind == model::FileKind::Directory => entry.ino,
                Some(_) => return Err(KernelError::NotDirectory),
                None => {
                    let ino = zone.allocate_ino()?;
                    patch.inodes.push(PatchInode {
                        ino,
                        is_new: true,
                        attributes,
                        target: None,
                        xattrs: None,
                        content: None,
                    });
                    patch.link.push(PatchName { parent, name: name.to_vec().into(), ino });
                    ino
                }
            };
        }
        // The directory must never be more open than it was. With an ACL, the group's bits are only a mask.
        let mode = if top.flags.has(InodeFlags::ACL_ACCESS) { top.mode & !0o077 } else { top.mode };
        patch.inodes.last_mut().into_iter().for_each(|last| last.attributes.mode = mode);
        self.apply(timeline, patch).map(|()| parent)
    }
}

impl Catalog {
    /// Describes a snapshot of a directory that is to be taken now.
    pub(crate) fn describe(
        &self,
        timeline: &Timeline,
        dir: Ino,
        name: String,
        kind: SnapshotKind,
    ) -> Result<NewSnapshot> {
        let failed = |error| self.error("take the snapshot", error);
        if !timeline.zone.inode(dir).and_then(|inode| inode.ok_or(KernelError::Stale)).map_err(failed)?.is_dir() {
            return Err(Error::setting("the path", "it is not a directory: snapshots and branches are of directories"));
        }
        let path = self.engine.fs.path_in_zone(FileId::new(timeline.index, dir)).map_err(failed)?.join(&b'/');
        Ok(NewSnapshot { dir, name, kind, path, created: timeline.zone.now(), expires: None, hold: None })
    }

    /// Takes a snapshot that includes this node's cached and buffered writes. In a local zone it is not durable yet.
    pub(crate) fn take(&self, timeline: &Timeline, new: NewSnapshot) -> Result<Snapshot> {
        let zone = &*timeline.zone;
        let name = new.name.clone();
        let flush = |behind: &dyn WriteBehind| zone.confirm_quorum().and_then(|()| behind.flush_all());
        self.write_back(timeline).map_err(|error| self.snapshot_error(&name, error))?;
        let taken = zone.write_behind().map_or(Ok(()), flush).and_then(|()| {
            self.propose(timeline, HistoryOp::CreateSnapshot(new))?;
            read(zone, |state| nexus_kernel::query::history::snapshot_named(state, name.as_bytes()))?
                .ok_or(KernelError::Stale)
        });
        taken.map_err(|error| self.snapshot_error(&name, error))
    }

    /// Explains why a snapshot could not be taken.
    pub(crate) fn snapshot_error(&self, name: &str, error: KernelError) -> Error {
        match error {
            KernelError::Exists => {
                Error::refused(names::subject("snapshot", name), error!(AlreadyExists, "it already exists"))
            }
            KernelError::TooManyLinks => Error::refused(
                "cannot take another snapshot",
                error!(LimitExceeded, "the limit is {MAX_SNAPSHOTS} in one volume, zone or branch")
                    .hint("remove some first"),
            ),
            KernelError::Remote => Error::refused(
                "the directory",
                error!(InvalidState, "it is the mount point of a zone, or has just moved into one"),
            ),
            error => self.error("take the snapshot", error),
        }
    }

    /// Takes a hidden snapshot: for a branch if there is a hold, and otherwise for the caller, who has to remove it before
    /// ending its change.
    pub(crate) fn take_internal(&self, timeline: &Timeline, dir: Ino, hold: Option<Hold>) -> Result<Snapshot> {
        let name = format!("internal-{:016x}", hold.map_or_else(names::random, |hold| hold.branch.0));
        self.take(timeline, NewSnapshot { hold, ..self.describe(timeline, dir, name, SnapshotKind::Internal)? })
    }

    pub(crate) fn take_automatic(&self, timeline: &Timeline, dir: Ino, keep_secs: u64) -> Result<Snapshot> {
        let name = names::from_time(self, "auto-", timeline.zone.now())?;
        let new = self.describe(timeline, dir, name, SnapshotKind::Automatic)?;
        self.take(timeline, expiring(new, keep_secs))
    }
}

pub(crate) fn expiring(new: NewSnapshot, keep_secs: u64) -> NewSnapshot {
    let expires = Timestamp { sec: new.created.sec.saturating_add_unsigned(keep_secs), ..new.created };
    NewSnapshot { expires: Some(expires), ..new }
}
