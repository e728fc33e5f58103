//! The requests about numbered runs, and where a user's private volume is.

mod atomic;
mod grants;
mod held;
mod plain_builds;
mod private_folder;
mod steps;
mod timeline;

use nexus_services::api::{Connection, Containment, Scope, UndoInfo};
use serde::{Deserialize, Serialize};

pub use self::atomic::AtomicUndo;
pub use self::grants::{Granted, PortGrant, PortOutcome};
pub use self::held::{Decision, HeldBy, HeldOutcome, HoldReport, HoldStep};
pub use self::plain_builds::{PlainDirectories, PlainDirectory};
pub use self::private_folder::PrivateFolder;
pub use self::steps::{AddedStep, StepCause, StepNews, UndoRecord};
pub use self::timeline::{
    Choice, FileSides, GitCounts, PauseStatus, PickedHunks, RevertScope, RunPart, StepFile, StepStatus, Timeline,
};
use crate::{DiffDetail, PathArgument, PathSelection, RawPath};

/// A request about runs. Below admin, a sender knows only the runs that it or its agents have started.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum RunRequest {
    /// Returns [`RunReply::Inherited`]: the limits that a run of the agent can only narrow.
    Inherit { agent: String, owner: Option<String> },
    /// Starts a run, whose view [`Request::ServeRun`](crate::Request::ServeRun) or a session with a [`Confinement`] then
    /// serves. Returns [`RunReply::Started`].
    Start { run: Box<NewRun> },
    /// Ends a run, and makes its changes durable. Repeating it is harmless. Returns [`RunReply::Run`].
    End { number: u64, counts_changes: bool },
    /// Returns [`RunReply::Runs`], oldest first.
    List,
    /// Returns [`RunReply::Runs`], oldest first. There is at least one.
    Find { runs: RunSelector },
    /// Streams what runs have done since a checkpoint, as [`SnapshotRequest::Diff`](crate::SnapshotRequest::Diff) does.
    Diff { runs: RunSelector, since: u32, selection: PathSelection, detail: DiffDetail },
    /// Returns [`RunReply::Undone`].
    Undo { runs: RunSelector, since: u32, paths: Vec<PathArgument>, dry_run: bool },
    /// Returns the new checkpoint's number as [`RunReply::Checkpoint`].
    Checkpoint { number: u64 },
    /// Allows further hosts, and returns once the run has applied them.
    Allow { number: u64, hosts: Vec<String> },
    /// Allows or publishes a further port, and returns once the run has done so or has failed to.
    AllowPort { number: u64, port: PortGrant },
    /// Records connections, and says what has become of granted ports. Returns [`RunReply::Granted`], of whose hosts the
    /// sender has applied the first `applied`.
    Poll { number: u64, connections: Vec<Connection>, applied: usize, ports: Vec<PortOutcome> },
    /// Sets, if given, how much the saved versions of tracked directories may take. Returns [`RunReply::Space`].
    Limit { limit_bytes: Option<u64> },
    /// Records the connections of a command that the sender confines in a branch under its own name. Returns
    /// [`RunReply::Inherited`]: the limits of the sender.
    Own { connections: Vec<Connection> },
    /// Returns [`RunReply::Workspace`] to the client of a server. A branch's token needs no name.
    FindWorkspace { branch: Option<String>, snapshot: Option<String> },
    /// Returns [`RunReply::Hold`] to the client of a server. A branch's token needs no name.
    Hold { branch: Option<String>, snapshot: Option<String>, step: HoldStep },
    /// Sets how much a branch may grow. `u64::MAX` lifts the limit.
    LimitBranch { name: String, quota_bytes: u64 },
    /// Undoes some paths, and takes what the runs found where others have changed them too. Returns [`RunReply::Undone`].
    ForceUndo { runs: RunSelector, since: u32, paths: Vec<PathArgument>, dry_run: bool },
    /// Returns [`RunReply::Versions`], oldest first. There is at least one.
    Versions { runs: RunSelector, path: PathArgument },
    /// Streams the content of a version, in the parts of a patch.
    Show { number: u64, path: PathArgument, version: u32 },
    /// Removes the saved versions of a finished run in a tracked directory. Returns [`RunReply::Space`].
    DropVersions { number: u64 },
    /// Returns [`RunReply::Notices`] about the held changes that a new run does not see.
    HeldNotices { number: Option<u64> },
    /// Streams held changes, as [`RunRequest::Diff`] does.
    DiffHeld { by: HeldBy, paths: Vec<RawPath>, detail: DiffDetail },
    /// Applies or drops held changes. Returns [`RunReply::Held`].
    Accept { by: HeldBy, paths: Vec<RawPath>, decision: Decision, dry_run: bool },
    /// Lifts patterns, and files by their absolute paths, in a run that is in progress.
    Lift { number: u64, rules: Vec<String> },
    /// Returns [`RunReply::Done`]. The commands of release 0.5.0 ask this before they send [`NewRun::repository`].
    CanLinkRepository,
    /// Begins a step of an active run. Returns [`RunReply::Step`]. Those that its command asks for have limits.
    AddStep { number: u64, cause: StepCause, label: String, from_inside: bool },
    /// Returns [`RunReply::Undos`]: those that a conversation of a run's agent has not been told of, oldest first.
    TakeUndos { number: u64, conversation: String },
    /// Returns [`RunReply::News`]: what a run has held or destroyed since the prompt before its last.
    TakeNews { number: u64 },
    /// Begins `--plain-builds` for a run whose command has not started, and returns [`RunReply::Plain`] for the build
    /// directories that exist. None is ever admitted that is at, above or below one of the `excluded` paths.
    StartPlainBuilds { number: u64, excluded: Vec<RawPath> },
    /// Returns [`RunReply::Plain`] for a directory that such a run has just made.
    AdmitPlain { number: u64, path: RawPath },
    /// Begins a step if a run has changed something, and then nothing for this long. Returns [`RunReply::Pause`].
    CheckPause { number: u64, pause_ms: Option<u64> },
    /// Comes with a descriptor of the sandbox's /proc, in which the daemon finds the program behind each change.
    SetProcesses { number: u64 },
    /// Returns [`RunReply::Timeline`].
    Timeline { runs: RunSelector, step: Option<u32> },
    /// Streams what one step has done, as [`RunRequest::Diff`] does.
    DiffStep { runs: RunSelector, step: u32, selection: PathSelection, detail: DiffDetail },
    /// Streams a [`RunReply::Sides`] for each changed file, and the report of a diff.
    DiffSides { runs: RunSelector, part: RunPart, selection: PathSelection },
    /// Streams what [`RunRequest::DiffSides`] does, for snapshots or a branch.
    DiffNamedSides { from: crate::NameRef, to: Option<crate::NameRef>, selection: PathSelection },
    /// Returns [`RunReply::Choices`], and changes nothing.
    ListChoices { runs: RunSelector, scope: RevertScope },
    /// Takes back a step or some hunks. Returns [`RunReply::Undone`].
    Revert { runs: RunSelector, scope: RevertScope, dry_run: bool },
    /// Takes back a step and all later ones. Returns [`RunReply::Undone`].
    Rewind { runs: RunSelector, step: u32, dry_run: bool },
    /// Takes back a run's last undo that is still in effect. Returns [`RunReply::Undone`].
    Redo { runs: RunSelector, dry_run: bool },
}

/// Tells which project a branch or snapshot of a server belongs to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkspaceOrigin {
    pub name: String,
    /// The directory that it was made of, from the volume's root.
    pub directory: RawPath,
    /// Differs between users, and between directories that have had that path on any server.
    pub project_id: String,
    /// Differs between branches that have had the name. A snapshot has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch_id: Option<u64>,
}

/// What a client of a server asks of the session in which it runs a command.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Confinement {
    /// The run whose view the session shows. It ends with the session. In a branch or snapshot, the number under
    /// which changes are held.
    pub run: Option<u64>,
    /// What narrows the view of a branch or snapshot. Its paths start at the top of that.
    pub scope: Scope,
    /// The most bytes that the session may add.
    pub quota_bytes: Option<u64>,
}

/// A run to start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewRun {
    /// The agent's name.
    pub agent: String,
    /// If that agent is running, use another name instead of ending its run.
    pub may_rename: bool,
    /// For whom it works, if not for the sender.
    pub owner: Option<String>,
    /// Its limits.
    pub scope: Scope,
    /// The branch that it works on, which is created if it does not exist.
    pub branch: Option<String>,
    /// For how long it can be undone.
    pub keep_sec: u64,
    /// Its tracked directory. Only a private volume takes one.
    pub project: Option<RawPath>,
    /// The canonical path of a git directory outside that, which is tracked with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<RawPath>,
    /// The name of its sandbox, if that is detached.
    pub name: Option<String>,
    /// Its command, for lists.
    pub command: String,
    /// Whether it has network rules.
    pub has_network_rules: bool,
    /// Its branch of a tracked directory starts as a copy, and does not show the host's later changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub frozen: bool,
    /// Its opens for reading in a tracked directory are not logged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_read_log: bool,
}

/// Names some runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunSelector {
    /// One run.
    Number(u64),
    /// The last run or merge in a directory that contains this one. A server's client gets its last run anywhere.
    LastIn(RawPath),
    /// An agent's runs.
    Agent(String),
    /// An agent's last run.
    LastOf(String),
    /// Several runs.
    Numbers(Vec<u64>),
}

/// The reply to a [`RunRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum RunReply {
    Done,
    Inherited(Vec<Containment>),
    Workspace(WorkspaceOrigin),
    Hold(HoldReport),
    Started { run: Box<RunStatus>, warnings: Vec<String> },
    Run(Box<RunStatus>),
    Runs(Vec<RunStatus>),
    Undone { runs: Vec<u64>, info: Box<UndoInfo> },
    Checkpoint(u32),
    Granted(Granted),
    Space(SavedSpace),
    Versions(Vec<VersionStatus>),
    Notices(Vec<String>),
    Held(Vec<HeldOutcome>),
    Step(AddedStep),
    Undos(Vec<UndoRecord>),
    News(StepNews),
    Plain(PlainDirectories),
    Pause(PauseStatus),
    Timeline(Box<Timeline>),
    Sides(Box<FileSides>),
    Choices { run: u64, choices: Vec<Choice>, info: Box<UndoInfo> },
}

/// A version of a file from the time of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VersionStatus {
    /// The run.
    pub run: u64,
    /// Its number among the file's versions, from 1.
    pub version: u32,
    /// Whether the run has left it, and not found it.
    pub is_left: bool,
    /// The checkpoint after which that was.
    pub checkpoint: u32,
    /// In a volume, the snapshot that has it.
    pub snapshot: Option<String>,
    /// Its size.
    pub size_bytes: u64,
    /// In seconds since 1970.
    pub modified: i64,
    /// Whether its content can be shown.
    pub is_saved: bool,
}

/// What has made changes under a number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunKind {
    /// A command.
    #[default]
    Run,
    /// An undo in a tracked directory.
    Undo,
    /// A merge into a tracked directory.
    Merge,
}

/// How far a run has got.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunState {
    /// Its sandbox exists.
    #[default]
    Running,
    /// It has ended.
    Finished,
    /// Its daemon has died.
    Interrupted,
    /// All its changes have been taken back.
    Undone,
    /// Its saved versions are gone.
    Expired,
}

/// A run. The daemon stores it in this form.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunStatus {
    /// Its number in its volume.
    pub number: u64,
    /// What it is.
    pub kind: RunKind,
    /// How far it has got.
    pub state: RunState,
    /// Its agent. An undo or merge has none.
    pub agent: String,
    /// The user or agent that has started it, followed by those above that one. It is empty for the volume's owner.
    pub lineage: Vec<String>,
    /// The generation of its agent.
    pub generation: u64,
    /// Its tracked directory, or its first path in the volume.
    pub directory: RawPath,
    /// Whether that is a directory of the host.
    pub tracked: bool,
    /// Whether that is a path from the volume's root, as a server's client gives it.
    pub from_root: bool,
    /// Tells that directory from a later one at its path.
    pub identity: Option<DirectoryIdentity>,
    /// The git directory that is tracked with it, if it is a linked worktree or a submodule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<RawPath>,
    /// Tells that git directory from a later one at its path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository_identity: Option<DirectoryIdentity>,
    /// The number that it takes back, if it is an undo.
    pub undoes: Option<u64>,
    /// If it takes back an undo, the last checkpoint that the original run had then.
    pub after_checkpoint: u32,
    /// It is an undo or merge that was told to win conflicts. It may have the only copy of the user's work, so it does not
    /// expire early.
    pub is_forced: bool,
    /// It is an undo whose changes the record of the original run has too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_revert: bool,
    /// The branch whose files it has merged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub merged_branch: Option<String>,
    /// The branch that it works on.
    pub branch: Option<String>,
    /// The name of its sandbox, if that is detached.
    pub name: Option<String>,
    /// Its command.
    pub command: String,
    /// In seconds since 1970.
    pub started: i64,
    /// In nanoseconds since 1970.
    pub ended_ns: Option<i64>,
    /// When it can no longer be undone, in seconds since 1970.
    pub expires: i64,
    /// Its start, and then its checkpoints.
    pub points: Vec<RunPointStatus>,
    /// What it has changed, once that has been counted.
    pub changes: Option<ChangeCounts>,
    /// The part of the ignored changes that is git's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub git: Option<GitCounts>,
    /// The space that its saved versions take.
    pub saved_bytes: u64,
    /// The number of changes that failed because the old version could not be saved.
    pub refused: u64,
    /// What its diff has to say about the directories of `--plain-builds`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub plain_notes: Vec<String>,
    /// The seconds for which it has changed build directories through its view, if that was long enough to notice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_sec: Option<u64>,
    /// The number of paths that it left held.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held: Option<u64>,
    /// What it could not save, which saved versions have made room for its own, and which ignored files need a review.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

/// A directory of the host, whatever its path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryIdentity {
    /// Its inode number.
    pub inode: u64,
    /// When it was created, in nanoseconds since 1970.
    pub birth_ns: u64,
}

/// A point to which a run can be undone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunPointStatus {
    /// The cursor of the log there.
    pub after_event: u64,
    /// In a volume, the snapshots that were taken there.
    pub snapshots: Vec<String>,
    /// An undo has gone back to before it.
    #[serde(default)]
    pub is_undone: bool,
}

/// The size of a diff.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ChangeCounts {
    /// The changed files, without directories.
    pub files: u64,
    /// The added and the deleted lines, unless there were too many files to count them.
    pub lines: Option<(u64, u64)>,
    /// The ignored files and directories, and the repositories, that have changed too.
    pub ignored: u64,
}

/// The space for the saved versions of tracked directories.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SavedSpace {
    /// What they take.
    pub used_bytes: u64,
    /// Beyond this, the oldest runs expire, and then changes fail.
    pub limit_bytes: u64,
    /// The runs that have any.
    pub runs: u64,
}
