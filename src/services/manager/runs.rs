//! Starts runs, adds checkpoints to them, undoes them and records their connections, for the server that numbers them.

use nexus_kernel::model::{Author, JournalEntry};

use super::Services;
use crate::agents::{Limits, NewRun, RunPoint, Survey, UndoOptions, store};
use crate::api::{Connection, Containment, RawPath, RunInfo, Scope, UndoInfo};
use crate::error::{Result, refused};
use crate::event_log::EventLog;
use crate::host::MountMap;
use crate::namespaces::{Namespaces, Rules, Viewpoint};
use crate::principal::{Caller, Principal};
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
    /// Starts a run for an admin.
    pub fn begin_run(&self, caller: &Caller, start: &RunStart<'_>, mounts: &MountMap) -> Result<StartedRun> {
        self.load(Namespaces::NAME)?;
        let owner = start.owner.map(|text| self.represented(caller, text)).transpose()?;
        let (owner, limits) = self.owner_and_limits(caller, start.agent, owner)?;
        let tree = self.tree.clone().with_tracked(start.tracked.cloned());
        let viewpoint = Viewpoint::unlimited(tree);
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
        self.load(Namespaces::NAME)?;
        let owner = owner.map(|text| self.represented(caller, text)).transpose()?;
        let (owner, registered) = self.owner_and_limits(caller, agent, owner)?;
        let mut all = Rules::compile(registered.iter().flat_map(|limits| &limits.rules))?.containment()?;
        all.extend(self.namespaces.viewpoint(&owner)?.containment()?);
        Ok(all)
    }

    /// Takes further snapshots for a run in progress, and returns their names.
    pub fn add_checkpoint(&self, agent: &str, generation: u64, keep_sec: u64) -> Result<Vec<String>> {
        self.agents.add_checkpoint(agent, generation, keep_sec)
    }

    /// Undoes what a run has done since one of its points, or only at some paths. It is for admins only.
    pub fn undo_from(
        &self,
        point: RunPoint<'_>,
        paths: &[RawPath],
        dry_run: bool,
        mounts: &MountMap,
    ) -> Result<UndoInfo> {
        self.load(Namespaces::NAME)?;
        let paths = Some(paths).filter(|paths| !paths.is_empty());
        let options = UndoOptions { agent: point.agent, last: false, point: Some(point), dry_run, paths };
        self.agents.undo(&options, &|_| Ok(()), mounts)
    }

    /// Records the connections of a run.
    pub fn record_connections(&self, agent: &str, generation: u64, connections: &[Connection]) -> Result<()> {
        let author = Some(Author { principal: Principal::Agent(agent.to_owned()).to_string(), generation });
        connections.iter().try_for_each(|connection| {
            let (op, detail) = (Connection::OP.to_owned(), connection.to_string());
            self.log.note(JournalEntry { author: author.clone(), op, detail, ..JournalEntry::default() })
        })
    }
}
