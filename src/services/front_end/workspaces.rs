//! Opens branches and snapshots for the clients of a server. Their views are those of tasks, as for a worker's ticket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::{FileId, Timestamp};

use crate::agents::{Limits, Survey, store};
use crate::api::hooks::Phase;
use crate::api::{Action, Connection, Containment, RawPath, Scope};
use crate::auth::users;
use crate::error::{Error, Result, refused};
use crate::hooks::Hooks;
use crate::host::{Host, MountMap};
use crate::manager::Services;
use crate::namespaces::{Namespaces, View, ViewSession, Viewpoint};
use crate::principal::{Caller, Principal};
use crate::tasks::{Task, TempBranch};
use crate::tree::FileKey;

/// What a client wants to see in place of the live files.
#[derive(Clone, Copy, Debug)]
pub enum WorkspaceSource<'a> {
    /// The branch with this name. The caller must be able to read its directory and everything below that.
    Branch(&'a str),
    /// The snapshot with this name, for which the same holds.
    Snapshot(&'a str),
    /// The branch with this id, which the caller's token stands for.
    TokenBranch(u64),
}

/// The result of [`Services::find_workspace`].
pub struct FoundWorkspace {
    pub name: String,
    /// From the volume's root.
    pub directory: PathBuf,
    /// Stands for that very directory, and for the user that the caller is or works for.
    pub project_id: String,
}

/// The view of a branch or snapshot.
pub struct WorkspaceView {
    /// The view, in which the branch is at `path`. That of a snapshot must be served read-only.
    pub view: View,
    /// The directory that it was made of.
    pub dir: FileId,
    /// The path of that, from the volume's root.
    pub path: PathBuf,
    /// The name of the branch. A snapshot is shown through a temporary one.
    pub branch: String,
    /// The id of that.
    pub branch_id: u64,
    /// When its files were copied.
    pub forked: Timestamp,
    /// Closes the view when it is dropped.
    pub closer: WorkspaceCloser,
}

/// Keeps a [`WorkspaceView`] open.
pub struct WorkspaceCloser {
    session: Arc<ViewSession>,
    _temporary: Option<TempBranch>,
}

impl Drop for WorkspaceCloser {
    fn drop(&mut self) {
        self.session.close();
    }
}

/// The rights of a view, as a delegation passes them on to a client.
pub struct DelegatedRights {
    session: Arc<ViewSession>,
    hooks: Arc<Hooks>,
    has_foreign_layers: bool,
}

impl DelegatedRights {
    /// Returns texts of which each name that the rules treat specially has one. Fails with [`Error::Denied`] if the server
    /// has to decide each call.
    pub fn ruled_names(&self) -> Result<Vec<Vec<u8>>> {
        let table = self.hooks.table()?;
        let principal = self.session.principal.to_string();
        let mut guards = Phase::FILE_GUARDS.into_iter().flat_map(|phase| table.of(phase));
        if self.has_foreign_layers || guards.any(|guard| guard.hook.applies_to(&principal)) {
            return Err(Error::Denied("a hook or service guards its file operations".into()));
        }
        self.session.viewpoint()?.ruled_names()
    }

    /// The most that may be done with a file without asking. Writing to a directory includes all new names below it that
    /// are not ruled. A denial is not recorded.
    pub fn allowed(&self, file: FileId) -> Option<Action> {
        let rights = self.session.viewpoint().and_then(|view| view.delegated_rights(file)).ok()?;
        [Action::Write, Action::Read].into_iter().find(|action| rights.read && rights.allows(*action))
    }

    /// Records that a file is sent to the client without an open. Fails if it may not be read.
    pub fn record_prefetch(&self, file: FileId) -> Result<()> {
        self.session.record_prefetch(file)
    }
}

/// What a caller may change in the live files.
pub struct WriteRights(Viewpoint);

impl WriteRights {
    /// Whether it may change a file, or the entries of a directory.
    pub fn may_change(&self, file: FileId) -> bool {
        self.0.rights(file).is_ok_and(|rights| rights.write)
    }

    /// Whether it may change what is or would be at a path below `dir`.
    pub fn may_change_path(&self, dir: FileId, path: &Path) -> bool {
        self.0.rights_at(dir, path).is_ok_and(|rights| rights.write)
    }

    /// Whether a directory can move between two paths below `dir` without taking its files into or out of a rule.
    pub fn may_move_directory(&self, dir: FileId, from: &Path, to: &Path) -> bool {
        let places = self.0.place_at(dir, from).ok().zip(self.0.place_at(dir, to).ok());
        places.is_some_and(|(from, to)| from.standing.rules.continues_like(&to.standing.rules))
    }
}

impl Services {
    /// Opens the caller's view of a branch or snapshot. `scope` narrows it, and its paths start at their top. If it
    /// holds changes, the warnings about it are returned too. `own_mounts` are those of the server.
    pub fn open_workspace(
        &self,
        caller: &Caller,
        source: WorkspaceSource<'_>,
        scope: &Scope,
        own_mounts: MountMap,
    ) -> Result<(WorkspaceView, Vec<String>)> {
        let (mut branch, dir) = self.name_and_directory(caller, source)?;
        let mut temporary = None;
        if let WorkspaceSource::Snapshot(name) = source {
            // A server without hooks and jobs has no other occasion.
            let _ = self.parts.tasks.sweep();
            branch.clone_from(&temporary.insert(self.parts.tasks.branch(dir, Some(name), None)?).name);
        }
        let path = self.parts.tree.path(dir)?;
        let ids = self.parts.host.branch_ids()?;
        let branch_id = ids.into_iter().find(|(name, _)| *name == branch).map_or(0, |(_, id)| id);
        let forked = self.parts.host.branch_point(&branch)?;
        let identity = self.call(caller).identity()?;
        let mut task = Task {
            branch: Some(branch.clone()),
            workspace: Some(if let WorkspaceSource::Snapshot(name) = source {
                name.to_owned()
            } else {
                branch.clone()
            }),
            is_snapshot: temporary.is_some(),
            ..Task::new(identity)
        };
        let mut warnings = Vec::new();
        if *scope != Scope::default() {
            let mounts = MountMap::new([("/".into(), path.clone())]).on_server(own_mounts);
            let whole = self.parts.tasks.open(&task)?;
            let limits = whole
                .session()
                .viewpoint()
                .and_then(|viewpoint| narrowed(&viewpoint, &*self.parts.host, &mounts, scope, &mut warnings));
            whole.closer()();
            task.limits.push(limits?);
        }
        let view = self.parts.tasks.open(&task)?;
        let closer = WorkspaceCloser { session: view.session().clone(), _temporary: temporary };
        // The name may have passed to another branch meanwhile.
        if !self.parts.host.branch_ids()?.contains(&(branch.clone(), branch_id))
            || matches!(source, WorkspaceSource::TokenBranch(id) if id != branch_id)
        {
            return Err(refused!(Conflict, "the branch has been replaced while it was opened"));
        }
        Ok((WorkspaceView { view, dir, path, branch, branch_id, forked, closer }, warnings))
    }

    /// Describes a branch or snapshot that the caller may open.
    pub fn find_workspace(&self, caller: &Caller, source: WorkspaceSource<'_>) -> Result<FoundWorkspace> {
        let (name, dir) = self.name_and_directory(caller, source)?;
        let FileKey { zone, ino } = self.parts.tree.key(dir)?;
        let user = self.lineage(caller)?.pop().filter(|top| top.starts_with("user:")).unwrap_or_default();
        let project_id = format!("{:x}-{ino} {user}", u128::from_be_bytes(zone));
        Ok(FoundWorkspace { name, directory: self.parts.tree.path(dir)?, project_id })
    }

    fn name_and_directory(&self, caller: &Caller, source: WorkspaceSource<'_>) -> Result<(String, FileId)> {
        self.call(caller).load(Namespaces::NAME)?;
        match source {
            WorkspaceSource::Branch(name) => Ok((name.to_owned(), self.call(caller).readable_branch(name)?)),
            WorkspaceSource::Snapshot(name) => Ok((name.to_owned(), self.readable_snapshot(caller, name)?)),
            WorkspaceSource::TokenBranch(id) => {
                let found = self.parts.host.branch_ids()?.into_iter().find(|(_, other)| *other == id);
                let gone = || Error::Denied("the token's branch has been removed, or is on another server".into());
                let (name, _) = found.ok_or_else(gone)?;
                let dir = self.parts.branch_directory(&name)?;
                Ok((name, dir))
            }
        }
    }

    fn readable_snapshot(&self, caller: &Caller, name: &str) -> Result<FileId> {
        let mut readable = Vec::new();
        for dir in self.parts.host.snapshot_dirs(name)? {
            readable.extend(self.call(caller).may_read_all(dir)?.then_some(dir));
        }
        match readable[..] {
            [dir] => Ok(dir),
            [] => Err(refused!(NotFound, "there is no snapshot {name:?} of a directory that you may read all of")),
            _ => Err(refused!(InvalidInput, "several zones have a snapshot {name:?}").hint("open a branch of one")),
        }
    }

    /// The rights of a view, for a delegation.
    pub fn delegated_rights(&self, view: &View) -> DelegatedRights {
        let has_foreign_layers = view.has_foreign_layers();
        DelegatedRights { session: view.session().clone(), hooks: self.hooks.clone(), has_foreign_layers }
    }

    /// What the caller may change, as it is now.
    pub fn write_rights(&self, caller: &Caller) -> Result<WriteRights> {
        self.call(caller).load(Namespaces::NAME)?;
        self.call(caller).viewpoint().map(WriteRights)
    }

    /// The caller followed by the agents and the user above it, such as `["agent:test", "agent:lead", "user:bob"]`. The
    /// volume's owner is left out.
    ///
    /// What records the lineage of its creator belongs to each caller whose lineage it ends with. That still holds after
    /// the creator is removed, and after another user has taken its name.
    pub fn lineage(&self, caller: &Caller) -> Result<Vec<String>> {
        let mut lineage = vec![caller.identity()?];
        if let Some(Principal::Agent(name)) = lineage.first() {
            let chain = store::chain(&mut self.parts.db.read()?, name)?;
            lineage.extend(chain.into_iter().map(|agent| agent.owner));
        }
        Ok(lineage.iter().filter(|one| **one != Principal::Owner).map(Principal::to_string).collect())
    }

    /// When the caller's user was added, in nanoseconds since 1970. Branches, snapshots and runs record only names, so
    /// those that are older belong to an earlier user of that name.
    pub fn user_since_ns(&self, caller: &Caller) -> Result<i64> {
        match self.lineage(caller)?.last().map(|top| Principal::parse(top)).transpose()? {
            Some(Principal::User(name)) => Ok(users::require(&mut self.parts.db.read()?, &name)?.id),
            _ => Ok(i64::MIN),
        }
    }

    /// Whether anybody has an agent of this name.
    pub fn has_agent(&self, name: &str) -> Result<bool> {
        Ok(store::named(&mut self.parts.db.read()?, name)?.is_some())
    }

    /// Whether the caller is an admin, or `principal` is the caller or one of its agents.
    pub fn acts_for(&self, caller: &Caller, principal: &str) -> Result<bool> {
        self.call(caller).acts_for(principal)
    }

    /// Records the connections of a command that the caller confines on its own machine, and returns the network rules
    /// and limits that it has to apply.
    pub fn report_own_command(&self, caller: &Caller, connections: &[Connection]) -> Result<Vec<Containment>> {
        self.call(caller).load(Namespaces::NAME)?;
        let principal = caller.identity()?;
        let name = principal.to_string();
        connections.iter().for_each(|one| self.parts.log.note_action(&name, one.op(), one.to_string()));
        Ok(self.parts.namespaces.viewpoint(&principal)?.containment())
    }
}

/// Resolves a scope in the branch that `viewpoint` shows.
fn narrowed(
    viewpoint: &Viewpoint,
    host: &dyn Host,
    mounts: &MountMap,
    scope: &Scope,
    warnings: &mut Vec<String>,
) -> Result<Limits> {
    let mut scope = scope.clone();
    if scope.read.is_empty() && scope.write.is_empty() {
        scope.write.push(RawPath("/".into()));
    }
    let mut limits = Limits::new(&scope, viewpoint, None, mounts)?;
    let survey = Survey::new(&limits, viewpoint, mounts)?;
    if limits.holding.needs_overlay() {
        warnings.extend(survey.warnings(viewpoint, host, true)?);
    }
    let derived = survey.into_rules()?;
    limits.rules.extend(derived);
    Ok(limits)
}
