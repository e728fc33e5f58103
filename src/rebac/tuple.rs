//! Objects, users and tuples, and their text forms.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::limits::{MAX_ID_BYTES, MAX_NAME_BYTES};

/// Values for the parameters of conditions.
pub type Context = serde_json::Map<String, serde_json::Value>;

/// Something that has relations, written `type:id`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Object {
    /// The name of its type in the model.
    pub kind: String,
    /// Its id, which contains no `:`, `#`, space or control character, and is not `*`.
    pub id: String,
}

impl Object {
    /// Makes an object without checking its parts. [`Model::validate_tuple`](crate::Model::validate_tuple) checks them.
    pub fn new(kind: &str, id: &str) -> Self {
        Self { kind: kind.to_owned(), id: id.to_owned() }
    }

    /// Whether the text form of this object parses back to it.
    pub(crate) fn is_well_formed(&self) -> bool {
        is_part(&self.kind, MAX_NAME_BYTES) && is_part(&self.id, MAX_ID_BYTES)
    }
}

/// Who has a relation to an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum User {
    /// One object, such as `user:ann`.
    Object(Object),
    /// Everyone who has a relation to an object, such as `group:legal#member`.
    Userset(Object, String),
    /// Every object of a type, such as `user:*`.
    Wildcard(String),
}

impl User {
    pub(crate) fn kind(&self) -> &str {
        match self {
            Self::Object(object) | Self::Userset(object, _) => &object.kind,
            Self::Wildcard(kind) => kind,
        }
    }

    pub(crate) fn relation(&self) -> Option<&str> {
        match self {
            Self::Userset(_, relation) => Some(relation),
            Self::Object(_) | Self::Wildcard(_) => None,
        }
    }
}

/// The condition under which a tuple holds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Condition {
    /// The condition's name in the model.
    pub name: String,
    /// Values for some of its parameters. They take precedence over those of a query.
    #[serde(default)]
    pub context: Context,
}

/// The statement that `user` has `relation` to `object`, written `object#relation@user`.
#[derive(Clone, Debug, PartialEq)]
pub struct Tuple {
    /// What the relation is to.
    pub object: Object,
    /// A relation of the object's type.
    pub relation: String,
    /// Who has the relation.
    pub user: User,
    /// If set, the tuple holds only where this condition is true.
    pub condition: Option<Condition>,
}

/// Selects the users of a listing: `user` for objects and the wildcard of a type, or `group#member` for usersets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserFilter {
    /// The type of the users.
    pub kind: String,
    /// The relation of the usersets, if usersets are wanted.
    pub relation: Option<String>,
}

impl UserFilter {
    pub(crate) fn matches(&self, kind: &str, relation: Option<&str>) -> bool {
        self.kind == kind && self.relation.as_deref() == relation
    }
}

fn is_part(text: &str, max_bytes: usize) -> bool {
    let is_reserved = |c: char| c == ':' || c == '#' || c.is_whitespace() || c.is_control();
    !text.is_empty() && text != "*" && text.len() <= max_bytes && !text.contains(is_reserved)
}

fn malformed(what: &str, text: &str, forms: &str) -> Error {
    Error::Invalid(format!(
        "invalid {what} {text:?}: expected {forms}, where an id has 1 to {MAX_ID_BYTES} bytes and no space, \
         \":\" or \"#\""
    ))
}

impl FromStr for Object {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let object = text.split_once(':').map(|(kind, id)| Self::new(kind, id));
        object.filter(Self::is_well_formed).ok_or_else(|| malformed("object", text, "type:id"))
    }
}

impl FromStr for User {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let user = if let Some((object, relation)) = text.split_once('#') {
            let object = object.parse().ok().filter(|_| is_part(relation, MAX_NAME_BYTES));
            object.map(|object| Self::Userset(object, relation.to_owned()))
        } else if let Some(kind) = text.strip_suffix(":*") {
            is_part(kind, MAX_NAME_BYTES).then(|| Self::Wildcard(kind.to_owned()))
        } else {
            text.parse().ok().map(Self::Object)
        };
        user.ok_or_else(|| malformed("user", text, "type:id, type:id#relation or type:*"))
    }
}

impl FromStr for UserFilter {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (kind, relation) = text.split_once('#').map_or((text, None), |(kind, relation)| (kind, Some(relation)));
        if !relation.into_iter().chain([kind]).all(|name| is_part(name, MAX_NAME_BYTES)) {
            return Err(Error::Invalid(format!("invalid user filter {text:?}: expected type or type#relation")));
        }
        Ok(Self { kind: kind.to_owned(), relation: relation.map(str::to_owned) })
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.kind, self.id)
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Object(object) => object.fmt(f),
            Self::Userset(object, relation) => write!(f, "{object}#{relation}"),
            Self::Wildcard(kind) => write!(f, "{kind}:*"),
        }
    }
}

impl fmt::Display for Tuple {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}@{}", self.object, self.relation, self.user)?;
        self.condition.as_ref().map_or(Ok(()), |condition| write!(f, " with {}", condition.name))
    }
}
