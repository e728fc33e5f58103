//! [`Request`]: what the built-in services can be asked, and who may ask.

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::Response;
use super::{Action, Level, LogFilter, OidcIdentity, OidcProvider, RawPath, RightsSpec, Scope, TupleText};

/// A request to the services. Unless it says otherwise, the reply is [`Response::Done`].
///
/// Paths are absolute and free of symbolic links, and lie below a mount point of the volume or, for a server, its root. A principal is
/// `user:NAME`, `agent:NAME`, or a bare name if that is unambiguous.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are the arguments of the commands")]
pub enum Request {
    /// Returns [`Response::Services`].
    ListServices,
    /// Loads a service and those that it needs. Returns the newly loaded ones as [`Response::Names`].
    Load { name: String },
    /// Unloads a service and those that need it. Returns them as [`Response::Names`].
    Unload { name: String },
    /// Runs one of a loaded service's own commands. Returns [`Response::Text`].
    Call { name: String, command: String },

    /// Returns [`Response::Identity`].
    WhoAmI,
    /// Adds a user. A process with the user id `uid` needs no token.
    AddUser { name: String, level: Level, uid: Option<u32>, oidc: Option<OidcIdentity> },
    /// Changes what is given of a user.
    ChangeUser { name: String, level: Option<Level>, uid: Option<u32>, oidc: Option<OidcIdentity> },
    /// Removes a user with all grants, tokens and agents.
    RemoveUser { name: String },
    /// Returns [`Response::Users`].
    ListUsers,
    /// Creates a group if needed, and adds members: `NAME`, `user:NAME` or `group:NAME`.
    AddMembers { group: String, members: Vec<String> },
    /// Takes members out of a group.
    RemoveMembers { group: String, members: Vec<String> },
    /// Removes a group with its grants.
    RemoveGroup { group: String },
    /// Returns [`Response::Groups`].
    ListGroups,
    /// Returns [`Response::NewToken`]. Below admin, only for one of the caller's agents.
    CreateToken { principal: String, ttl_sec: u64, label: String },
    /// Like [`Request::CreateToken`], for a token that opens one branch and allows nothing else. The caller must be able to
    /// read the branch's directory and everything below it.
    CreateBranchToken { principal: String, ttl_sec: u64, label: String, branch: String },
    /// Returns [`Response::Tokens`]: below admin, those of the caller and its agents.
    ListTokens { principal: Option<String> },
    /// Revokes one of those, and the tokens of agents that were made with it.
    RevokeToken { id: String },
    /// Sets, if given, the longest lifetime of the tokens that callers below admin make for their agents. 0 stands for no
    /// limit. Returns [`Response::TokenLimit`].
    LimitTokens { max_ttl_sec: Option<u64> },
    /// Adds or replaces a provider.
    AddProvider { provider: OidcProvider },
    /// Removes a provider, and its link to users.
    RemoveProvider { name: String },
    /// Returns [`Response::Providers`].
    ListProviders,
    /// Returns [`Response::GroupMapping`], after replacing it with `new`.
    MapGroups { provider: String, new: Option<super::GroupMapping> },

    /// Gives `user` (`NAME`, `user:NAME`, `user:*`, `group:NAME` or any userset) a relation to a file. Below admin, it
    /// needs the right to share the file. `condition` is as in [`TupleText`].
    Grant { user: String, relation: String, path: RawPath, condition: Option<(String, String)> },
    /// Takes one relation away, or all that `user` has on the file itself.
    Revoke { user: String, relation: Option<String>, path: RawPath },
    /// Returns [`Response::Grants`]: those on a file and on the directories above it.
    ListGrants { path: RawPath },
    /// Returns [`Response::Verdict`]. Below admin, only about the caller or one of its agents.
    Why { principal: String, action: Action, path: RawPath },
    /// Returns the model as [`Response::Text`].
    GetModel,
    /// Replaces the model, or goes back to the built-in one.
    SetModel { text: Option<String> },
    /// Adds and removes tuples of any type, all or nothing.
    WriteTuples { add: Vec<TupleText>, remove: Vec<TupleText> },
    /// Returns [`Response::Verdict`]. `context` is a JSON object of condition parameters.
    Check { user: String, relation: String, object: String, context: Option<String> },
    /// Returns [`Response::Names`]. Of files, only those that have tuples of their own are listed.
    ListObjects { user: String, relation: String, kind: String, context: Option<String> },
    /// Returns [`Response::Names`]. `filter` is a type, or a type and relation such as `group#member`.
    ListRelated { object: String, relation: String, filter: String, context: Option<String> },

    /// Registers an agent of `owner`, by default the caller. Below admin, the owner must be the caller or one of its
    /// agents.
    AddAgent { name: String, owner: Option<String>, scope: Scope, ttl_sec: Option<u64> },
    /// Returns as [`Response::Names`] a warning for each rule that will not apply as it seems to be meant. Without
    /// paths, the rules are checked against those of the agent, or else against `dir`. `on_branch` says that the
    /// command can change nothing but a branch.
    CheckRules { rights: RightsSpec, on_branch: bool },
    /// Returns [`Response::Agents`]: one or all of those that the caller may manage, and the caller itself.
    ListAgents { name: Option<String> },
    /// Suspends or resumes an agent.
    SetSuspended { name: String, suspended: bool },
    /// Removes an agent with its sub-agents and tokens.
    RemoveAgent { name: String },
    /// Records that an agent, by default the caller, is alive.
    Heartbeat { name: Option<String> },
    /// Undoes an agent's runs, newest first, or only its last. Returns [`Response::Undone`].
    Undo { agent: String, last: bool, dry_run: bool },
    /// Undoes what an agent's runs did at and below some paths. The runs can still be undone afterwards. Returns
    /// [`Response::Undone`].
    UndoPaths { agent: String, last: bool, dry_run: bool, paths: Vec<RawPath> },

    /// Returns [`Response::Events`]: the next events after the cursor `after` that the caller may see, oldest first.
    /// Without a cursor, it starts at the oldest. If there are none, it waits up to `wait_ms` for some.
    ReadLog { filter: LogFilter, after: Option<u64>, wait_ms: u64 },
    /// Returns [`Response::Events`] with no events and the cursor of the log's end.
    LogEnd,
    /// Checks the hash chains. Returns [`Response::Verified`].
    VerifyLog,
    /// Changes what is given, and returns [`Response::LogSettings`].
    ConfigureLog { retention_sec: Option<u64>, spool_events: Option<u64> },
    /// Sets, if given, for how long a view records no further open of a file for reading. Returns [`Response::FoldReads`].
    FoldReads { window_sec: Option<u64> },

    /// Returns [`Response::Hooks`].
    Hooks { ask: Box<super::hooks::HookRequest> },
    /// Returns [`Response::Jobs`].
    Jobs { ask: Box<super::jobs::JobRequest> },
    /// Returns [`Response::Triggers`].
    Triggers { ask: Box<super::triggers::TriggerRequest> },
    /// Returns [`Response::Context`].
    Context { ask: Box<super::context::ContextRequest> },
    /// Returns [`Response::Search`].
    Search { ask: Box<super::search::SearchRequest> },
    /// Returns [`Response::Skills`].
    Skills { ask: Box<super::skills::SkillRequest> },
    /// Returns JSON in a [`Response::Text`].
    ZoneMembers { query: Box<super::MemberQuery> },
    /// Returns JSON in a [`Response::Text`].
    Review { query: Box<super::ReviewQuery> },
}

impl Request {
    /// Describes it for the log, as its operation and its arguments. None of them is secret.
    pub(crate) fn describe(&self) -> String {
        match self {
            Request::Hooks { ask } => return ask.describe().0,
            Request::Jobs { ask } => return ask.describe().0,
            Request::Triggers { ask } => return ask.describe().0,
            Request::Context { ask } => return ask.describe().0,
            Request::Search { ask } => return ask.describe().0,
            Request::Skills { ask } => return ask.describe().0,
            _ => {}
        }
        let serde_json::Value::Object(mut fields) = serde_json::to_value(self).unwrap_or_default() else {
            return String::new();
        };
        let op = fields.remove("op").and_then(|op| op.as_str().map(str::to_owned));
        let arguments =
            fields.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| format!("{name}={value}"));
        op.into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
    }

    /// The lowest level that may send it. Most requests below admin also check rights on their files or agents.
    pub fn level(&self) -> Level {
        use Request::*;
        match self {
            WhoAmI | CreateToken { .. } | ListTokens { .. } | RevokeToken { .. } => Level::Agent,
            Grant { .. } | Revoke { .. } | ListGrants { .. } | Why { .. } | ReadLog { .. } | LogEnd => Level::Agent,
            AddAgent { .. } | ListAgents { .. } | SetSuspended { .. } | RemoveAgent { .. } => Level::Agent,
            Heartbeat { .. } | CheckRules { .. } | CreateBranchToken { .. } => Level::Agent,
            ZoneMembers { .. } | Review { .. } => Level::Agent,
            Hooks { ask } => ask.level(),
            Jobs { ask } => ask.level(),
            Triggers { ask } => ask.level(),
            Context { ask } => ask.level(),
            Search { ask } => ask.level(),
            Skills { ask } => ask.level(),
            ListServices | ListUsers | ListGroups | GetModel | Undo { .. } | UndoPaths { .. } => Level::Operator,
            // Whoever mounts a run's view chooses the user ids that its requests carry.
            Load { .. } | Unload { .. } | Call { .. } | VerifyLog => Level::Admin,
            ConfigureLog { .. } | FoldReads { .. } | LimitTokens { .. } => Level::Admin,
            AddUser { .. } | ChangeUser { .. } | RemoveUser { .. } => Level::Admin,
            AddMembers { .. } | RemoveMembers { .. } | RemoveGroup { .. } => Level::Admin,
            AddProvider { .. } | RemoveProvider { .. } | ListProviders | MapGroups { .. } => Level::Admin,
            SetModel { .. } | WriteTuples { .. } | Check { .. } | ListObjects { .. } | ListRelated { .. } => {
                Level::Admin
            }
        }
    }
}
