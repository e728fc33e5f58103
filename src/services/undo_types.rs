//! What the services and the volume tell each other about the undo of a run.

use std::path::PathBuf;

use nexus_kernel::model::JournalEntry;

/// Who made a change, as seen from the run that is being undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    /// The run's agent, or one of its sub-agents.
    Run,
    /// A later run of the same agent, the undo of one of its runs, or a change that has been undone.
    SameAgent,
    /// Anybody else.
    Others,
}

/// A change that was logged after a run began.
#[derive(Clone, Debug)]
pub struct LoggedChange {
    /// Its number in the zone's journal.
    pub number: u64,
    /// Who made it.
    pub party: Party,
    /// What it changed.
    pub entry: JournalEntry,
}

/// What an undo did to a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UndoAction {
    /// The agent had deleted it.
    BroughtBack,
    /// The agent had created it.
    Removed,
    /// The agent had moved it to this path.
    MovedBack(PathBuf),
    /// It is as it was before the run.
    Reverted,
    /// The agent's changes are gone, and those of others are still there.
    Merged,
}

/// A file that an undo changed. Paths start at the zone's root.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UndoChange {
    /// Its path after the undo.
    pub path: PathBuf,
    /// What happened to it.
    pub action: UndoAction,
}

/// Something that the user should know about a directory, such as a branch of a repository that was not set back.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UndoNote {
    /// The directory, from the zone's root.
    pub path: PathBuf,
    /// A sentence without a full stop.
    pub text: String,
}
