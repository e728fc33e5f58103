//! The requests about hooks, their replies, and the events that handlers get.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::jobs::keywords;
use super::{Blob, CommandSpec, Level, RawPath, RightsSpec};

/// A request about hooks. Below admin, it reaches only the caller's own.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum HookRequest {
    /// Returns [`HookResponse::Added`].
    Add { spec: Box<HookSpec> },
    /// Returns [`HookResponse::Hooks`], by phase and then in the order in which they run.
    List,
    /// Returns [`HookResponse::Done`].
    Remove { name: String },
    /// Makes a hook the caller's, who must be an admin. Returns [`HookResponse::Done`].
    Adopt { name: String },
    /// Runs one hook on a made-up event, and returns [`HookResponse::Tested`].
    Test { name: String, event: Box<TestEvent> },
}

impl HookRequest {
    /// The lowest level that may send it.
    pub(super) fn level(&self) -> Level {
        match self {
            // The daemon connects to an address of the caller's choice.
            HookRequest::Add { spec } if matches!(spec.handler, HandlerSpec::Webhook { .. }) => Level::Admin,
            HookRequest::Adopt { .. } => Level::Admin,
            _ => Level::Operator,
        }
    }

    /// Describes it for the audit log, without secrets or content, and says whether it changes anything.
    pub(crate) fn describe(&self) -> (String, bool) {
        match self {
            HookRequest::Add { spec } => {
                let handler = match &spec.handler {
                    HandlerSpec::Rule { text } => format!("deny-if={text:?}"),
                    HandlerSpec::Command { command, .. } => serde_json::to_string(&command.argv).unwrap_or_default(),
                    HandlerSpec::Webhook { .. } => "webhook".to_owned(),
                };
                (format!("hook add {:?} on={} path={:?} {handler}", spec.name, spec.phase, spec.pattern), true)
            }
            HookRequest::List => ("hook ls".to_owned(), false),
            HookRequest::Remove { name } => (format!("hook rm {name:?}"), true),
            HookRequest::Adopt { name } => (format!("hook adopt {name:?}"), true),
            HookRequest::Test { name, .. } => (format!("hook test {name:?}"), true),
        }
    }
}

/// The reply to a [`HookRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum HookResponse {
    /// `secret` is a webhook's, if it was generated. No other reply has it. A daemon adds the owner's `mounts`.
    Added {
        hook: Box<HookInfo>,
        secret: Option<String>,
        mounts: Vec<OwnerMount>,
    },
    Hooks(Vec<HookInfo>),
    Tested(TestResult),
    Done,
}

keywords! {
    /// When a hook runs.
    Phase {
        /// Before a file is opened.
        PreOpen = "pre-open",
        /// After a file has been opened.
        PostOpen = "post-open",
        /// Before a name is added.
        PreCreate = "pre-create",
        /// After a name has been added.
        PostCreate = "post-create",
        /// Before a name is removed.
        PreDelete = "pre-delete",
        /// After a name has been removed.
        PostDelete = "post-delete",
        /// Before a rename.
        PreRename = "pre-rename",
        /// After a rename.
        PostRename = "post-rename",
        /// Before attributes or the size are changed.
        PreSetattr = "pre-setattr",
        /// After attributes or the size have been changed.
        PostSetattr = "post-setattr",
        /// After a written file has been closed.
        Closed = "closed",
        /// Before a branch is merged.
        PreMerge = "pre-merge",
        /// After a branch has been merged.
        PostMerge = "post-merge",
    }
}

impl Phase {
    /// The phases of the guards of file operations.
    pub(crate) const FILE_GUARDS: [Phase; 5] =
        [Phase::PreOpen, Phase::PreCreate, Phase::PreDelete, Phase::PreRename, Phase::PreSetattr];

    /// Whether its hooks can veto.
    pub fn is_guard(self) -> bool {
        self == Phase::PreMerge || Phase::FILE_GUARDS.contains(&self)
    }
}

/// A new hook.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HookSpec {
    /// Its name, which is unique among everybody's hooks.
    pub name: String,
    /// When it runs.
    pub phase: Phase,
    /// An absolute glob. It also matches everything below its matches.
    pub pattern: String,
    /// It applies to these principals and to the agents below them, or if there are none, to everybody.
    pub principals: Vec<String>,
    /// The highest runs first.
    pub priority: i32,
    /// Each phase has its own default.
    pub timeout_sec: Option<u64>,
    /// What it does.
    pub handler: HandlerSpec,
}

/// What a new hook does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the command")]
#[expect(clippy::large_enum_variant, reason = "there is one for each command")]
pub enum HandlerSpec {
    /// Vetoes if a CEL expression is true.
    Rule { text: String },
    /// Runs a confined command.
    Command { command: CommandSpec, rights: RightsSpec },
    /// Posts the event. Without a `secret`, one is generated.
    Webhook { url: String, secret: Option<Blob> },
}

/// A hook.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HookInfo {
    /// Its name.
    pub name: String,
    /// When it runs.
    pub phase: Phase,
    /// Its glob.
    pub path: String,
    /// Its filter. Empty for everybody.
    pub principals: Vec<String>,
    /// The highest runs first.
    pub priority: i32,
    /// How long its handler may take.
    pub timeout_sec: u64,
    /// What it does.
    pub handler: HandlerInfo,
    /// Who added it.
    pub added_by: String,
    /// Why it does not run on this node, if it does not.
    pub inactive: Option<String>,
    /// The progress of an observer.
    pub observer: Option<ObserverStatus>,
}

/// What a hook does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum HandlerInfo {
    /// A CEL expression.
    Rule { deny_if: String },
    /// A command, with the principal that it acts as and the hash of its pinned script.
    Command { argv: Vec<RawPath>, runs_as: String, script_sha256: Option<String> },
    /// A webhook, with its URL up to the port. The rest may be secret.
    Webhook { origin: String },
}

/// A mount that is not a view.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OwnerMount {
    /// Its mount point.
    pub path: RawPath,
    /// Whether guards apply to it.
    pub supervised: bool,
}

/// The progress of an observer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ObserverStatus {
    /// The events that wait for it.
    pub backlog: u64,
    /// Its failed deliveries.
    pub failures: u64,
    /// Why the last of them failed.
    pub last_error: Option<String>,
}

/// The parts of a made-up event that can be chosen.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TestEvent {
    /// By default, the part of the hook's glob before the first wildcard.
    pub path: Option<RawPath>,
    /// The new path of a rename.
    pub target: Option<RawPath>,
    /// By default, the caller.
    pub principal: Option<String>,
    /// By default, the most common operation of the phase.
    pub op: Option<String>,
    /// Whether an open is for writing.
    pub write: bool,
}

/// What a hook has made of a made-up event.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TestResult {
    /// The hook's phase.
    pub phase: Phase,
    /// Whether a guard allowed the event, or an observer succeeded.
    pub allowed: bool,
    /// Why not.
    pub reason: Option<String>,
    /// Whether a real event with that path and principal would reach the hook.
    pub matches: bool,
}

/// What a handler is told. Inside the daemon its paths start at the volume's root, and handlers get them as the hook's
/// adder would write them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct HookEvent {
    /// The hook's name.
    pub hook: String,
    /// The hook's phase.
    pub phase: Phase,
    /// The operation, by its name in the audit log.
    pub op: String,
    /// The user or agent that acts.
    pub principal: String,
    /// The file, or the directory of a merge.
    pub path: RawPath,
    /// The name that the file gets in a rename or link.
    pub target: Option<RawPath>,
    /// The name that the file had, if it comes to `path` by a rename or link.
    pub source: Option<RawPath>,
    /// The branch in which it happens, or that is merged.
    pub branch: Option<String>,
    /// The attributes that change, the name of an extended attribute, or the content of a symbolic link.
    pub detail: String,
    /// `file`, `directory`, `symlink` or `special`, if it is known.
    pub kind: Option<String>,
    /// The file's size before the operation, if it is known.
    pub size: Option<u64>,
    /// The file's permission bits, or those that it is to get, if they are known.
    pub mode: Option<u32>,
    /// Whether an open is for reading.
    pub read: bool,
    /// Whether an open is for writing.
    pub write: bool,
    /// The event's number in the audit log, for observers.
    pub seq: Option<u64>,
    /// What a merge changes.
    pub changes: Vec<MergedPath>,
    /// Whether `changes` lacks some. That happens only after a merge.
    pub truncated: bool,
    /// Whether `hook test` made it up.
    pub test: bool,
}

impl HookEvent {
    /// An event with no further facts.
    pub(crate) fn new(phase: Phase, op: &str, principal: &str, path: impl Into<std::path::PathBuf>) -> HookEvent {
        HookEvent {
            hook: String::new(),
            phase,
            op: op.to_owned(),
            principal: principal.to_owned(),
            path: RawPath(path.into()),
            target: None,
            source: None,
            branch: None,
            detail: String::new(),
            kind: None,
            size: None,
            mode: None,
            read: false,
            write: false,
            seq: None,
            changes: Vec::new(),
            truncated: false,
            test: false,
        }
    }
}

/// One change of a merge.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct MergedPath {
    /// `added`, `deleted`, `modified`, `renamed` or `type_changed`.
    pub status: String,
    /// The new path, unless the file was deleted.
    pub path: RawPath,
    /// The old path of a renamed file.
    pub old_path: Option<RawPath>,
}
