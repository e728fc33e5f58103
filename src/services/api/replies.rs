//! [`Response`] and its parts. Times are in seconds since 1970.

use serde::{Deserialize, Serialize};

use super::{Level, OidcIdentity, OidcProvider, RawPath, Scope};

/// The reply to a [`Request`](super::Request).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "each request names its reply")]
pub enum Response {
    Done,
    Text(String),
    Names(Vec<String>),
    Services(Vec<ServiceInfo>),
    Identity {
        principal: String,
        level: Level,
    },
    Users(Vec<UserInfo>),
    Groups(Vec<GroupInfo>),
    /// The secret is not stored, and cannot be shown again.
    NewToken {
        secret: String,
        token: TokenInfo,
    },
    Tokens(Vec<TokenInfo>),
    Providers(Vec<OidcProvider>),
    GroupMapping(super::GroupMapping),
    Grants(Vec<GrantInfo>),
    Verdict(Verdict),
    Agents(Vec<AgentInfo>),
    Undone(UndoInfo),
    Events(EventPage),
    Verified(Verification),
    LogSettings(LogSettings),
    /// The window in seconds, or 0 if each open is recorded.
    FoldReads(u64),
    /// The limit in seconds, or 0 if there is none.
    TokenLimit(u64),
    Hooks(Box<super::hooks::HookResponse>),
    Jobs(Box<super::jobs::JobResponse>),
    Triggers(Box<super::triggers::TriggerResponse>),
    Context(Box<super::context::ContextResponse>),
    Search(Box<super::search::SearchResponse>),
    Skills(Box<super::skills::SkillResponse>),
}

/// A service that is loaded or can be.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServiceInfo {
    /// Its name.
    pub name: String,
    /// Whether it is loaded.
    pub loaded: bool,
    /// The services that it needs.
    pub needs: Vec<String>,
    /// What it does.
    pub summary: String,
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UserInfo {
    /// The name, without `user:`.
    pub name: String,
    /// The privilege level.
    pub level: Level,
    /// The Unix user id that stands for the user on the control socket.
    pub uid: Option<u32>,
    /// The account at an OpenID Connect provider.
    pub oidc: Option<OidcIdentity>,
}

/// A group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupInfo {
    /// The name, without `group:`.
    pub name: String,
    /// Its direct members, as `user:NAME` and `group:NAME`.
    pub members: Vec<String>,
}

/// An API token, without its secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenInfo {
    /// Identifies it for revocation.
    pub id: String,
    /// Whom it authenticates.
    pub principal: String,
    /// Its creator's note.
    pub label: String,
    /// When it was created.
    pub created: i64,
    /// When it expires.
    pub expires: i64,
}

/// A relation to a file or to a directory above it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantInfo {
    /// Who has it, such as `group:legal`.
    pub user: String,
    /// The relation.
    pub relation: String,
    /// The file that it was granted on.
    pub path: RawPath,
    /// The name and parameters of its condition.
    pub condition: Option<(String, String)>,
}

/// The answer to a check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Verdict {
    /// Whether it is allowed.
    pub allowed: bool,
    /// The chain of relations that allows it, or what denies it, one step per line. Control characters are escaped.
    pub reasons: Vec<String>,
}

/// An agent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AgentInfo {
    /// The name, without `agent:`.
    pub name: String,
    /// `user:NAME`, `agent:NAME`, or `owner` for the volume's owner.
    pub owner: String,
    /// `idle`, `running` (it has a recent heartbeat), `suspended` or `expired`.
    pub state: String,
    /// The number of its runs.
    pub generation: u64,
    /// When it was registered.
    pub created: i64,
    /// When it expires.
    pub expires: Option<i64>,
    /// Its last sign of life.
    pub heartbeat: Option<i64>,
    /// The limits that it was registered with, unless a run registered it.
    pub scope: Option<Scope>,
    /// The further limits of its current run.
    pub run_scope: Option<Scope>,
}

/// A run that is ready for its view.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunInfo {
    /// The agent's name.
    pub agent: String,
    /// Its new generation.
    pub generation: u64,
    /// The snapshots that `undo` will use, one for each zone.
    pub snapshots: Vec<String>,
    /// The agent's writable paths, and then its readable ones.
    pub paths: Vec<RawPath>,
}

/// The result of an undo.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UndoInfo {
    /// The number of runs that it covered.
    pub runs: u64,
    /// The number of paths that were restored or removed.
    pub restored_count: u64,
    /// The first of them.
    pub restored: Vec<RawPath>,
    /// The number of paths that were left as they are, because others changed them too.
    pub kept_count: u64,
    /// The first of them.
    pub kept: Vec<RawPath>,
    /// Snapshots of the state before the undo.
    pub snapshots: Vec<String>,
    /// What else the user should know, such as runs whose snapshot has expired.
    pub notes: Vec<String>,
    /// What happened, folded by directory, for each run in turn. It ends with what was kept.
    #[serde(default)]
    pub summary: Vec<UndoLine>,
}

/// What an undo did to one path, or to many below a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UndoLine {
    /// `brought_back`, `removed`, `moved_back`, `reverted`, `merged`, `kept`, `not_saved`, `offline`, or `changed`
    /// for several of the first five.
    pub action: String,
    /// The path.
    pub path: RawPath,
    /// Whether the action applies to the path itself, and not only to some below it.
    pub is_whole: bool,
    /// The number of paths below it that the line stands for.
    pub below: u64,
    /// The path that it was moved back from.
    pub from: Option<RawPath>,
}

impl UndoLine {
    /// The action for a path that stays because its old version is gone.
    pub const NOT_SAVED: &str = "not_saved";
    /// The action for a path that stays because it was changed while its zone was offline.
    pub const OFFLINE: &str = "offline";
}

/// An event of the audit log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Its position in the log, which is also a cursor.
    pub seq: u64,
    /// The id of the volume whose daemon logged it.
    pub node: String,
    /// When it happened, in nanoseconds since 1970.
    pub time_ns: i64,
    /// `user:NAME`, `agent:NAME`, or `owner` for the owner of any node's volume.
    pub principal: String,
    /// The agent's generation, or 0.
    pub generation: u64,
    /// One of [`Event::all_ops`].
    pub op: String,
    /// The file. If this node does not show its zone, the path starts with the zone's id instead of a slash.
    pub path: Option<RawPath>,
    /// The destination of a rename.
    pub target: Option<RawPath>,
    /// The branch in which a change was made.
    pub branch: Option<String>,
    /// Further facts, such as a new mode or the operation that was denied.
    pub detail: String,
}

impl Event {
    /// The operations on files and services. `continue` is the first write since a snapshot through a descriptor that wrote before it. A
    /// `gap` stands for events that were not recorded.
    const OPS: [&str; 24] = [
        "open",
        "write",
        "continue",
        "close",
        "create",
        "mkdir",
        "symlink",
        "link",
        "unlink",
        "rmdir",
        "rename",
        "exchange",
        "truncate",
        "setattr",
        "setxattr",
        "removexattr",
        "mount",
        "unmount",
        "conflict",
        "denied",
        "dropped",
        "admin",
        "login-failed",
        "gap",
    ];

    /// A file was sent to a client, whether or not a program there has opened it.
    pub(crate) const PREFETCH_OP: &str = "prefetch";

    /// `Event::OPS`, and the operations of connections, held changes, requests and prefetching.
    pub fn all_ops() -> Vec<&'static str> {
        [
            &Event::OPS[..],
            &[super::Connection::OP, super::Holding::OP, super::Connection::REQUEST_OP, Event::PREFETCH_OP],
        ]
        .concat()
    }
}

/// A part of the log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventPage {
    /// The events. There may be none even if `more` is set.
    pub events: Vec<Event>,
    /// The cursor for the next request.
    pub next: u64,
    /// Whether the log had more events after `next`.
    pub more: bool,
    /// How many events after the given cursor had been removed by retention.
    pub missed: u64,
}

/// The result of checking the log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Verification {
    /// The number of events checked.
    pub events: u64,
    /// The end of each node's chain.
    pub heads: Vec<ChainHead>,
    /// What is wrong. The log is intact if there is nothing.
    pub problems: Vec<String>,
}

/// The newest hash of a node's events. A copy kept elsewhere shows if the whole chain is rewritten.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChainHead {
    /// The volume's id.
    pub node: String,
    /// SHA-256, in hexadecimal.
    pub hash: String,
}

/// The settings of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogSettings {
    /// How long events are kept.
    pub retention_sec: u64,
    /// How many events of a zone may wait for the record store before views refuse changes.
    pub spool_events: u64,
}
