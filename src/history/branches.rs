//! Creates, opens and removes branches.
//!
//! A branch's hold on its base is taken before its record is written and released after that is gone, so a crash leaves
//! at most a hold without a branch, which maintenance releases.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::{Arc, Weak};

use nexus_errors::error;
use nexus_kernel::command::HistoryOp;
use nexus_kernel::model::{Branch, BranchParent, BranchRole, Hold, MAX_BRANCH_DEPTH, Snapshot, SnapshotKind};
use nexus_kernel::query::history::{self, read};
use nexus_kernel::router::View;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::{BranchId, Error as KernelError, FileId, Result as KernelResult};

use super::branch_notes::Notes;
use super::catalog::{Catalog, Timeline};
use super::claims::{Area, Claim};
use super::names::{self, subject};
use super::{BranchInfo, Selector, SnapshotManager};
use crate::error::{Error, Result};

/// A branch that is in use, and so cannot be removed. `Volume::fs` serves its files.
///
/// When the last of these is dropped, the branch's unlinked files are freed even if they are still open.
pub struct OpenBranch {
    catalog: Weak<Catalog>,
    id: BranchId,
    root: FileId,
}

impl OpenBranch {
    /// The branch's root directory.
    pub fn root(&self) -> FileId {
        self.root
    }
}

impl Drop for OpenBranch {
    fn drop(&mut self) {
        let Some(catalog) = self.catalog.upgrade() else { return };
        let mut users = catalog.users.lock();
        match users.get_mut(&self.id) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                users.remove(&self.id);
                if let Err(error) = catalog.engine.fs.sweep_branch(self.root.zone()) {
                    tracing::debug!("the unlinked files of a branch stay until it is opened again: {error}");
                }
            }
        }
    }
}

impl SnapshotManager {
    /// Durably creates a branch, in constant time: of a snapshot, or else of the current state of `dir`. With both, the
    /// snapshot must be one of `dir`.
    pub fn create_branch(&self, dir: Option<FileId>, name: &str, from: Option<&Selector>) -> Result<BranchInfo> {
        let catalog = &self.catalog;
        let live_dir = dir.filter(|_| from.is_none());
        // The removal of an expired branch goes by its name, which must not pass to the new one meanwhile.
        let expiring = catalog.branch_named(name)?.map(|_| catalog.expiring.lock());
        let _exclusive = live_dir.map_or_else(|| catalog.begin_change(), |dir| catalog.begin_snapshot(dir))?;
        if expiring.is_some() {
            self.find_start(dir, from)?;
            self.notes().free_name(name)?;
        }
        names::check_free(catalog, name)?;
        let failed = |error| catalog.error("create the branch", error);
        let (parent, snapshot) = self.find_start(dir, from)?;
        let depth = parent.branch.as_ref().map_or(0, |(record, _)| record.depth) + 1;
        if depth > MAX_BRANCH_DEPTH {
            let problem = error!(LimitExceeded, "branches can be nested at most {MAX_BRANCH_DEPTH} deep");
            return Err(Error::refused(subject("branch", name), problem));
        }
        let hold = Hold { host: catalog.host_id(), branch: BranchId(names::random()) };
        let base = match (snapshot, dir) {
            (Some(snapshot), _) => {
                catalog
                    .propose(&parent, HistoryOp::SetHold { id: snapshot.point.id, hold, held: true })
                    .map_err(failed)?;
                snapshot.point
            }
            (None, dir) => catalog.take_internal(&parent, dir.map_or(parent.top, FileId::ino), Some(hold))?.point,
        };
        let record = Branch {
            id: hold.branch,
            name: name.to_owned(),
            role: BranchRole::Working,
            parent: parent.id,
            base,
            depth,
            created: parent.zone.now(),
            mount_point: None,
        };
        if let Err(error) = catalog.propose(&catalog.host(), HistoryOp::PutBranch(record.clone())) {
            let _ = catalog.propose(&parent, HistoryOp::SetHold { id: base.id, hold, held: false });
            return Err(failed(error));
        }
        catalog.engine.sync()?;
        if parent.origin != BranchParent::Host
            && let Ok(Some(branch)) = catalog.timeline(BranchParent::Branch(record.id))
        {
            // Reserves a block of inode numbers, so that files can be created when the zone has no quorum.
            let _ = branch.zone.allocate_ino();
        }
        self.branch_info(record).map_err(failed)
    }

    /// Returns where a new branch starts: at a snapshot, or at the current state.
    fn find_start(&self, dir: Option<FileId>, from: Option<&Selector>) -> Result<(Timeline, Option<Snapshot>)> {
        let catalog = &self.catalog;
        let failed = |error| self.catalog.error("create the branch", error);
        match (from, dir) {
            (Some(from), _) => {
                let (timeline, snapshot) = catalog.find_snapshot(from)?;
                let home = timeline.find_home(snapshot.home, &snapshot.path).map_err(failed)?;
                let is_elsewhere = dir.is_some() && dir != home.map(|home| FileId::new(timeline.index, home));
                if is_elsewhere && !timeline.is_shared_since(&snapshot).map_err(failed)? {
                    return Err(Error::setting(subject("snapshot", &from.name), "it was taken of another directory"));
                }
                Ok((timeline, Some(snapshot)))
            }
            (None, Some(dir)) => match catalog.engine.fs.router().view(dir.zone()) {
                Some(View::Snapshot(of, id)) => {
                    let timeline = catalog.timeline_of(FileId::new(of, dir.ino()))?;
                    let snapshot = read(&*timeline.zone, |state| history::snapshot(state, id)).map_err(failed)?;
                    let problem = || {
                        Error::refused(
                            "the directory",
                            error!(InvalidState, "only the whole of a snapshot can be branched"),
                        )
                    };
                    Ok((timeline, Some(snapshot.filter(|found| found.point.top == dir.ino()).ok_or_else(problem)?)))
                }
                _ => Ok((catalog.timeline_of(dir)?, None)),
            },
            (None, None) => Err(Error::setting("the branch", "it needs a directory or a snapshot to start from")),
        }
    }

    /// Lists this node's branches, oldest first.
    pub fn branches(&self) -> Result<Vec<BranchInfo>> {
        let mut records = self.catalog.records()?;
        records.retain(|record| record.role == BranchRole::Working);
        records.cold_sort_by_key(|record| record.created);
        let infos = records.into_iter().map(|record| self.branch_info(record));
        infos.collect::<KernelResult<_>>().map_err(|error| self.catalog.error("list the branches", error))
    }

    /// Lists the names and ids of this node's branches. It waits for no zone.
    pub fn branch_ids(&self) -> Result<Vec<(String, u64)>> {
        let working = self.catalog.records()?.into_iter().filter(|record| record.role == BranchRole::Working);
        Ok(working.map(|record| (record.name, record.id.0)).collect())
    }

    /// Returns the name of the branch at an index, and the path of its directory in its parent.
    pub fn describe_branch(&self, index: nexus_kernel::ZoneIndex) -> Option<(String, std::path::PathBuf)> {
        let (record, _) = self.catalog.timeline_of(FileId::new(index, nexus_kernel::Ino::ROOT)).ok()?.branch?;
        let info = self.branch_info((*record).clone()).ok()?;
        Some((info.name, info.parent?.path))
    }

    /// When the snapshot that a branch starts from was taken.
    pub fn branch_point(&self, name: &str) -> Result<nexus_kernel::Timestamp> {
        self.find_branch(name).map(|(.., base)| base.created)
    }

    /// Durably changes the marks of jobs in a zone.
    pub fn change_marks(&self, zone: nexus_kernel::ZoneIndex, op: HistoryOp) -> KernelResult<()> {
        let timeline = self.catalog.timeline_of(FileId::new(zone, nexus_kernel::Ino::ROOT));
        let timeline = timeline.map_err(|_| KernelError::Stale)?;
        if matches!(op, HistoryOp::SetAttempt(_)) && !timeline.zone.is_replicated() {
            self.catalog.engine.dir.allow_history()?;
        }
        let changed = self.catalog.propose(&timeline, op);
        // A refusal is acted on too, so the mark that caused it must be durable.
        timeline.zone.sync().and(changed).map(drop)
    }

    fn branch_info(&self, record: Branch) -> KernelResult<BranchInfo> {
        let base = self.base_of(&record)?;
        let parent =
            base.as_ref().map(|(parent, base)| self.catalog.place(parent, base.home, &base.path)).transpose()?;
        Ok(BranchInfo {
            parent,
            from: base.filter(|(_, base)| base.kind != SnapshotKind::Internal).map(|(_, base)| base.name),
            in_use: self.catalog.users.lock().contains_key(&record.id),
            mount_point: record.mount_point.map(|path| OsString::from_vec(path).into()),
            name: record.name,
            created: record.created,
            depth: record.depth,
        })
    }

    /// Returns a branch's parent and its base snapshot there, if they are available.
    pub(super) fn base_of(&self, record: &Branch) -> KernelResult<Option<(Timeline, Snapshot)>> {
        let Some(parent) = self.catalog.timeline(record.parent)? else { return Ok(None) };
        let find = || read(&*parent.zone, |state| history::snapshot(state, record.base.id));
        // After a restart, a replica may not have reached the snapshot yet.
        let base = match find()? {
            None => {
                parent.catch_up();
                find()?
            }
            found => found,
        };
        Ok(base.map(|base| (parent, base)))
    }

    pub(super) fn record_named(&self, name: &str) -> Result<Branch> {
        let unknown = || {
            Error::refused(
                subject("branch", name),
                error!(NotFound, "there is none of that name").hint("`nexus-fuse branch ls` lists them"),
            )
        };
        self.catalog.branch_named(name)?.ok_or_else(unknown)
    }

    /// Returns a working branch, its parent, and its base snapshot there.
    pub(super) fn find_branch(&self, name: &str) -> Result<(Timeline, Timeline, Snapshot)> {
        let record = self.record_named(name)?;
        let failed = |error| self.catalog.error("open the branch", error);
        let open = || self.catalog.timeline(BranchParent::Branch(record.id)).map_err(failed);
        if open()?.is_none() {
            self.catalog.zones().iter().for_each(Timeline::catch_up);
        }
        let problem = match (open()?, self.base_of(&record).map_err(failed)?) {
            (Some(branch), Some((parent, base))) => return Ok((branch, parent, base)),
            _ if self.catalog.timeline(record.parent).map_err(failed)?.is_none() => {
                error!(Unavailable, "the zone or branch that it was made from is not open on this node")
            }
            _ => {
                error!(
                    Unavailable,
                    "its zone does not have the snapshot that it started from: another member has removed it, or \
                     this node cannot catch up without a quorum"
                )
            }
        };
        Err(Error::refused(subject("branch", name), problem))
    }

    /// Claims a branch and the directory that it merges into. Fails if the volume is read-only.
    pub(super) fn claim_merge(&self, name: &str) -> Result<Claim<'_>> {
        self.catalog.engine.check_writable()?;
        loop {
            let (branch, parent, start) = self.find_branch(name)?;
            let claim = self.catalog.claim(vec![Area::whole(branch.id), self.catalog.area_of(&parent, &start)?])?;
            // The name may have passed to another branch during the wait.
            if BranchParent::Branch(self.record_named(name)?.id) == branch.id {
                return Ok(claim);
            }
        }
    }

    /// Returns the merge base of a working branch: a hidden branch of the same snapshot, which gets everything that is
    /// merged. There is none before the first merge, unless `create` is set.
    pub(super) fn merge_base(&self, branch: &Timeline, create: bool) -> Result<Option<Timeline>> {
        let catalog = &self.catalog;
        let failed = |error| self.catalog.error("open the merge base", error);
        let (working, _) = branch.branch.as_ref().ok_or(KernelError::Invalid).map_err(failed)?;
        let role = BranchRole::MergeBase(working.id);
        let id = match catalog.records()?.into_iter().find(|record| record.role == role) {
            Some(record) => record.id,
            None if create => {
                let id = BranchId(names::random());
                let record = Branch { id, role, mount_point: None, ..Branch::clone(working) };
                catalog.propose(&catalog.host(), HistoryOp::PutBranch(record)).map(|_| id).map_err(failed)?
            }
            None => return Ok(None),
        };
        catalog.timeline(BranchParent::Branch(id)).map_err(failed)
    }

    /// The same as [`SnapshotManager::open_branch`].
    pub fn open_branch_unfenced(&self, name: &str) -> Result<OpenBranch> {
        self.open_branch(name)
    }

    /// Opens a branch, so that its files can be used. The first change of one fences the clients that are out of reach.
    pub fn open_branch(&self, name: &str) -> Result<OpenBranch> {
        let id = self.record_named(name)?.id;
        let (branch, ..) = self.find_branch(name)?;
        let mut users = self.catalog.users.lock();
        // Removal happens under this lock.
        if self.record_named(name)?.id != id {
            return Err(self.catalog.error("open the branch", KernelError::Conflict));
        }
        *users.entry(id).or_default() += 1;
        drop(users);
        Ok(self.recalled(id, &branch))
    }

    /// Keeps a timeline from being delegated until the result is dropped, if it is a branch that is open.
    pub(super) fn exclude_delegation(&self, timeline: &Timeline) -> Option<OpenBranch> {
        let id = timeline.branch.as_ref()?.0.id;
        *self.catalog.users.lock().get_mut(&id)? += 1;
        Some(self.recalled(id, timeline))
    }

    /// Completes the opening of a branch whose users count the caller already.
    fn recalled(&self, id: BranchId, branch: &Timeline) -> OpenBranch {
        self.catalog.front_end().recall_delegation(branch.index);
        OpenBranch { catalog: Arc::downgrade(&self.catalog), id, root: FileId::new(branch.index, branch.top) }
    }

    /// Returns the directory that a branch merges into, unless that has been deleted or its zone is not open.
    pub fn branch_directory(&self, name: &str) -> Result<Option<FileId>> {
        let info = self.branch_info(self.record_named(name)?);
        Ok(info.map_err(|error| self.catalog.error("find the branch", error))?.parent.and_then(|parent| parent.dir))
    }

    /// What this node remembers about its branches besides their files.
    pub fn notes(&self) -> Notes<'_> {
        Notes(self)
    }

    /// Records where a branch is mounted.
    pub fn set_mount_point(&self, name: &str, mount_point: Option<&Path>) -> Result<()> {
        let record = self.record_named(name)?;
        let mount_point = mount_point.map(|path| path.as_os_str().as_bytes().to_vec());
        if record.mount_point == mount_point {
            return Ok(());
        }
        self.catalog.engine.check_writable()?;
        let put = self.catalog.propose(&self.catalog.host(), HistoryOp::PutBranch(Branch { mount_point, ..record }));
        put.map(drop).map_err(|error| self.catalog.error("record the mount point", error))
    }

    /// Fails if a branch cannot be removed even when it is not in use.
    pub fn check_removable(&self, name: &str) -> Result<()> {
        self.catalog.engine.check_writable()?;
        let parent = BranchParent::Branch(self.record_named(name)?.id);
        self.catalog.check_not_in_review(parent, name)?;
        match self.catalog.records()?.iter().find(|other| other.parent == parent && other.role == BranchRole::Working) {
            Some(child) => {
                let problem =
                    error!(Busy, "{} depends on it", subject("branch", &child.name)).hint("remove that first");
                Err(Error::refused(subject("branch", name), problem))
            }
            None => Ok(()),
        }
    }

    /// Removes a branch with its snapshots and all changes that have not been merged. Its space is freed shortly
    /// afterwards.
    pub fn remove_branch(&self, name: &str) -> Result<()> {
        self.remove_branch_record(name).map(|()| super::maintenance::collect_if_space_is_low(&self.catalog))
    }

    fn remove_branch_record(&self, name: &str) -> Result<()> {
        let catalog = &self.catalog;
        let _claim = catalog.claim(vec![Area::whole(BranchParent::Branch(self.record_named(name)?.id))])?;
        let _exclusive = catalog.begin_change()?;
        self.check_removable(name)?;
        let record = self.record_named(name)?;
        let users = catalog.users.lock();
        if users.contains_key(&record.id) {
            return Err(Error::refused(
                subject("branch", name),
                error!(Busy, "it is in use")
                    .hint("unmount it first. `nexus-fuse status` lists the clients that have it open"),
            ));
        }
        catalog.mark_removed(&record).map_err(|error| catalog.error("remove the branch", error))?;
        drop(users);
        // The hold must outlive the record, also across a power loss.
        catalog.engine.sync()?;
        catalog.remove_notes(record.id);
        let hold = Hold { host: catalog.host_id(), branch: record.id };
        let release =
            |parent: Timeline| catalog.propose(&parent, HistoryOp::SetHold { id: record.base.id, hold, held: false });
        if let Err(error) = catalog.timeline(record.parent).and_then(|parent| parent.map(release).transpose()) {
            tracing::debug!("the base of a removed branch will be released later: {error}");
        }
        Ok(())
    }
}

impl Catalog {
    /// Closes a branch and marks it for maintenance to delete.
    pub(super) fn mark_removed(&self, record: &Branch) -> KernelResult<()> {
        self.propose(&self.host(), HistoryOp::PutBranch(Branch { role: BranchRole::Removed, ..record.clone() }))?;
        self.close(record.id);
        Ok(())
    }
}
