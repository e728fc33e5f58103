//! Who acts: the volume's owner, a user or an agent.

use std::fmt;

use crate::api::Level;
use crate::error::{Result, invalid};

/// The longest name of a user, group, agent or provider.
const MAX_NAME_BYTES: usize = 64;

/// An authenticated sender of requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Caller {
    /// `user:NAME` or `agent:NAME`. `None` for the volume's owner.
    pub principal: Option<String>,
    /// The privilege level.
    pub level: Level,
    /// The API token that it was identified by. The tokens that it makes for agents end when that one is revoked.
    pub token_id: Option<String>,
}

impl Caller {
    /// The volume's owner.
    pub const OWNER: Caller = Caller { principal: None, level: Level::Admin, token_id: None };

    /// Whether the caller may use every command, on every file.
    pub fn is_admin(&self) -> bool {
        self.level == Level::Admin
    }

    pub(crate) fn identity(&self) -> Result<Principal> {
        self.principal.as_deref().map_or(Ok(Principal::Owner), Principal::parse)
    }
}

/// Somebody who can have rights.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Principal {
    Owner,
    User(String),
    Agent(String),
}

impl Principal {
    /// Parses what `Display` writes.
    pub(crate) fn parse(text: &str) -> Result<Principal> {
        match text.split_once(':') {
            None if text == "owner" => Ok(Principal::Owner),
            Some(("user", name)) => Ok(Principal::User(checked_name("user", name)?.to_owned())),
            Some(("agent", name)) => Ok(Principal::Agent(checked_name("agent", name)?.to_owned())),
            _ => Err(invalid!("invalid principal {text:?}: expected user:NAME or agent:NAME")),
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Principal::Owner => out.write_str("owner"),
            Principal::User(name) => write!(out, "user:{name}"),
            Principal::Agent(name) => write!(out, "agent:{name}"),
        }
    }
}

/// Returns a name of the given kind, without the optional prefix `KIND:`.
pub(crate) fn checked_name<'a>(kind: &str, text: &'a str) -> Result<&'a str> {
    let name = text.strip_prefix(kind).and_then(|rest| rest.strip_prefix(':')).unwrap_or(text);
    let is_valid = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
    is_valid.then_some(name).ok_or_else(|| {
        invalid!(
            "invalid {kind} name {text:?}: expected 1 to {MAX_NAME_BYTES} ASCII letters, digits and . _ - @, starting with \
             a letter or digit"
        )
    })
}
