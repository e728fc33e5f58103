//! The arguments that several requests and replies share.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Containment, Holding};
pub use crate::RawPath;
use crate::encoding::{StoredScope, UnknownRule};

/// Which commands a caller may use. A level never widens a view.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// File operations in the caller's view, and the commands about the caller's own agents, tokens and grants.
    #[default]
    Agent,
    /// Also status, snapshots, sharing and undo.
    Operator,
    /// Everything.
    Admin,
}

impl fmt::Display for Level {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Level::Agent => "agent",
            Level::Operator => "operator",
            Level::Admin => "admin",
        })
    }
}

impl FromStr for Level {
    type Err = String;

    fn from_str(text: &str) -> Result<Level, String> {
        let found = [Level::Agent, Level::Operator, Level::Admin].into_iter().find(|level| level.to_string() == text);
        found.ok_or_else(|| format!("invalid level {text:?}: expected agent, operator or admin"))
    }
}

/// What a principal wants to do with a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// See it and read it.
    Read,
    /// Change, rename or remove it, or for a directory, its entries.
    Write,
    /// Grant and revoke rights on it.
    Share,
}

impl fmt::Display for Action {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Action::Read => "read",
            Action::Write => "write",
            Action::Share => "share",
        })
    }
}

impl FromStr for Action {
    type Err = String;

    fn from_str(text: &str) -> Result<Action, String> {
        let found = [Action::Read, Action::Write, Action::Share].into_iter().find(|action| action.to_string() == text);
        found.ok_or_else(|| format!("invalid action {text:?}: expected read, write or share"))
    }
}

/// The files that an agent may use, as far as its owner may. Of nested paths, the innermost decides.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "StoredScope", into = "StoredScope")]
pub struct Scope {
    /// Readable files and directories.
    pub read: Vec<RawPath>,
    /// Readable and writable ones.
    pub write: Vec<RawPath>,
    /// Patterns of what does not exist for the agent. One that starts with a slash is an absolute path below a mount
    /// point; any other matches at every depth.
    pub hide: Vec<String>,
    /// Patterns of what the agent cannot change.
    pub read_only: Vec<String>,
    /// Whether in git repositories it can change only what a commit needs.
    pub protects_git: bool,
    /// Network rules and resource limits, which all apply.
    pub containment: Vec<Containment>,
    /// Which of its changes are held for review.
    pub holding: Box<Holding>,
    /// The rules that this build cannot read. Nothing is granted under them.
    pub unknown: Vec<UnknownRule>,
}

/// A relationship tuple in OpenFGA's notation. An object or user `file:PATH` stands for the file at that absolute path.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TupleText {
    /// Such as `user:bob` or `group:legal#member`.
    pub user: String,
    /// Such as `editor`.
    pub relation: String,
    /// Such as `project:apollo`.
    pub object: String,
    /// The name of a condition, and its parameters as a JSON object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<(String, String)>,
}

/// An OpenID Connect provider whose tokens are accepted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcProvider {
    /// Its name here.
    pub name: String,
    /// The `iss` claim of its tokens.
    pub issuer: String,
    /// What their `aud` claim must contain.
    pub audience: String,
    /// Where its keys are. Without it, the issuer's discovery document says.
    pub jwks_url: Option<String>,
}

/// Which groups a claim of a provider's tokens puts its users in.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupMapping {
    /// The claim's name.
    pub claim: String,
    /// The group for each of its values.
    pub groups: std::collections::BTreeMap<String, String>,
}

/// A user's account at a provider.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcIdentity {
    /// The provider's name.
    pub provider: String,
    /// The `sub` claim.
    pub subject: String,
}

/// Selects events. All given conditions must hold.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogFilter {
    /// `user:NAME`, `owner`, or `agent:NAME`, which includes its sub-agents.
    pub principal: Option<String>,
    /// This path or one below it. It need not exist.
    pub path: Option<RawPath>,
    /// One of these operations.
    pub ops: Vec<String>,
    /// Not before this time, in seconds since 1970.
    pub since_sec: Option<i64>,
    /// Adds the events of a user's agents, also of removed ones. For a path, adds the moves of the directories above it,
    /// and for an admin the grants that concern it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub related: bool,
}
