//! The definitions that make up a model.

use std::collections::BTreeMap;
use std::fmt;

use crate::condition::Predicate;
use crate::error::{Error, Result, invalid};
use crate::tuple::{Tuple, User};

/// A place in a model's text, counted from 1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub line: usize,
    pub column: usize,
}

impl Position {
    pub(crate) fn error(self, message: impl Into<String>) -> Error {
        Error::Model { line: self.line, column: self.column, message: message.into() }
    }
}

/// A name, and where it was written.
#[derive(Debug)]
pub(crate) struct Name {
    pub text: String,
    pub position: Position,
}

#[derive(Debug, Default)]
pub(crate) struct Definitions {
    /// For each type, the index in `relations` of each of its relations.
    pub types: BTreeMap<String, BTreeMap<String, usize>>,
    /// In the order of the text.
    pub relations: Vec<Relation>,
    pub conditions: BTreeMap<String, Predicate>,
}

impl Definitions {
    pub(crate) fn relation(&self, kind: &str, name: &str) -> Option<&Relation> {
        self.relations.get(*self.types.get(kind)?.get(name)?)
    }

    pub(crate) fn require_type(&self, kind: &str) -> Result<()> {
        if self.types.contains_key(kind) { Ok(()) } else { Err(invalid!("the model has no type {kind:?}")) }
    }

    pub(crate) fn require_relation(&self, kind: &str, name: &str) -> Result<&Relation> {
        self.require_type(kind)?;
        self.relation(kind, name).ok_or_else(|| invalid!("type {kind:?} has no relation {name:?}"))
    }
}

#[derive(Debug)]
pub(crate) struct Relation {
    /// The index in [`Definitions::relations`].
    pub index: usize,
    pub kind: String,
    pub name: Name,
    /// The users that tuples may assign. Empty if the relation is only computed.
    pub restrictions: Vec<Restriction>,
    pub rewrite: Rewrite,
}

impl Relation {
    /// Whether the tuple's user and condition match one of the restrictions.
    pub(crate) fn allows(&self, tuple: &Tuple) -> bool {
        let condition = tuple.condition.as_ref().map(|condition| condition.name.as_str());
        self.restrictions.iter().any(|allowed| {
            allowed.kind.text == tuple.user.kind()
                && allowed.is_wildcard == matches!(tuple.user, User::Wildcard(_))
                && allowed.relation() == tuple.user.relation()
                && allowed.condition() == condition
        })
    }
}

/// An entry between brackets: `user`, `user:*` or `group#member`, optionally followed by `with` and a condition.
#[derive(Debug)]
pub(crate) struct Restriction {
    pub kind: Name,
    pub is_wildcard: bool,
    pub relation: Option<Name>,
    pub condition: Option<Name>,
}

impl Restriction {
    pub(crate) fn relation(&self) -> Option<&str> {
        self.relation.as_ref().map(|name| name.text.as_str())
    }

    pub(crate) fn condition(&self) -> Option<&str> {
        self.condition.as_ref().map(|name| name.text.as_str())
    }
}

impl fmt::Display for Restriction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.kind.text, if self.is_wildcard { ":*" } else { "" })?;
        self.relation().map_or(Ok(()), |relation| write!(f, "#{relation}"))?;
        self.condition().map_or(Ok(()), |condition| write!(f, " with {condition}"))
    }
}

/// The expression that defines a relation.
#[derive(Debug)]
pub(crate) enum Rewrite {
    /// `[...]`: the relation's own tuples.
    Direct,
    /// Another relation of the same object.
    Computed(Name),
    /// `relation from tupleset`: a relation of the objects that the tupleset's tuples name.
    From { relation: Name, tupleset: Name },
    /// `a or b`
    Union(Vec<Rewrite>),
    /// `a and b`
    Intersection(Vec<Rewrite>),
    /// `base but not subtract`
    Exclusion { base: Box<Rewrite>, subtract: Box<Rewrite> },
}
