//! The queries: check, explain, list objects and list users.

mod resolver;

use std::collections::BTreeSet;

use resolver::{Inputs, Purpose, Resolver};

use crate::error::{Error, Result};
use crate::limits::{Budget, DEFAULT_MAX_DEPTH, MAX_CONTEXTUAL_TUPLES, MAX_LIST_STEPS};
use crate::model::{Model, Relation};
use crate::source::TupleSource;
use crate::tuple::{Context, Object, Tuple, User, UserFilter};

/// Answers queries from a model and tuples. It is free to create, and keeps nothing between queries.
///
/// A condition that cannot be evaluated, or a chain of tuples that is too long, fails a check only if the answer
/// depends on it. A query that names an undefined type or relation fails with [`Error::Invalid`].
#[derive(Clone, Copy)]
pub struct Engine<'a> {
    model: &'a Model,
    inputs: Inputs<'a>,
}

impl<'a> Engine<'a> {
    /// Makes an engine with no context and no contextual tuples.
    pub fn new(model: &'a Model, tuples: &'a dyn TupleSource) -> Self {
        let definitions = &model.definitions;
        Self {
            model,
            inputs: Inputs { definitions, tuples, contextual: &[], context: None, max_depth: DEFAULT_MAX_DEPTH },
        }
    }

    /// Supplies the parameters of conditions that the tuples leave open.
    pub fn with_context(mut self, context: &'a Context) -> Self {
        self.inputs.context = Some(context);
        self
    }

    /// Adds tuples that are not stored. Each replaces a stored tuple with the same object, relation and user.
    #[cfg(test)]
    pub(crate) fn with_contextual_tuples(mut self, tuples: &'a [Tuple]) -> Self {
        self.inputs.contextual = tuples;
        self
    }

    /// Sets how many usersets and parents a query may follow in a row. Depth takes no stack.
    pub fn with_max_depth(mut self, depth: usize) -> Self {
        self.inputs.max_depth = depth;
        self
    }

    /// Whether `user` has `relation` to `object`.
    pub fn check(&self, user: &User, relation: &str, object: &Object) -> Result<bool> {
        self.model.require(user.kind(), user.relation())?;
        let relation = self.prepare(&object.kind, relation)?;
        Ok(Resolver::new(self.inputs, Purpose::Check(user)).resolve(object, relation)?.is_some())
    }

    /// Returns tuples that prove that `user` has `relation`, from the object towards the user, or `None` if the user
    /// does not have it. The chains for the operands of an intersection follow each other.
    pub fn explain(&self, user: &User, relation: &str, object: &Object) -> Result<Option<Vec<Tuple>>> {
        self.model.require(user.kind(), user.relation())?;
        let relation = self.prepare(&object.kind, relation)?;
        let mut resolver = Resolver::new(self.inputs, Purpose::Explain(user));
        Ok(resolver.resolve(object, relation)?.map(|root| resolver.proof(root)))
    }

    /// Returns, sorted, the objects of type `kind` to which `user` has `relation`. It checks each of
    /// [`TupleSource::objects`].
    pub fn list_objects(&self, user: &User, relation: &str, kind: &str) -> Result<Vec<Object>> {
        self.model.require(user.kind(), user.relation())?;
        let relation = self.prepare(kind, relation)?;
        let mut candidates: BTreeSet<Object> = self.inputs.tuples.objects(kind)?.into_iter().collect();
        candidates.extend(self.inputs.contextual.iter().map(|tuple| tuple.object.clone()));
        if let User::Userset(object, _) = user {
            candidates.insert(object.clone());
        }
        let mut budget = Budget::new(MAX_LIST_STEPS);
        let mut objects = Vec::new();
        for object in candidates.into_iter().filter(|object| object.kind == kind) {
            let mut resolver = Resolver::new(self.inputs, Purpose::Check(user));
            if resolver.resolve(&object, relation)?.is_some() {
                objects.push(object);
            }
            budget.spend(resolver.steps())?;
        }
        Ok(objects)
    }

    /// Returns, sorted, the users that match a filter and have `relation` to `object`.
    ///
    /// A wildcard in the result stands for the users that no tuple names. An exclusion may still deny some users of
    /// its type, so only [`check`](Self::check) decides access.
    pub fn list_users(&self, object: &Object, relation: &str, filters: &[UserFilter]) -> Result<Vec<User>> {
        filters.iter().try_for_each(|filter| self.model.require(&filter.kind, filter.relation.as_deref()))?;
        let relation = self.prepare(&object.kind, relation)?;
        let mut collector = Resolver::new(self.inputs, Purpose::Collect(filters));
        collector.resolve(object, relation)?;
        let candidates = collector.take_candidates();
        if collector.has_only_unions() {
            return Ok(candidates.into_iter().collect());
        }
        let mut budget = Budget::new(MAX_LIST_STEPS);
        let mut users = BTreeSet::new();
        // Wildcards sort last, and are decided first: a user whom only a listed wildcard admits is left out.
        for user in candidates.into_iter().rev() {
            let is_covered = matches!(&user, User::Object(user) if users.contains(&User::Wildcard(user.kind.clone())));
            let purpose = if is_covered { Purpose::Exhaust(&user) } else { Purpose::Check(&user) };
            let mut resolver = Resolver::new(self.inputs, purpose);
            let is_listed =
                resolver.resolve(object, relation)?.is_some_and(|root| !is_covered || resolver.is_named(root));
            budget.spend(resolver.steps())?;
            if is_listed {
                users.insert(user);
            }
        }
        Ok(users.into_iter().collect())
    }

    /// Validates the contextual tuples, and looks up the relation of a query.
    fn prepare(&self, kind: &str, relation: &str) -> Result<&'a Relation> {
        if self.inputs.contextual.len() > MAX_CONTEXTUAL_TUPLES {
            return Err(Error::Limit(format!("it has more than {MAX_CONTEXTUAL_TUPLES} contextual tuples")));
        }
        self.inputs.contextual.iter().try_for_each(|tuple| self.model.validate_tuple(tuple))?;
        self.model.relation(kind, relation)
    }
}
