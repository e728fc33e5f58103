//! [`Tasks`]: the views, temporary branches and confined commands of hooks, jobs and manifests.
//!
//! A task differs from a run in that it starts no generation, so that many can work for one agent at once.

pub(crate) mod bundles;
pub(crate) mod reach;
mod restored_zone;
mod rights;
mod runner;
mod stored;

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_kernel::{Error as KernelError, FileId};
use parking_lot::{Mutex, RwLock};

use crate::agents::{AgentRegistry, Limits, Survey, store as agents};
use crate::api::{Blob, Bundle, Exit, HostUser, Launch, Level, RawPath, Scope, SkillRef};
use crate::auth::users;
use crate::db::Db;
use crate::error::{Error, Result, refused};
use crate::host::Host;
use crate::namespaces::{NamespaceManager, View, Viewpoint};
use crate::principal::{Caller, Principal};
use crate::registry::ServiceRegistry;
use crate::tree::Tree;
use crate::util::random;

pub(crate) use restored_zone::RestoredZone;
pub(crate) use rights::{DEFAULT_MOUNT_POINT, confinement};
pub(crate) use runner::Capture;
pub use runner::{Runner, Stream, Watcher};
pub(crate) use stored::{Confinement, Identity, Program};

/// A temporary branch is named with this and 16 hexadecimal digits.
const BRANCH_PREFIX: &str = "nexus-task-";

/// Whether a name is reserved for the temporary branches of jobs, hooks and manifests.
pub fn is_temporary_branch(name: &str) -> bool {
    name.strip_prefix(BRANCH_PREFIX).is_some_and(|id| id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// The rights of one piece of work on this node.
#[derive(Clone)]
pub(crate) struct Task {
    pub identity: Identity,
    /// Each narrows the principal's rights.
    pub limits: Vec<Limits>,
    /// The limits of an earlier run whose work it continues. They replace those of the agent's last run.
    pub run: Option<Limits>,
    /// The branch that is shown in place of its directory. Nothing outside it can be changed.
    pub branch: Option<String>,
    /// The name under which a server's client has opened that, which the log adds to its opens and denials.
    pub workspace: Option<String>,
    /// Whether the branch stands for a snapshot, which must not show the live files of zones and buckets.
    pub is_snapshot: bool,
    pub is_read_only: bool,
    /// What the audit log calls it, if not by its principal.
    pub author: Option<String>,
    /// The hooks that it runs for, outermost first.
    pub hooks: Vec<String>,
    /// The skills that it sees, if not the principal's current ones.
    pub skills: Option<Vec<SkillRef>>,
}

impl Task {
    /// A task with all rights of a principal.
    pub(crate) fn new(identity: Identity) -> Task {
        Task {
            identity,
            limits: Vec::new(),
            run: None,
            branch: None,
            workspace: None,
            is_snapshot: false,
            is_read_only: false,
            author: None,
            hooks: Vec::new(),
            skills: None,
        }
    }
}

/// Prepares and runs tasks.
pub(crate) struct Tasks {
    host: Arc<dyn Host>,
    tree: Tree,
    db: Arc<Db>,
    agents: Arc<dyn AgentRegistry>,
    namespaces: Arc<dyn NamespaceManager>,
    /// Weak, because the registry owns the services that own this.
    registry: Weak<ServiceRegistry>,
    runner: RwLock<Option<Arc<dyn Runner>>>,
    /// The temporary branches in use, each with the task whose work it holds.
    branches: Mutex<HashMap<String, Option<(Task, HostUser)>>>,
}

/// A branch that is removed when this is dropped. Its views must be closed by then.
pub(crate) struct TempBranch {
    pub name: String,
    tasks: Arc<Tasks>,
}

impl Drop for TempBranch {
    fn drop(&mut self) {
        if let Err(error) = self.tasks.host.remove_branch(&self.name) {
            tracing::debug!("a temporary branch will be removed later: {error}");
        }
        self.tasks.branches.lock().remove(&self.name);
    }
}

impl Tasks {
    pub(crate) fn new(
        host: Arc<dyn Host>,
        db: Arc<Db>,
        agents: Arc<dyn AgentRegistry>,
        namespaces: Arc<dyn NamespaceManager>,
        registry: Weak<ServiceRegistry>,
    ) -> Tasks {
        let (tree, runner, branches) = (Tree::new(host.clone()), RwLock::default(), Mutex::default());
        Tasks { host, tree, db, agents, namespaces, registry, runner, branches }
    }

    pub(crate) fn set_runner(&self, runner: Option<Arc<dyn Runner>>) {
        *self.runner.write() = runner;
    }

    pub(crate) fn has_runner(&self) -> bool {
        self.runner.read().is_some()
    }

    /// Returns the current level of a command's adder, and the Unix user of its commands.
    pub(crate) fn adder(&self, added_by: &Identity) -> Result<(Caller, HostUser)> {
        let (principal, mut sql) = (Some(added_by.name.clone()), self.db.read()?);
        match added_by.principal()? {
            Principal::Owner => Ok((Caller::OWNER, HostUser::Own)),
            Principal::User(name) => {
                let user = users::named(&mut sql, &name)?.filter(|user| user.id == added_by.id);
                let user = user.ok_or_else(|| added_by.removed())?.info;
                let unprivileged = user.uid.map_or(HostUser::Nobody, HostUser::Uid);
                let host_user = if user.level == Level::Admin { HostUser::Own } else { unprivileged };
                Ok((Caller { principal, level: user.level, token_id: None }, host_user))
            }
            Principal::Agent(name) => {
                let agent = agents::named(&mut sql, &name)?.filter(|agent| agent.record.id == added_by.id);
                agent.ok_or_else(|| added_by.removed())?.check_active(self.db.clock())?;
                Ok((Caller { principal, level: Level::Agent, token_id: None }, HostUser::Nobody))
            }
        }
    }

    /// Resolves stored rights against today's files.
    pub(crate) fn task(&self, rights: &Confinement) -> Result<Task> {
        let (adder, _) = self.adder(&rights.added_by)?;
        // An admin can name anybody's agent, but may have been demoted since.
        if let (false, Principal::Agent(name)) = (adder.is_admin(), rights.runs_as.principal()?)
            && rights.runs_as != rights.added_by
            && !agents::chain(&mut self.db.read()?, &name)?
                .iter()
                .any(|agent| agent.owner.to_string() == rights.added_by.name)
        {
            return Err(Error::Denied(format!("{} is not an agent of {}", rights.runs_as.name, rights.added_by.name)));
        }
        let (mut scope, mut task) = (rights.scope.clone(), Task::new(rights.runs_as.clone()));
        if scope != Scope::default() {
            if scope.read.is_empty() && scope.write.is_empty() {
                scope.write.push(RawPath("/".into()));
            }
            let viewpoint =
                self.namespaces.viewpoint(&if adder.is_admin() { Principal::Owner } else { adder.identity()? })?;
            let mut limits = Limits::new(&scope, &viewpoint, None, &rights.paths(&self.tree)?)?;
            limits.rules.extend(rights.derived.iter().cloned());
            task.limits.push(limits);
        }
        Ok(task)
    }

    /// Like [`Tasks::task`], but also with the rules that follow from today's files. That walks the command's paths,
    /// which a job can afford and a guard cannot.
    pub(crate) fn surveyed_task(&self, rights: &Confinement) -> Result<Task> {
        let mut task = self.task(rights)?;
        let registered = match task.identity.principal()? {
            Principal::Agent(name) => agents::named(&mut self.db.read()?, &name)?.and_then(|agent| agent.record.limits),
            _ => None,
        };
        let own = task.limits.first().cloned();
        let mut limits = own.unwrap_or_default();
        limits.rules.retain(|rule| rule.origin.is_none());
        if rights.scope.read.is_empty() && rights.scope.write.is_empty() && registered.is_some() {
            limits.anchors.clear();
        }
        let limits = limits.within(registered.as_ref());
        let viewpoint = Viewpoint::unlimited(self.tree.clone());
        let rules = Survey::new(&limits, &viewpoint, &rights.mounts(&self.tree)?)?.into_rules()?;
        if !rules.is_empty() {
            task.limits.push(Limits { anchors: limits.anchors, rules, ..Limits::default() });
        }
        Ok(task)
    }

    /// Returns the directory that holds all that a command can change, if it can change anything.
    pub(crate) fn writable_dir(&self, rights: &Confinement, task: &Task) -> Result<Option<FileId>> {
        let has_paths = !(rights.scope.read.is_empty() && rights.scope.write.is_empty());
        let limits = match task.identity.principal()? {
            Principal::Agent(name) if !has_paths => {
                let mut agent = agents::require(&mut self.db.read()?, &name)?;
                agent.ignore_runs();
                agent.record.limits
            }
            _ => task.limits.first().cloned(),
        };
        limits.map_or(Ok(None), |limits| self.agents.branch_dir(&limits))
    }

    /// Describes how to start a program. `script` is the bundle that came with it.
    pub(crate) fn launch(
        &self,
        program: &Program,
        script: Bundle,
        rights: &Confinement,
        timeout: Duration,
    ) -> Result<Launch> {
        let (adder, user) = self.adder(&rights.added_by)?;
        if adder.level < Level::Operator {
            return Err(Error::Denied(format!(
                "a command needs the level operator, which {} does not have",
                rights.added_by.name
            )));
        }
        // Otherwise a manifest, which an agent may have written, could give its command secrets.
        if program.argv.first().is_some_and(crate::encoding::is_containment) {
            return Err(Error::Denied("a command cannot start with encoded rules".to_owned()));
        }
        let (paths, mounts, mut argv) = (rights.paths(&self.tree)?, rights.mounts(&self.tree)?, program.argv.clone());
        if let Some((pinned, file)) = program.script.as_ref().zip(script.0.first())
            && let Some(argument) = argv.get_mut(pinned.position)
        {
            argument.0 = Path::new(Launch::FILES).join(&file.path.0);
        }
        let dirs = [&rights.dir].into_iter().chain(&rights.scope.write).chain(&rights.scope.read);
        let dirs = dirs.filter_map(|dir| paths.to_volume(&dir.0).ok()).filter(|dir| mounts.mount_of(dir).is_some());
        Ok(Launch {
            argv,
            env: program.env.iter().map(|(name, value)| (name.clone(), RawPath(value.into()))).collect(),
            mount_point: rights.mount_point.clone(),
            subdir: RawPath(paths.to_volume(&rights.subdir.0)?),
            working_dirs: dirs.map(|dir| mounts.show(&dir)).chain([rights.mount_point.clone()]).collect(),
            files: script,
            input: Blob::default(),
            joins_output: false,
            user,
            timeout_ms: timeout.as_millis().try_into().unwrap_or(u64::MAX),
        })
    }

    /// Opens a task's view. The caller must close it.
    pub(crate) fn open(&self, task: &Task) -> Result<View> {
        self.namespaces.open_task(task, &*self.registry.upgrade().ok_or(KernelError::Stale)?)
    }

    /// Runs a command on a task's view.
    pub(crate) fn run(&self, task: &Task, launch: &Launch, watcher: &mut dyn Watcher) -> Exit {
        self.try_run(task, launch, watcher).unwrap_or_else(|error| Exit::Failed(error.to_string()))
    }

    /// Runs a command, or fails if it cannot get its view.
    pub(crate) fn try_run(&self, task: &Task, launch: &Launch, watcher: &mut dyn Watcher) -> Result<Exit> {
        let runner = self.runner.read().clone();
        let runner = runner.ok_or_else(|| {
            refused!(Unsupported, "this program cannot confine commands: only a running nexus-fuse daemon can")
        })?;
        let view = self.open(task)?;
        let mut launch = launch.clone();
        launch.contain(&view.containment()?);
        let exit = runner.run(&launch, &view, watcher);
        view.closer()();
        Ok(exit)
    }

    /// Creates a temporary branch of a directory or of one of its snapshots. `author` is the task that will work on it.
    pub(crate) fn branch(
        self: &Arc<Self>,
        dir: FileId,
        snapshot: Option<&str>,
        author: Option<(Task, HostUser)>,
    ) -> Result<TempBranch> {
        let branch = TempBranch { name: format!("{BRANCH_PREFIX}{:016x}", random()?), tasks: self.clone() };
        self.branches.lock().insert(branch.name.clone(), author);
        self.host.create_branch(dir, &branch.name, snapshot).map(|()| branch)
    }

    /// Returns the task whose work a temporary branch holds.
    pub(crate) fn author_of(&self, branch: &str) -> Option<(Task, HostUser)> {
        self.branches.lock().get(branch).cloned().flatten()
    }

    /// Removes the temporary branches that a crash or an error has left.
    pub(crate) fn sweep(&self) -> Result<()> {
        let mut names = Vec::from_iter(self.host.branch_ids()?.into_iter().map(|(name, _)| name));
        names.retain(|name| is_temporary_branch(name) && !self.branches.lock().contains_key(name));
        names.iter().map(|name| self.host.remove_branch(name)).fold(Ok(()), Result::and)
    }
}
