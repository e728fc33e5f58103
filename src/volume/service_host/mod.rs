//! [`VolumeHost`]: gives the built-in services the parts of the volume that they use.

mod restore;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_errors::error;
use nexus_history::{
    MergeOptions, MergeOrigin, PathFilter, RevertOptions, RunDetails, Selector, SnapshotManager, UndoReport,
    UndoRequest,
};
use nexus_kernel::command::HistoryOp;
use nexus_kernel::model::{Attempt, SnapshotKind};
use nexus_kernel::ports::cache_store::CacheStore;
use nexus_kernel::ports::record_store::RecordStore;
use nexus_kernel::util::state_file;
use nexus_kernel::{Clock, FileId, Ino, NexusFs, ZoneIndex};
use nexus_services::steps::{PickText, Revert};
use nexus_services::{
    Error, Host, LoggedChange, MergeGuard, Merged, OpenedBranch, PatchRequest, Result, RunUndoRequest, ServiceRegistry,
    Services, Undone,
};

use super::atomic_file::{create_private_dir, write_atomically};
use super::data_dir::id_text;
use super::engine::Engine;
use super::service_stores::ServiceStores;
use super::zones::ZoneManager;

/// The file that lists the services to load, one per line.
const LOADED: &str = "loaded";

pub(super) struct VolumeHost {
    stores: Arc<ServiceStores>,
    snapshots: Arc<SnapshotManager>,
    engine: Arc<Engine>,
    zones: Weak<ZoneManager>,
    has_records: AtomicBool,
}

impl VolumeHost {
    /// Builds the services. With `resume`, it loads those that were loaded when the volume was last open.
    pub(super) fn start(
        (engine, snapshots, stores): (Arc<Engine>, Arc<SnapshotManager>, Arc<ServiceStores>),
        zones: Weak<ZoneManager>,
        registry: Arc<ServiceRegistry>,
        resume: bool,
    ) -> Result<Services> {
        let path = stores.state_dir().map(|dir| dir.join(LOADED));
        let parse = |text: &str| Some(text.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        // Going on would serve the files without the hooks and the audit log, and replace the list.
        let remembered = path.map_or(Ok(None), |path| state_file::read_text(&path, parse));
        let remembered = remembered.map_err(|error| nexus_kernel::Error::Io(error.to_string()))?;
        // Other nodes may have stored hooks that apply here too.
        let has_records = (remembered.is_some() || stores.has_server()).into();
        let host = VolumeHost { stores, snapshots, engine, zones, has_records };
        let services = Services::new(Arc::new(host), registry)?;
        if let Some(names) = remembered.filter(|_| resume) {
            services.resume(names);
        }
        Ok(services)
    }
}

fn refused(error: crate::error::Error) -> Error {
    Error::Refused(error.into())
}

fn selector(zone: ZoneIndex, name: &str) -> Selector {
    Selector { name: name.to_owned(), dir: Some(FileId::new(zone, Ino::ROOT)) }
}

impl Host for VolumeHost {
    fn node(&self) -> String {
        id_text(&self.engine.dir.identity().id)
    }

    fn fs(&self) -> &Arc<NexusFs> {
        &self.engine.fs
    }

    fn clock(&self) -> &dyn Clock {
        &*self.engine.clock
    }

    fn records(&self) -> nexus_kernel::Result<Arc<dyn RecordStore>> {
        self.stores.records()
    }

    fn has_records(&self) -> bool {
        self.has_records.load(Ordering::SeqCst)
    }

    fn cache(&self) -> Arc<dyn CacheStore> {
        self.stores.cache()
    }

    fn shares_cache(&self) -> bool {
        self.stores.has_server() && self.stores.has_cache_server
    }

    fn state_dir(&self) -> Option<PathBuf> {
        self.stores.state_dir()
    }

    fn remember(&self, services: &[String]) -> Result<()> {
        self.has_records.store(true, Ordering::SeqCst);
        let Some(dir) = self.stores.state_dir() else { return Ok(()) };
        create_private_dir(&dir)
            .map_err(|error| nexus_kernel::Error::from_io(format!("create {}", dir.display()), &error))?;
        let lines: String = services.iter().flat_map(|name| [name, "\n"]).collect();
        Ok(write_atomically(&dir.join(LOADED), lines.as_bytes())?)
    }

    fn open_elsewhere(&self, zone: ZoneIndex, files: &[Ino]) -> BTreeSet<Ino> {
        self.zones.upgrade().map(|zones| zones.open_elsewhere(zone, files)).unwrap_or_default()
    }

    #[cfg(feature = "cluster")]
    fn zone_members(&self, zone: ZoneIndex) -> Vec<nexus_services::ZoneMember> {
        self.zones.upgrade().map(|zones| zones.full_members(zone)).unwrap_or_default()
    }

    #[cfg(feature = "cluster")]
    fn journal_member(&self, state: &dyn nexus_kernel::MetaRead, entry: u64) -> nexus_kernel::Result<Option<String>> {
        nexus_zone::cluster::raft::journal_proposer(state, entry)
    }

    fn start_journal(&self, zone: ZoneIndex, capacity: u64) -> Result<()> {
        self.snapshots.start_journal(zone, capacity).map_err(refused)
    }

    fn take_snapshot(&self, dir: FileId, prefix: &str, keep: Duration) -> Result<String> {
        Ok(self.snapshots.create_expiring(dir, prefix, keep).map_err(refused)?.name)
    }

    fn has_snapshots(&self, prefix: &str) -> Result<bool> {
        Ok(self.snapshots.list(false).map_err(refused)?.iter().any(|snapshot| snapshot.name.starts_with(prefix)))
    }

    fn remove_snapshot(&self, zone: ZoneIndex, name: &str) -> Result<()> {
        self.snapshots.remove(&selector(zone, name), false).map_err(refused)
    }

    fn snapshot_dirs(&self, name: &str) -> Result<Vec<FileId>> {
        let mut found = self.snapshots.list(false).map_err(refused)?;
        found.retain(|one| one.name == name && one.place.branch.is_none() && one.kind != SnapshotKind::Internal);
        Ok(found.into_iter().filter_map(|one| one.place.dir).collect())
    }

    fn branch_point(&self, branch: &str) -> Result<nexus_kernel::Timestamp> {
        self.snapshots.branch_point(branch).map_err(refused)
    }

    fn write_patch(&self, request: &PatchRequest<'_>, out: &mut dyn std::io::Write) -> Result<()> {
        let PatchRequest { old: (zone, snapshot, old_dir), new: (branch, new_dir), shows } = request;
        let diff = self.snapshots.diff_subtree(&selector(*zone, snapshot), old_dir, branch, new_dir, shows);
        diff.and_then(|diff| diff.write_patch(out)).map_err(refused)
    }

    fn covered(&self, zone: ZoneIndex) -> Vec<FileId> {
        self.snapshots.covered(zone)
    }

    fn writable_buckets(&self) -> Vec<FileId> {
        self.snapshots.writable_buckets()
    }

    fn tracked_paths(&self, index: &[u8]) -> Option<Vec<Vec<u8>>> {
        nexus_history::tracked_paths(index)
    }

    fn keep_versions(&self, zone: ZoneIndex, snapshot: &str) -> Result<()> {
        self.snapshots.keep_versions(&selector(zone, snapshot)).map_err(refused)
    }

    fn renew_snapshot(&self, zone: ZoneIndex, snapshot: &str, expires_sec: i64) -> Result<()> {
        self.snapshots.renew(zone, snapshot, nexus_kernel::Timestamp { sec: expires_sec, nsec: 0 }).map_err(refused)
    }

    fn undo_run(&self, run: &RunUndoRequest<'_>) -> Result<Option<Undone>> {
        let snapshots = self.snapshots.list(false).map_err(refused)?;
        if !snapshots.iter().any(|one| one.name == run.snapshot && one.place.zone == run.zone) {
            return Ok(None);
        }
        let undo = if run.force { SnapshotManager::force_undo_run } else { SnapshotManager::undo_run };
        let snapshot = selector(run.zone, run.snapshot);
        with_request(run, &snapshot, |request, details| undo(&self.snapshots, request, details)).map(Some)
    }

    fn revert(&self, run: &RunUndoRequest<'_>, part: &Revert<'_>, pick: Option<PickText<'_>>) -> Result<Undone> {
        let all = self.snapshots.list(false).map_err(refused)?;
        let in_zone = |names: &[String]| {
            let found = all.iter().find(|one| one.place.zone == run.zone && names.contains(&one.name));
            found.map(|one| selector(run.zone, &one.name))
        };
        let gone = || {
            Error::Refused(
                error!(NotFound, "a snapshot of this step is gone").hint("undo the whole run, or some paths"),
            )
        };
        let Some(from) = in_zone(part.from) else {
            // A checkpoint loses its snapshot at the end of the run if nothing has changed after it.
            return if (run.changes)()?.0.inodes.is_empty() { Ok(Undone::default()) } else { Err(gone()) };
        };
        let to = part.to.map(|names| in_zone(names).ok_or_else(gone)).transpose()?;
        let options = RevertOptions { to: to.as_ref(), pick };
        with_request(run, &from, |request, details| self.snapshots.revert(request, details, options, part.force))
    }

    fn create_branch(&self, dir: FileId, name: &str, snapshot: Option<&str>) -> Result<()> {
        let from = snapshot.map(|snapshot| selector(dir.zone(), snapshot));
        self.snapshots.create_branch(Some(dir), name, from.as_ref()).map(drop).map_err(refused)
    }

    fn branch_ids(&self) -> Result<Vec<(String, u64)>> {
        self.snapshots.branch_ids().map_err(refused)
    }

    fn guard_merges(&self, guard: Weak<dyn MergeGuard>) {
        self.snapshots.merge_guard.get_or_init(|| guard);
    }

    fn keep_grants(&self, keeper: Weak<dyn nexus_services::GrantKeeper>) {
        self.snapshots.grant_keeper.get_or_init(|| keeper);
    }

    fn merge_job(
        &self,
        branch: &str,
        principal: Option<&str>,
        job: (u64, Attempt),
        may_continue: &dyn Fn() -> bool,
    ) -> Result<Merged> {
        let options = MergeOptions { filter: PathFilter { all: true, ..PathFilter::default() }, ..Default::default() };
        let origin = MergeOrigin { principal: principal.map(str::to_owned), job: Some(job) };
        let report =
            self.snapshots.merge_while(branch, &options, &origin, may_continue).map_err(|error| match error {
                crate::error::Error::Kernel { error, .. } if error.is_indeterminate() => error.into(),
                error => refused(error),
            })?;
        let conflicts = report.conflicts.into_iter().map(|conflict| conflict.path).collect();
        Ok(Merged { changes: report.changes.len() as u64, conflicts })
    }

    fn set_attempt(&self, zone: ZoneIndex, attempt: Attempt) -> nexus_kernel::Result<()> {
        self.snapshots.change_marks(zone, HistoryOp::SetAttempt(attempt))
    }

    fn forget_jobs(&self, zone: ZoneIndex, jobs: Vec<u64>) -> nexus_kernel::Result<()> {
        self.snapshots.change_marks(zone, HistoryOp::ForgetJobs { jobs })
    }

    fn remove_branch(&self, name: &str) -> Result<()> {
        self.snapshots.remove_branch(name).map_err(refused)
    }

    fn open_branch(&self, name: &str) -> Result<OpenedBranch> {
        let branch = self.snapshots.open_branch(name).map_err(refused)?;
        Ok(OpenedBranch { home: self.branch_directory(name)?, root: branch.root(), guard: Box::new(branch) })
    }

    fn fence_clients(&self, branch: &str) -> Result<()> {
        self.snapshots.notes().fence_clients(branch, None).map_err(refused)
    }

    fn branch_directory(&self, name: &str) -> Result<FileId> {
        let deleted = || Error::Refused(error!(NotFound, "the directory of branch {name:?} has been deleted"));
        self.snapshots.branch_directory(name).map_err(refused)?.ok_or_else(deleted)
    }

    fn describe_branch(&self, index: ZoneIndex) -> Option<(String, PathBuf)> {
        self.snapshots.describe_branch(index)
    }
}

/// Translates the request and the report of an undo that starts at `snapshot`.
fn with_request(
    run: &RunUndoRequest<'_>,
    snapshot: &Selector,
    undo: impl FnOnce(&UndoRequest<'_>, RunDetails<'_>) -> crate::error::Result<UndoReport>,
) -> Result<Undone> {
    let request = UndoRequest {
        snapshot,
        reason: run.reason.to_owned(),
        dry_run: run.dry_run,
        touched: &|| (run.changes)().map_err(|error| error.to_string()),
    };
    let read_log = run.read_log.map(|read_log| {
        move |visit: &mut dyn FnMut(LoggedChange)| {
            read_log(visit).map_err(|error| crate::error::Error::refused("cannot read the audit log", error.into()))
        }
    });
    let details = RunDetails {
        paths: run.paths,
        is_remainder: run.is_remainder,
        finished: run.finished,
        read_log: read_log.as_ref().map(|read_log| read_log as _),
    };
    let UndoReport { restored, kept, successors, undo: snapshot, changes, notes, .. } =
        undo(&request, details).map_err(refused)?;
    Ok(Undone { restored, kept, successors, snapshot, changes, notes })
}
