//! Opens the session of a client that asks for a branch, a snapshot or the view of a run.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus::Volume;
use nexus::snapshots::{ClientChanges, ClientSession};
use nexus_control::Confinement;
use nexus_errors::{CodedError, ErrorCode};
use nexus_kernel::{FileId, Timestamp};
use nexus_remote::{
    Delegator, Export, FileRights, Fork, Observer, Refusal, Workspace, WorkspaceExport, WorkspaceRequest,
};
use nexus_services::api::Action;
use nexus_services::{Caller, DelegatedRights, WorkspaceSource, WorkspaceView};
use parking_lot::Mutex;

use super::VolumeServer;
use super::clients::refusal;
use super::session::{SavedLogin, Shown, export};
use crate::admission::naming::own_mounts;
use crate::runs::{Runs, SessionFiles, WorkspaceClient};

/// How often a session reads when its branch expires.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// A client's wish, with who the client is.
pub(super) struct Opening<'a> {
    pub server: &'a VolumeServer,
    pub caller: &'a Caller,
    pub request: &'a WorkspaceRequest,
    /// The id of the branch that the client's token is limited to.
    pub token_branch: Option<u64>,
    /// Set if the previous daemon has admitted it.
    pub saved: Option<&'a SavedLogin>,
}

/// Tells the client why it cannot have what it has named.
fn explain(error: impl Into<CodedError>) -> Refusal {
    let error = error.into();
    match error.code() {
        ErrorCode::Unavailable | ErrorCode::Busy | ErrorCode::TimedOut => Refusal::Unavailable(error.to_string()),
        _ => Refusal::Denied(error.to_string()),
    }
}

fn explain_service(error: nexus_services::Error) -> Refusal {
    if matches!(error, nexus_services::Error::Refused(_)) { explain(error) } else { refusal(error) }
}

fn denied(reason: &str) -> Refusal {
    Refusal::Denied(reason.to_owned())
}

/// Keeps `more` until the session has ended.
fn holding(export: Export, more: impl Send + Sync + 'static) -> Export {
    Export { guard: Box::new((export.guard, more)), ..export }
}

/// Drops `end` when the session has ended, while other mounts still hear of the changes that this makes.
fn ending_with(export: Export, end: impl Send + Sync + 'static) -> Export {
    Export { guard: Box::new((end, export.guard)), ..export }
}

impl Opening<'_> {
    /// Returns `None` for a client that wants the live view of its token.
    pub(super) fn open(&self) -> Result<Option<WorkspaceExport>, Refusal> {
        let confinement: Confinement = match &self.request.confinement[..] {
            [] => Confinement::default(),
            json => serde_json::from_slice(json).map_err(|_| denied("the server does not know the run's rules"))?,
        };
        let source = match (self.token_branch, &self.request.workspace) {
            (Some(id), _) => WorkspaceSource::TokenBranch(id),
            (None, Some(Workspace::Branch(name))) => WorkspaceSource::Branch(name),
            (None, Some(Workspace::Snapshot(name))) => WorkspaceSource::Snapshot(name),
            (None, None) if self.request.confinement.is_empty() => return Ok(None),
            (None, None) => return self.open_run(&confinement).map(Some),
        };
        match &self.request.workspace {
            Some(workspace) if self.caller.principal.is_none() && self.request.confinement.is_empty() => {
                self.open_for_owner(workspace).map(Some)
            }
            _ => self.open_view(source, &confinement).map(Some),
        }
    }

    fn export(&self, shown: Shown<'_>, read_only: bool) -> Result<Export, Refusal> {
        export(&*self.server.served().mounts, shown, &self.request.subdir, read_only, self.saved)
    }

    fn open_view(&self, source: WorkspaceSource<'_>, confinement: &Confinement) -> Result<WorkspaceExport, Refusal> {
        let volume = &self.server.served().volume;
        let services = volume.service_manager();
        // Before opening it, which would disturb the client of a newer branch with that name.
        if let (WorkspaceSource::Branch(name), Some(previous)) = (source, self.request.previous_id) {
            let ids = volume.snapshots().branch_ids().map_err(explain)?;
            if !ids.iter().any(|(other, id)| other == name && u128::from(*id).to_be_bytes() == previous) {
                return Err(denied("the client's branch has been removed, or replaced by another"));
            }
        }
        let mounts = own_mounts(&*self.server.served().mounts);
        let opened = services.open_workspace(self.caller, source, &confinement.scope, mounts);
        let (mut opened, warnings) = opened.map_err(explain_service)?;
        opened.view = opened.view.with_quota(confinement.quota_bytes);
        let (workspace, id) = match source {
            WorkspaceSource::Snapshot(name) => (Workspace::Snapshot(name.to_owned()), snapshot_id(&opened)),
            _ => (Workspace::Branch(opened.branch.clone()), u128::from(opened.branch_id)),
        };
        if self.request.workspace.as_ref().is_some_and(|asked| *asked != workspace) {
            return Err(Refusal::Denied(format!("the token opens only {workspace}")));
        }
        // An expired branch can still be reviewed. A writer that comes back is refused, and so keeps its unsent changes.
        let is_new = self.request.previous_id.is_none() && self.saved.is_none() && self.request.confinement.is_empty();
        let has_expired = volume.snapshots().notes().kept_until(opened.branch_id).is_some();
        let is_review = has_expired && self.token_branch.is_none() && (is_new || self.request.read_only);
        let read_only = self.request.read_only || is_review || matches!(workspace, Workspace::Snapshot(_));
        let watch = Watch {
            volume: volume.clone(),
            caller: self.caller.clone(),
            branch: opened.branch_id,
            is_review,
            readable: self.token_branch.is_none().then_some(opened.dir),
            last: Mutex::default(),
        };
        watch.check_expiry()?;
        let mut overlay_end = None;
        if let Some(number) = confinement.run {
            let (Workspace::Branch(name) | Workspace::Snapshot(name)) = &workspace;
            let client = WorkspaceClient { runs: &self.server.runs, volume, caller: self.caller, name };
            let first = confinement.scope.write.iter().chain(&confinement.scope.read).next();
            let project = first.map_or(Path::new("/"), |path| &path.0);
            let files = SessionFiles {
                branch_id: opened.branch_id,
                top: &opened.path,
                project,
                is_read_only: read_only,
                warnings,
            };
            let (view, end) = client.with_overlay(opened.view, number, files).map_err(explain)?;
            opened.view = view;
            overlay_end = Some(end);
        }
        let export = self.export(Shown::View { view: &opened.view, top: &opened.path }, read_only)?;
        if let Some(number) = confinement.run {
            self.server.runs.follow_in_client(number, self.request.cache.clone());
        }
        let delegator = self.request.client.map(|client| -> Result<Box<dyn Delegator>, Refusal> {
            let principal = self.caller.principal.as_deref().unwrap_or("owner");
            let changes =
                volume.snapshots().notes().client_changes(&opened.branch, client, principal).map_err(explain)?;
            // The client could not tell the owner of a new file where a zone translates ids.
            let zone = volume.fs().router().zone(export.root.zone()).map_err(explain)?;
            let may_write =
                !read_only && confinement.quota_bytes.is_none() && zone.owners().map_err(explain)?.is_none();
            Ok(Box::new(BranchDelegator { changes, rights: services.delegated_rights(&opened.view), may_write }))
        });
        Ok(WorkspaceExport {
            fork: Some(Fork { id: id.to_be_bytes(), description: workspace.to_string(), forked: opened.forked }),
            delegator: delegator.transpose()?,
            check: Box::new(move |revision| watch.check(revision)),
            export: holding(ending_with(export, overlay_end), opened.closer),
        })
    }

    /// The volume's owner has no view, and needs no service.
    fn open_for_owner(&self, workspace: &Workspace) -> Result<WorkspaceExport, Refusal> {
        let manager = self.server.served().volume.snapshots();
        let (top, branch) = match workspace {
            Workspace::Branch(name) => manager.open_branch(name).map(|branch| (branch.root(), Some(branch))),
            Workspace::Snapshot(name) => manager.open_snapshot(&name.as_str().into()).map(|top| (top, None)),
        }
        .map_err(explain)?;
        let export = self.export(Shown::Whole { top }, self.request.read_only || branch.is_none())?;
        let zone = export.volume.router().zone(top.zone()).map_err(explain)?;
        let fork = Fork { id: zone.info().id, description: workspace.to_string(), forked: Timestamp::default() };
        let export = holding(export, branch);
        Ok(WorkspaceExport { export, fork: Some(fork), delegator: None, check: Box::new(|_| Ok(())) })
    }

    fn open_run(&self, confinement: &Confinement) -> Result<WorkspaceExport, Refusal> {
        let services = self.server.volume().service_manager();
        let runs = &self.server.runs;
        let number = confinement.run.ok_or_else(|| denied("rules without a run need a branch or snapshot"))?;
        let run = runs.own(services, self.caller, number).map_err(explain)?;
        let view = services.open_view(&format!("agent:{}", run.agent), Some(run.generation));
        let view = view.map_err(explain_service)?.with_quota(confinement.quota_bytes);
        runs.resume(number).map_err(explain)?;
        runs.observe(&view, &run.agent, run.generation);
        let end = RunEnd {
            close_view: Mutex::new(Some(Box::new(view.closer()))),
            runs: runs.clone(),
            agent: run.agent,
            generation: run.generation,
        };
        let top = Path::new("/");
        let view = runs.with_overlay(view, &end.agent, end.generation, top).map_err(explain)?;
        let export = self.export(Shown::View { view: &view, top }, self.request.read_only)?;
        runs.follow_in_client(number, self.request.cache.clone());
        Ok(WorkspaceExport {
            export: ending_with(export, end),
            fork: None,
            delegator: None,
            check: Box::new(|_| Ok(())),
        })
    }
}

/// Each session of a snapshot has a temporary branch of its own, whose id would tell nothing.
fn snapshot_id(opened: &WorkspaceView) -> u128 {
    let Timestamp { sec, nsec } = opened.forked;
    u128::from(sec.unsigned_abs()) << 64 | u128::from(nsec) << 32 | u128::from(opened.dir.zone().0)
}

/// Ends a run when its session does.
struct RunEnd {
    close_view: Mutex<Option<Box<dyn FnOnce() + Send>>>,
    runs: Arc<Runs>,
    agent: String,
    generation: u64,
}

impl Drop for RunEnd {
    fn drop(&mut self) {
        self.runs.finish_overlay(&self.agent, self.generation);
        self.close_view.get_mut().take().into_iter().for_each(|close| close());
        self.runs.view_closed(&self.agent, self.generation);
    }
}

/// Finds out whether a session may go on.
struct Watch {
    volume: Arc<Volume>,
    caller: Caller,
    branch: u64,
    /// Whether the session only reads a branch that has expired.
    is_review: bool,
    /// The directory that the caller must be able to read all of.
    readable: Option<FileId>,
    last: Mutex<Option<Checked>>,
}

struct Checked {
    revision: u64,
    at: Instant,
}

impl Watch {
    fn check(&self, revision: u64) -> Result<(), Refusal> {
        let mut last = self.last.lock();
        let has_same_rights = last.as_ref().is_some_and(|last| last.revision == revision);
        if has_same_rights && last.as_ref().is_some_and(|last| last.at.elapsed() < EXPIRY_INTERVAL) {
            return Ok(());
        }
        if let Some(dir) = self.readable.filter(|_| !has_same_rights) {
            self.volume.service_manager().require_subtree(&self.caller, dir, Action::Read).map_err(refusal)?;
        }
        self.check_expiry()?;
        *last = Some(Checked { revision, at: Instant::now() });
        Ok(())
    }

    fn check_expiry(&self) -> Result<(), Refusal> {
        let notes = self.volume.snapshots().notes();
        if self.is_review || notes.kept_until(self.branch).is_none() {
            return Ok(());
        }
        Err(denied(notes.expiry_warning(self.branch).as_deref().unwrap_or("the branch has expired")))
    }
}

/// Passes what a session does on to the notes of its branch.
pub(super) struct BranchObserver {
    pub volume: Arc<Volume>,
    pub session: ClientSession,
    /// Whether the client's user ids are those of another machine.
    pub is_remote: bool,
}

impl Observer for BranchObserver {
    fn open(&self, handle: u64, open: &mut dyn FnMut() -> Option<FileId>) {
        self.session.open(handle, open);
    }

    fn emptied(&self, file: FileId) {
        self.session.emptied(file);
    }

    fn take_over(&self, file: FileId) {
        self.session.take_over(file);
    }

    fn interrupted(&self, handle: u64) {
        self.session.interrupted(handle);
    }

    fn close(&self, handle: u64) {
        self.session.close(handle);
    }

    fn created_as(&self, uid: u32, gid: u32) {
        if self.is_remote {
            self.session.created_as(uid, gid);
        }
    }

    fn warning(&self) -> Option<String> {
        self.volume.snapshots().notes().expiry_warning(self.session.branch())
    }
}

struct BranchDelegator {
    changes: ClientChanges,
    rights: DelegatedRights,
    may_write: bool,
}

impl Delegator for BranchDelegator {
    fn ruled_names(&self) -> Result<Vec<Vec<u8>>, Refusal> {
        if !self.changes.is_alone() {
            return Err(denied("somebody else has the branch open"));
        }
        self.rights.ruled_names().map_err(refusal)
    }

    fn rights(&self, file: FileId) -> FileRights {
        let allowed = self.rights.allowed(file);
        FileRights { read: allowed.is_some(), write: self.may_write && allowed == Some(Action::Write) }
    }

    fn record_prefetch(&self, file: FileId) -> nexus_kernel::Result<()> {
        self.rights.record_prefetch(file).map_err(|error| nexus_kernel::Error::Unavailable(error.to_string()))
    }

    fn reserve(&self, sequence: u64, count: usize) -> nexus_kernel::Result<Vec<u64>> {
        self.changes.reserve(sequence, count)
    }

    fn apply(
        &self,
        sequence: u64,
        time: Timestamp,
        ino: Option<u64>,
        change: &mut dyn FnMut() -> nexus_kernel::Result<()>,
    ) -> nexus_kernel::Result<()> {
        self.changes.apply(sequence, time, ino, change)
    }

    fn apply_awaited(&self, change: &mut dyn FnMut() -> nexus_kernel::Result<()>) -> nexus_kernel::Result<()> {
        self.changes.apply_awaited(change)
    }

    fn check(&self) -> nexus_kernel::Result<()> {
        self.changes.check()
    }

    fn applied(&self) -> Option<u64> {
        self.changes.applied()
    }

    fn is_changing(&self) -> bool {
        self.changes.is_changing()
    }

    fn finish(&self) -> nexus_kernel::Result<()> {
        self.changes.finish()
    }

    fn lose(&self, reason: &str) -> nexus_kernel::Result<()> {
        self.changes.lose(reason)
    }
}
