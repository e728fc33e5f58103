//! Verifies that a model's names are defined, and that someone can have each of its relations.

use super::syntax::{Definitions, Name, Relation, Rewrite};
use crate::circuit::{Circuit, GateId, Operator};
use crate::error::Result;

pub(super) fn validate(definitions: &Definitions) -> Result<()> {
    let mut circuit = Circuit::new();
    let assignable = circuit.add_true();
    let gates = definitions.relations.iter().map(|_| circuit.add(Operator::Any)).collect();
    let mut validator = Validator { definitions, circuit, assignable, gates };
    for relation in &definitions.relations {
        validator.restrictions(relation)?;
    }
    for (relation, gate) in definitions.relations.iter().zip(validator.gates.clone()) {
        validator.rewrite(relation, &relation.rewrite, gate)?;
    }
    let mut relations = definitions.relations.iter().zip(&validator.gates);
    match relations.find(|(_, gate)| validator.circuit.value(**gate) != Some(true)) {
        Some((Relation { name, .. }, _)) => Err(name.position.error(format!(
            "nobody can have relation {:?}: it depends on a cycle that no assignable type leads into",
            name.text
        ))),
        None => Ok(()),
    }
}

/// Builds a circuit in which a relation's gate is true if some tuples could give someone that relation.
struct Validator<'a> {
    definitions: &'a Definitions,
    circuit: Circuit,
    assignable: GateId,
    /// The gate of each relation, by its index.
    gates: Vec<GateId>,
}

impl<'a> Validator<'a> {
    fn restrictions(&self, relation: &Relation) -> Result<()> {
        for restriction in &relation.restrictions {
            let kind = &restriction.kind;
            self.definitions.require_type(&kind.text).map_err(|error| kind.position.error(error.to_string()))?;
            if let Some(name) = &restriction.relation {
                self.lookup(&kind.text, name)?;
            }
            if let Some(name) = &restriction.condition
                && !self.definitions.conditions.contains_key(&name.text)
            {
                return Err(name.position.error(format!("the model has no condition {:?}", name.text)));
            }
        }
        Ok(())
    }

    /// Verifies a part of `owner`'s definition, and connects it to the `Any` gate `to`.
    fn rewrite(&mut self, owner: &Relation, rewrite: &Rewrite, to: GateId) -> Result<()> {
        match rewrite {
            Rewrite::Direct => {
                for restriction in &owner.restrictions {
                    match restriction.relation() {
                        Some(name) => _ = self.connect(&restriction.kind.text, name, to),
                        None => _ = self.circuit.connect(self.assignable, to),
                    }
                }
            }
            Rewrite::Computed(name) => {
                self.lookup(&owner.kind, name)?;
                self.connect(&owner.kind, &name.text, to);
            }
            Rewrite::From { relation, tupleset } => {
                let mut is_defined = false;
                for parent in &self.tupleset(&owner.kind, tupleset)?.restrictions {
                    is_defined |= self.connect(&parent.kind.text, &relation.text, to);
                }
                if !is_defined {
                    let message = format!("no type that {:?} allows has a relation {:?}", tupleset.text, relation.text);
                    return Err(relation.position.error(message));
                }
            }
            Rewrite::Union(operands) => operands.iter().try_for_each(|operand| self.rewrite(owner, operand, to))?,
            Rewrite::Intersection(operands) => self.all(owner, operands, to)?,
            Rewrite::Exclusion { base, subtract } => self.all(owner, [&**base, &**subtract], to)?,
        }
        Ok(())
    }

    fn all<'r>(&mut self, owner: &Relation, operands: impl IntoIterator<Item = &'r Rewrite>, to: GateId) -> Result<()> {
        let all = self.circuit.add(Operator::All);
        for operand in operands {
            let any = self.circuit.add(Operator::Any);
            self.rewrite(owner, operand, any)?;
            self.circuit.connect(any, all);
        }
        self.circuit.close(all);
        self.circuit.connect(all, to);
        Ok(())
    }

    /// Connects a relation's gate to `to`, and returns whether the relation exists.
    fn connect(&mut self, kind: &str, name: &str, to: GateId) -> bool {
        let gate = self.definitions.relation(kind, name).and_then(|relation| self.gates.get(relation.index));
        gate.map(|gate| self.circuit.connect(*gate, to)).is_some()
    }

    fn tupleset(&self, kind: &str, name: &Name) -> Result<&'a Relation> {
        let relation = self.lookup(kind, name)?;
        let has_plain_types = relation.restrictions.iter().all(|entry| !entry.is_wildcard && entry.relation.is_none());
        if !matches!(relation.rewrite, Rewrite::Direct) || !has_plain_types {
            return Err(name.position.error(format!(
                "relation {:?} follows \"from\", so it must be only a list of plain types, such as [folder]",
                name.text
            )));
        }
        Ok(relation)
    }

    fn lookup(&self, kind: &str, name: &Name) -> Result<&'a Relation> {
        self.definitions.require_relation(kind, &name.text).map_err(|error| name.position.error(error.to_string()))
    }
}
