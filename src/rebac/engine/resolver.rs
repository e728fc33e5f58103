//! Walks the tuples from an object towards its users, breadth first, and builds a circuit on the way.
//!
//! Each relation of each object, a *goal*, has one gate and is expanded once. That bounds the work whatever the number
//! of paths, makes a goal's depth that of its shortest path, and needs no stack for deep chains.

use std::borrow::Cow;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::rc::Rc;

use crate::circuit::{Circuit, GateId, Operator, WireId};
use crate::error::{Error, Result};
use crate::limits::{Budget, MAX_CHECK_STEPS, MAX_CONDITION_STEPS, MAX_FAN_OUT};
use crate::model::{Definitions, Relation, Rewrite};
use crate::source::TupleSource;
use crate::tuple::{Context, Object, Tuple, User, UserFilter};

/// The steps for following a tuple or an operand. They bound the circuit's memory.
const FOLLOW_STEPS: u64 = 20;

/// What a query is answered from.
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub definitions: &'a Definitions,
    pub tuples: &'a dyn TupleSource,
    pub contextual: &'a [Tuple],
    pub context: Option<&'a Context>,
    pub max_depth: usize,
}

/// What a walk is for.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    /// Decide for a user, and stop as soon as possible.
    Check(&'a User),
    /// Decide for a user, and remember the tuples for [`Resolver::proof`].
    Explain(&'a User),
    /// Decide for a user on every path, for [`Resolver::is_named`].
    Exhaust(&'a User),
    /// Collect the users that match a filter, for [`Resolver::take_candidates`].
    Collect(&'a [UserFilter]),
}

#[derive(Clone)]
struct Goal<'a> {
    object: Rc<Object>,
    relation: &'a Relation,
    gate: GateId,
    /// The fewest tuples that lead here from the first goal.
    depth: usize,
    is_expanded: bool,
}

pub(super) struct Resolver<'a> {
    inputs: Inputs<'a>,
    purpose: Purpose<'a>,
    budget: Budget,
    circuit: Circuit,
    /// The true input behind a tuple that names the user, and behind one with a wildcard.
    named: GateId,
    wildcard: GateId,
    goals: Vec<Goal<'a>>,
    /// The index in `goals` for an object and the index of a relation.
    indexes: HashMap<(Rc<Object>, usize), usize>,
    /// Indexes in `goals`, by rising depth.
    queue: VecDeque<usize>,
    /// The cause of each `Unknown` gate. It is reported only if the answer depends on that gate.
    errors: Vec<(GateId, Error)>,
    followed: HashMap<WireId, Tuple>,
    candidates: BTreeSet<User>,
    has_only_unions: bool,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(inputs: Inputs<'a>, purpose: Purpose<'a>) -> Self {
        let mut circuit = Circuit::new();
        Self {
            inputs,
            purpose,
            budget: Budget::new(MAX_CHECK_STEPS),
            named: circuit.add_true(),
            wildcard: circuit.add_true(),
            circuit,
            goals: Vec::with_capacity(48),
            indexes: HashMap::with_capacity(48),
            queue: VecDeque::new(),
            errors: Vec::new(),
            followed: HashMap::new(),
            candidates: BTreeSet::new(),
            has_only_unions: true,
        }
    }

    /// Walks from a relation of an object. Returns its gate if the user has the relation.
    pub(super) fn resolve(&mut self, object: &Object, relation: &'a Relation) -> Result<Option<GateId>> {
        let root = self.goal(Rc::new(object.clone()), relation, 0, false);
        while !self.can_skip(root)
            && let Some(index) = self.queue.pop_front()
        {
            if let Some(goal) = self.goals.get_mut(index).filter(|goal| !goal.is_expanded) {
                goal.is_expanded = true;
                let goal = goal.clone();
                self.expand(&goal)?;
            }
        }
        while !self.can_skip(root) && self.circuit.break_cycles() {
            self.budget.spend(self.circuit.size() as u64)?;
        }
        if let Some(is_allowed) = self.circuit.value(root) {
            return Ok(is_allowed.then_some(root));
        }
        // Without an error behind it, the relation depends on its own negation, and is denied.
        let cause = self.circuit.first_to_reach(self.errors.iter().map(|(gate, _)| *gate), root, None);
        self.errors.iter().find(|(gate, _)| Some(*gate) == cause).map_or(Ok(None), |(_, error)| Err(error.clone()))
    }

    /// The tuples that made `root` true, each once, from the object towards the user.
    pub(super) fn proof(&self, root: GateId) -> Vec<Tuple> {
        let mut seen = HashSet::new();
        let tuples = self.circuit.support(root).into_iter().filter_map(|wire| self.followed.get(&wire));
        tuples.filter(|tuple| seen.insert((&tuple.object, &tuple.relation, &tuple.user))).cloned().collect()
    }

    /// Whether a tuple that names the user, rather than a wildcard, contributes to `root` being true.
    pub(super) fn is_named(&self, root: GateId) -> bool {
        self.circuit.first_to_reach([self.named], root, Some(true)).is_some()
    }

    pub(super) fn take_candidates(&mut self) -> BTreeSet<User> {
        std::mem::take(&mut self.candidates)
    }

    /// Whether the walk met no intersection and no exclusion, so that every candidate has the relation.
    pub(super) fn has_only_unions(&self) -> bool {
        self.has_only_unions
    }

    pub(super) fn steps(&self) -> u64 {
        self.budget.spent()
    }

    /// Whether further inputs of this gate are of no interest.
    fn can_skip(&self, gate: GateId) -> bool {
        matches!(self.purpose, Purpose::Check(_) | Purpose::Explain(_)) && self.circuit.value(gate).is_some()
    }

    /// Returns the gate of a goal, and queues the goal if it is new or was reached by a shorter path.
    fn goal(&mut self, object: Rc<Object>, relation: &'a Relation, depth: usize, is_deeper: bool) -> GateId {
        let index = match self.indexes.entry((Rc::clone(&object), relation.index)) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => *entry.insert(self.goals.len()),
        };
        let gate = match self.goals.get_mut(index) {
            Some(goal) if goal.depth <= depth => return goal.gate,
            Some(goal) => {
                goal.depth = depth;
                goal.gate
            }
            None => {
                let gate = self.circuit.add(Operator::Any);
                self.goals.push(Goal { object, relation, gate, depth, is_expanded: false });
                gate
            }
        };
        if is_deeper {
            self.queue.push_back(index)
        } else {
            self.queue.push_front(index)
        }
        gate
    }

    fn expand(&mut self, goal: &Goal<'a>) -> Result<()> {
        let name = &goal.relation.name.text;
        // A userset has the relation that defines it.
        match self.purpose {
            Purpose::Collect(filters) => {
                if filters.iter().any(|filter| filter.matches(&goal.object.kind, Some(name))) {
                    self.candidates.insert(User::Userset(Object::clone(&goal.object), name.clone()));
                }
            }
            Purpose::Check(user) | Purpose::Explain(user) | Purpose::Exhaust(user) => {
                if matches!(user, User::Userset(object, relation) if *object == *goal.object && relation == name) {
                    self.circuit.connect(self.named, goal.gate);
                }
            }
        }
        if goal.depth > self.inputs.max_depth {
            let message = format!("it follows more than {} tuples in a row, at {}", self.inputs.max_depth, goal.object);
            let unknown = self.unknown(Error::Limit(message))?;
            self.circuit.connect(unknown, goal.gate);
        } else {
            self.rewrite(goal, &goal.relation.rewrite, goal.gate)?;
        }
        self.circuit.close(goal.gate);
        Ok(())
    }

    /// Connects a part of the goal's definition to the `Any` gate `to`.
    fn rewrite(&mut self, goal: &Goal<'a>, rewrite: &'a Rewrite, to: GateId) -> Result<()> {
        if self.can_skip(to) {
            return Ok(());
        }
        self.budget.spend(FOLLOW_STEPS)?;
        let sibling = |name: &str| self.inputs.definitions.relation(&goal.object.kind, name);
        match rewrite {
            Rewrite::Direct => self.follow_tuples(goal, goal.relation, None, to)?,
            Rewrite::From { relation, tupleset } => {
                if let Some(tupleset) = sibling(&tupleset.text) {
                    self.follow_tuples(goal, tupleset, Some(&relation.text), to)?;
                }
            }
            Rewrite::Computed(name) => {
                if let Some(relation) = sibling(&name.text) {
                    let from = self.goal(Rc::clone(&goal.object), relation, goal.depth, false);
                    self.circuit.connect(from, to);
                }
            }
            Rewrite::Union(operands) => operands.iter().try_for_each(|operand| self.rewrite(goal, operand, to))?,
            Rewrite::Intersection(operands) => self.all(goal, operands.iter().map(|operand| (operand, false)), to)?,
            Rewrite::Exclusion { base, subtract } => self.all(goal, [(&**base, false), (&**subtract, true)], to)?,
        }
        Ok(())
    }

    /// Connects the conjunction of some operands to `to`. Each comes with whether it is negated.
    fn all(
        &mut self,
        goal: &Goal<'a>,
        operands: impl IntoIterator<Item = (&'a Rewrite, bool)>,
        to: GateId,
    ) -> Result<()> {
        self.has_only_unions = false;
        let all = self.circuit.add(Operator::All);
        for (operand, is_negated) in operands {
            if self.can_skip(all) {
                break;
            }
            let mut gate = self.circuit.add(Operator::Any);
            self.rewrite(goal, operand, gate)?;
            self.circuit.close(gate);
            if is_negated {
                let not = self.circuit.add(Operator::Not);
                self.circuit.connect(gate, not);
                gate = not;
            }
            self.circuit.connect(gate, all);
        }
        self.circuit.close(all);
        self.circuit.connect(all, to);
        Ok(())
    }

    /// Connects the tuples of a relation of the goal's object to `to`. With `inherited`, they name parents, and that
    /// relation of each parent is followed.
    fn follow_tuples(
        &mut self,
        goal: &Goal<'a>,
        relation: &Relation,
        inherited: Option<&str>,
        to: GateId,
    ) -> Result<()> {
        let tuples = self.read(&goal.object, &relation.name.text)?;
        let mut fan_out = 0;
        for tuple in tuples.iter() {
            if self.can_skip(to) {
                break;
            }
            let next = match (&tuple.user, inherited) {
                (User::Object(object), Some(name)) => Some((object, name)),
                (User::Userset(object, name), None) => Some((object, name.as_str())),
                (user, None) if self.is_wanted(user) => None,
                _ => continue,
            };
            if !relation.allows(tuple) {
                continue;
            }
            let next = match next {
                Some((object, name)) => match self.inputs.definitions.relation(&object.kind, name) {
                    Some(relation) => Some((object, relation)),
                    None => continue,
                },
                None => None,
            };
            fan_out += usize::from(next.is_some());
            if fan_out > MAX_FAN_OUT {
                let userset = format!("{}#{}", goal.object, relation.name.text);
                return Err(Error::Limit(format!("{userset} has more than {MAX_FAN_OUT} usersets or parents")));
            }
            self.follow(tuple, next, goal.depth + 1, to)?;
        }
        Ok(())
    }

    /// Connects one tuple to `to`, unless its condition is false. It leads to the goal `next`, or else to its user.
    fn follow(&mut self, tuple: &Tuple, next: Option<(&Object, &'a Relation)>, depth: usize, to: GateId) -> Result<()> {
        self.budget.spend(FOLLOW_STEPS)?;
        let unknown = match self.evaluate_condition(tuple)? {
            Ok(true) => None,
            Ok(false) => return Ok(()),
            Err(error) => Some(self.unknown(error)?),
        };
        let mut from = match (next, self.purpose) {
            (Some((object, relation)), _) => self.goal(Rc::new(object.clone()), relation, depth, true),
            (None, Purpose::Collect(_)) => {
                self.candidates.insert(tuple.user.clone());
                return Ok(());
            }
            (None, _) if matches!(tuple.user, User::Wildcard(_)) => self.wildcard,
            (None, _) => self.named,
        };
        if let Some(unknown) = unknown {
            let both = self.circuit.add(Operator::All);
            self.circuit.connect(unknown, both);
            self.circuit.connect(from, both);
            self.circuit.close(both);
            from = both;
        }
        let wire = self.circuit.connect(from, to);
        if matches!(self.purpose, Purpose::Explain(_)) {
            self.followed.insert(wire, tuple.clone());
        }
        Ok(())
    }

    /// Whether a tuple with this object or wildcard as its user matters to the query.
    fn is_wanted(&self, user: &User) -> bool {
        match self.purpose {
            Purpose::Collect(filters) => filters.iter().any(|filter| filter.matches(user.kind(), None)),
            Purpose::Check(wanted) | Purpose::Explain(wanted) | Purpose::Exhaust(wanted) => match (user, wanted) {
                (User::Wildcard(kind), User::Object(object)) => *kind == object.kind,
                _ => user == wanted,
            },
        }
    }

    /// Reads stored and contextual tuples. A contextual tuple replaces a stored one with the same user.
    fn read(&mut self, object: &Object, relation: &str) -> Result<Cow<'a, [Tuple]>> {
        let mut tuples = self.inputs.tuples.read(object, relation)?;
        self.budget.spend((tuples.len() + self.inputs.contextual.len()) as u64)?;
        let added = self.inputs.contextual.iter().filter(|tuple| tuple.relation == relation && tuple.object == *object);
        let users: BTreeSet<&User> = added.clone().map(|tuple| &tuple.user).collect();
        if !users.is_empty() {
            tuples = added.chain(tuples.iter().filter(|tuple| !users.contains(&tuple.user))).cloned().collect();
        }
        Ok(tuples)
    }

    /// The outer error ends the query. The inner one leaves only this tuple undecided.
    fn evaluate_condition(&mut self, tuple: &Tuple) -> Result<Result<bool>> {
        let Some(condition) = &tuple.condition else { return Ok(Ok(true)) };
        let Some(predicate) = self.inputs.definitions.conditions.get(&condition.name) else { return Ok(Ok(false)) };
        let call = predicate.bind(&condition.context, self.inputs.context);
        self.budget.spend(call.as_ref().map_or(FOLLOW_STEPS, |call| call.steps.min(MAX_CONDITION_STEPS)))?;
        let failed = |error: Error| Error::Condition { name: condition.name.clone(), message: error.to_string() };
        Ok(call.and_then(|call| call.evaluate()).map_err(failed))
    }

    /// Adds a gate that `error` leaves undecided. A listing would be incomplete, so it fails instead.
    fn unknown(&mut self, error: Error) -> Result<GateId> {
        if matches!(self.purpose, Purpose::Collect(_)) {
            return Err(error);
        }
        let gate = self.circuit.add(Operator::Unknown);
        self.errors.push((gate, error));
        Ok(gate)
    }
}
