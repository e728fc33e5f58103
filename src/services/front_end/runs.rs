//! Starts runs, adds checkpoints to them, undoes them and records their connections, for the server that numbers them.

use nexus_kernel::FileId;
use nexus_kernel::model::{Author, JournalEntry};

use super::Services;
use crate::agents::{Limits, NewRun, RunPoint, Survey, UndoOptions, store};
use crate::api::{Action, Connection, Containment, RawPath, RunInfo, Scope, UndoInfo};
use crate::error::{Error, Result, refused};
use crate::event_log::EventLog;
use crate::host::MountMap;
use crate::namespaces::{Namespaces, Viewpoint};
use crate::principal::{Caller, Principal};
use crate::steps::Revert;
use crate::tracked::Tracked;

/// A run to start; see [`Request::StartRun`](crate::api::Request::StartRun).
pub struct RunStart<'a> {
    /// The agent's name.
    pub agent: &'a str,
    /// For whom it works, if not for the caller.
    pub owner: Option<&'a str>,
    /// The run's own limits.
    pub scope: &'a Scope,
    /// The volume's branch that it works on.
    pub branch: Option<&'a str>,
    /// For how long it can be undone.
    pub keep_sec: u64,
    /// The directory of the host that it works in.
    pub tracked: Option<&'a Tracked>,
}

/// A run that is ready for its view.
pub struct StartedRun {
    /// Its generation and snapshots.
    pub info: RunInfo,
    /// About the rules in its tracked directory.
    pub warnings: Vec<String>,
}

impl Services {
    /// Starts a run. Below admin, it must be of one of the caller's agents, and in the volume's live files.
    pub fn begin_run(&self, caller: &Caller, start: &RunStart<'_>, mounts: &MountMap) -> Result<StartedRun> {
        self.load_for(caller, Namespaces::NAME)?;
        if !caller.is_admin() && (start.tracked.is_some() || start.branch.is_some()) {
            return Err(Error::Denied("only an admin may start such a run".into()));
        }
        let owner = start.owner.map(|text| self.represented(caller, text)).transpose()?;
        let (owner, limits) = self.owner_and_limits(caller, start.agent, owner)?;
        let tree = self.tree.clone().with_tracked(start.tracked.cloned());
        let viewpoint = if caller.is_admin() { Viewpoint::unlimited(tree) } else { self.viewpoint(caller)? };
        let parent = matches!(owner, Principal::Agent(_)) && start.tracked.is_none();
        let parent = parent.then(|| self.namespaces.viewpoint(&owner)).transpose()?;
        let mut limits = Limits::new(start.scope, &viewpoint, parent.as_ref(), mounts)?.within(limits.as_ref());
        let survey = Survey::new(&limits, &viewpoint, mounts)?;
        let warnings = start.tracked.map(|_| survey.warnings(&viewpoint, &*self.host, true)).transpose()?;
        let derived = survey.into_rules()?;
        limits.rules.extend(derived);
        let RunStart { agent, branch, keep_sec, .. } = *start;
        let run = NewRun { agent, owner: &owner, limits, branch, keep_sec, is_tracked: start.tracked.is_some() };
        let info = self.agents.start_run(&run, mounts)?;
        self.namespaces.track(agent, start.tracked.cloned());
        Ok(StartedRun { info, warnings: warnings.unwrap_or_default() })
    }

    /// Returns the owner of the agent that is to run, and the limits that it was registered with.
    fn owner_and_limits(
        &self,
        caller: &Caller,
        name: &str,
        owner: Option<Principal>,
    ) -> Result<(Principal, Option<Limits>)> {
        match store::named(&mut self.db.read()?, name)? {
            None => Ok((owner.map_or_else(|| caller.identity(), Ok)?, None)),
            Some(_) if self.managed_agent(caller, name).is_err() && !caller.is_admin() => {
                Err(refused!(AlreadyExists, "agent {name:?} is not one of yours").hint("choose another name"))
            }
            Some(agent) if owner.is_none_or(|owner| owner == agent.owner) => Ok((agent.owner, agent.record.limits)),
            Some(agent) => Err(refused!(AlreadyExists, "agent {name:?} belongs to {}", agent.owner)
                .hint("leave --for out, or choose another name")),
        }
    }

    /// Returns the owner of the agent that is to run, and the run's own limits.
    pub(super) fn run_limits(
        &self,
        caller: &Caller,
        name: &str,
        owner: Option<Principal>,
        scope: &Scope,
        mounts: &MountMap,
    ) -> Result<(Principal, Limits)> {
        let (owner, registered) = self.owner_and_limits(caller, name, owner)?;
        let limits = self.limits(caller, &owner, scope, mounts)?.within(registered.as_ref());
        Ok((owner, self.surveyed(caller, limits, mounts)?))
    }

    /// The network rules and resource limits that a new run of an agent can only narrow.
    pub fn inherited_containment(&self, caller: &Caller, agent: &str, owner: Option<&str>) -> Result<Vec<Containment>> {
        self.load_for(caller, Namespaces::NAME)?;
        let owner = owner.map(|text| self.represented(caller, text)).transpose()?;
        let (owner, registered) = self.owner_and_limits(caller, agent, owner)?;
        let registered = registered.unwrap_or_default();
        registered.check_known()?;
        let mut all = registered.containment;
        all.extend(self.namespaces.viewpoint(&owner)?.containment());
        Ok(all)
    }

    /// Takes further snapshots for a run in progress, and returns their names.
    pub fn add_checkpoint(&self, agent: &str, generation: u64, keep_sec: u64) -> Result<Vec<String>> {
        self.agents.add_checkpoint(agent, generation, keep_sec)
    }

    /// Undoes what a run has done since one of its points, or only at some paths. The caller must have checked whose run
    /// it is, and be able to write all that it could.
    pub fn undo_from(
        &self,
        caller: &Caller,
        point: RunPoint<'_>,
        paths: &[RawPath],
        dry_run: bool,
        mounts: &MountMap,
    ) -> Result<UndoInfo> {
        self.load(Namespaces::NAME)?;
        let paths = Some(paths).filter(|paths| !paths.is_empty());
        let options = UndoOptions {
            agent: point.agent,
            last: false,
            point: Some(point),
            dry_run,
            force: false,
            paths,
            part: None,
        };
        self.agents.undo(&options, &|dir| self.require_subtree(caller, dir, Action::Write), mounts)
    }

    /// Undoes some paths as [`Services::undo_from`] does, and takes what the run found where others have changed them too.
    pub fn force_undo_from(
        &self,
        caller: &Caller,
        point: RunPoint<'_>,
        paths: &[RawPath],
        dry_run: bool,
        mounts: &MountMap,
    ) -> Result<UndoInfo> {
        self.load(Namespaces::NAME)?;
        let options = UndoOptions {
            agent: point.agent,
            last: false,
            point: Some(point),
            dry_run,
            force: true,
            paths: Some(paths),
            part: None,
        };
        self.agents.undo(&options, &|dir| self.require_subtree(caller, dir, Action::Write), mounts)
    }

    /// Takes back a step or some hunks of the run that began at `start`, under the conditions of [`Services::undo_from`].
    pub fn revert(
        &self,
        caller: &Caller,
        start: RunPoint<'_>,
        part: Revert<'_>,
        paths: &[RawPath],
        dry_run: bool,
        mounts: &MountMap,
    ) -> Result<UndoInfo> {
        self.load(Namespaces::NAME)?;
        let paths = Some(paths).filter(|paths| !paths.is_empty());
        let options = UndoOptions {
            agent: start.agent,
            last: false,
            point: Some(start),
            dry_run,
            force: part.force,
            paths,
            part: Some(part),
        };
        self.agents.undo(&options, &|dir| self.require_subtree(caller, dir, Action::Write), mounts)
    }

    /// Returns the records that say what is left to undo of a run. A redo puts back those that its undo has changed.
    pub fn undo_records(&self, agent: &str, generation: u64) -> Result<Vec<String>> {
        self.load(Namespaces::NAME)?;
        self.agents.undo_records(agent, generation)
    }

    /// Returns the directories of which each step of a run needs a snapshot.
    pub fn versioned_dirs(&self, agent: &str, generation: u64) -> Result<Vec<FileId>> {
        self.agents.versioned_dirs(agent, generation)
    }

    /// Closes the view of a run, and records its end. The caller has checked who asks for that.
    pub fn end_run(&self, agent: &str, generation: u64) -> Result<()> {
        self.namespaces.end_run(agent, generation)
    }

    /// Returns what the user should know of a run that has started.
    pub fn run_warnings(&self, agent: &str, generation: u64, mounts: &MountMap) -> Result<Vec<String>> {
        self.agents.run_warnings(agent, generation, mounts)
    }

    /// Lifts patterns and files in a run that is in progress.
    pub fn lift_in_run(&self, agent: &str, generation: u64, rules: &[String], mounts: &MountMap) -> Result<()> {
        self.agents.lift(agent, generation, rules, mounts)
    }

    /// Records the connections of a run.
    pub fn record_connections(&self, agent: &str, generation: u64, connections: &[Connection]) -> Result<()> {
        let author = Some(Author { principal: Principal::Agent(agent.to_owned()).to_string(), generation });
        connections.iter().try_for_each(|connection| {
            let (op, detail) = (connection.op().to_owned(), connection.to_string());
            self.log.note(JournalEntry { author: author.clone(), op, detail, ..JournalEntry::default() })
        })
    }
}
