//! Authorization models: their syntax, parser and validation.

mod expression;
mod parser;
mod scanner;
mod syntax;
mod validate;

pub use expression::Expression;
pub(crate) use parser::NO_MODULES;
pub(crate) use syntax::{Definitions, Relation, Rewrite};

use crate::error::{Error, Result};
use crate::tuple::{Object, Tuple, User};

/// A valid authorization model.
#[derive(Debug)]
pub struct Model {
    pub(crate) definitions: Definitions,
}

impl Model {
    /// Parses and validates a model in OpenFGA's modelling language, schema 1.1. Fails with [`Error::Model`].
    pub fn parse(text: &str) -> Result<Self> {
        let definitions = parser::parse(text)?;
        validate::validate(&definitions)?;
        Ok(Self { definitions })
    }

    /// Whether the type `kind` exists and has this relation.
    pub fn has_relation(&self, kind: &str, relation: &str) -> bool {
        self.definitions.relation(kind, relation).is_some()
    }

    /// Verifies that a tuple is well formed, that its relation allows its user and condition, and that its context
    /// fits the condition's parameters. Fails with [`Error::Invalid`].
    pub fn validate_tuple(&self, tuple: &Tuple) -> Result<()> {
        self.check_tuple(tuple)
            .map_err(|cause| Error::Invalid(format!("invalid tuple {:?}: {cause}", tuple.to_string())))
    }

    fn check_tuple(&self, tuple: &Tuple) -> Result<()> {
        let relation = self.relation(&tuple.object.kind, &tuple.relation)?;
        tuple.object.to_string().parse::<Object>()?;
        if tuple.user.to_string().parse::<User>()? != tuple.user {
            return Err(Error::Invalid("the user's id is \"*\" or contains \"#\"".to_owned()));
        }
        if !relation.allows(tuple) {
            let allowed: Vec<String> = relation.restrictions.iter().map(ToString::to_string).collect();
            return Err(Error::Invalid(match allowed.is_empty() {
                true => format!("relation {:?} is computed and cannot be assigned", tuple.relation),
                false => format!("relation {:?} allows only [{}]", tuple.relation, allowed.join(", ")),
            }));
        }
        if let Some(condition) = &tuple.condition
            && let Some(predicate) = self.definitions.conditions.get(&condition.name)
        {
            predicate.validate_context(&condition.context)?;
        }
        Ok(())
    }

    /// Looks up a relation that a query or a tuple names.
    pub(crate) fn relation(&self, kind: &str, name: &str) -> Result<&Relation> {
        self.definitions.require_relation(kind, name)
    }

    /// Verifies that a type exists and, if a relation is given, that the type has it.
    pub(crate) fn require(&self, kind: &str, relation: Option<&str>) -> Result<()> {
        match relation {
            Some(name) => self.relation(kind, name).map(drop),
            None => self.definitions.require_type(kind),
        }
    }
}
