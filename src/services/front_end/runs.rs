//! Starts runs, adds checkpoints to them, undoes them and records their connections, for the server that numbers them.

use nexus_kernel::FileId;
use nexus_kernel::model::{Author, JournalEntry};

use crate::agents::{RunPoint, UndoOptions};
use crate::api::{Action, Connection, Containment, RawPath, UndoInfo};
use crate::error::Result;
use crate::host::MountMap;
use crate::manager::Services;
use crate::namespaces::{self, Namespaces, RunStart, StartedRun};
use crate::parts::Call;
use crate::principal::{Caller, Principal};
use crate::steps::Revert;

/// What [`Services::undo_from`] takes back.
#[derive(Clone, Copy)]
pub enum UndoExtent<'a> {
    /// All that does not conflict with the changes of others.
    All,
    /// Only the named paths, also where others have changed them too.
    Forced,
    /// A step or some hunks of the run that began at the point.
    Part(Revert<'a>),
}

impl Services {
    /// Starts a run. Below admin, it must be of one of the caller's agents, and in the volume's live files.
    pub fn begin_run(&self, caller: &Caller, start: &RunStart<'_>, mounts: &MountMap) -> Result<StartedRun> {
        namespaces::begin_run(Call { mounts, ..self.call(caller) }, start)
    }

    /// The network rules and resource limits that a new run of an agent can only narrow.
    pub fn inherited_containment(&self, caller: &Caller, agent: &str, owner: Option<&str>) -> Result<Vec<Containment>> {
        self.call(caller).load(Namespaces::NAME)?;
        let (owner, registered) = self.call(caller).owner_and_limits(agent, owner)?;
        let registered = registered.unwrap_or_default();
        registered.check_known()?;
        let mut all = registered.containment;
        all.extend(self.parts.namespaces.viewpoint(&owner)?.containment());
        Ok(all)
    }

    /// Takes further snapshots for a run in progress, and returns their names.
    pub fn add_checkpoint(&self, agent: &str, generation: u64, keep_sec: u64) -> Result<Vec<String>> {
        self.parts.agents.add_checkpoint(agent, generation, keep_sec)
    }

    /// Undoes what a run has done since one of its points, or only at some paths. The caller must have checked whose run
    /// it is, and be able to write all that it could.
    pub fn undo_from(
        &self,
        caller: &Caller,
        point: RunPoint<'_>,
        extent: UndoExtent<'_>,
        paths: &[RawPath],
        dry_run: bool,
        mounts: &MountMap,
    ) -> Result<UndoInfo> {
        self.load(Namespaces::NAME)?;
        let named = Some(paths).filter(|paths| !paths.is_empty());
        let (force, part, paths) = match extent {
            UndoExtent::All => (false, None, named),
            UndoExtent::Forced => (true, None, Some(paths)),
            UndoExtent::Part(part) => (part.force, Some(part), named),
        };
        let options = UndoOptions { agent: point.agent, last: false, point: Some(point), dry_run, force, paths, part };
        self.parts.agents.undo(&options, &|dir| self.require_subtree(caller, dir, Action::Write), mounts)
    }

    /// Returns the records that say what is left to undo of a run. A redo puts back those that its undo has changed.
    pub fn undo_records(&self, agent: &str, generation: u64) -> Result<Vec<String>> {
        self.load(Namespaces::NAME)?;
        self.parts.agents.undo_records(agent, generation)
    }

    /// Returns the directories of which each step of a run needs a snapshot.
    pub fn versioned_dirs(&self, agent: &str, generation: u64) -> Result<Vec<FileId>> {
        self.parts.agents.versioned_dirs(agent, generation)
    }

    /// Closes the view of a run, and records its end. The caller has checked who asks for that.
    pub fn end_run(&self, agent: &str, generation: u64) -> Result<()> {
        self.parts.namespaces.end_run(agent, generation)
    }

    /// Returns what the user should know of a run that has started.
    pub fn run_warnings(&self, agent: &str, generation: u64, mounts: &MountMap) -> Result<Vec<String>> {
        self.parts.agents.run_warnings(agent, generation, mounts)
    }

    /// Lifts patterns and files in a run that is in progress.
    pub fn lift_in_run(&self, agent: &str, generation: u64, rules: &[String], mounts: &MountMap) -> Result<()> {
        self.parts.agents.lift(agent, generation, rules, mounts)
    }

    /// Records the connections of a run.
    pub fn record_connections(&self, agent: &str, generation: u64, connections: &[Connection]) -> Result<()> {
        let author = Some(Author { principal: Principal::Agent(agent.to_owned()).to_string(), generation });
        connections.iter().try_for_each(|connection| {
            let (op, detail) = (connection.op().to_owned(), connection.to_string());
            self.parts.log.note(JournalEntry { author: author.clone(), op, detail, ..JournalEntry::default() })
        })
    }
}
