//! Parses the modelling language by recursive descent. Indentation has no meaning.

use std::collections::BTreeMap;

use super::scanner::Scanner;
use super::syntax::{Definitions, Name, Position, Relation, Restriction, Rewrite};
use crate::condition::{ParameterType, Predicate};
use crate::error::Result;
use crate::limits::{MAX_CONDITIONS, MAX_MODEL_BYTES, MAX_NESTING, MAX_RESTRICTIONS, MAX_TYPES};

/// Words that cannot name a type, a relation or a condition.
const RESERVED: [&str; 8] = ["and", "but", "from", "not", "or", "self", "this", "with"];

/// The refusal of every part of a modular model.
pub(crate) const NO_MODULES: &str = "modular models (fga.mod, \"module\", \"extend type\") are not supported: \
                                     put all types into one model with schema 1.1";

pub(super) fn parse(text: &str) -> Result<Definitions> {
    if text.len() > MAX_MODEL_BYTES {
        let message = format!("the model has {} bytes, and the limit is {MAX_MODEL_BYTES}", text.len());
        return Err(Position { line: 1, column: 1 }.error(message));
    }
    let mut parser = Parser { scanner: Scanner::new(text), definitions: Definitions::default() };
    parser.header()?;
    while !parser.scanner.is_at_end() {
        parser.refuse_modules(&["module", "extend"])?;
        if parser.scanner.accept("type") {
            parser.type_definition()?;
        } else if parser.scanner.accept("condition") {
            parser.condition()?;
        } else {
            return Err(parser.scanner.expected("\"type\" or \"condition\""));
        }
    }
    Ok(parser.definitions)
}

struct Parser<'a> {
    scanner: Scanner<'a>,
    definitions: Definitions,
}

impl Parser<'_> {
    fn header(&mut self) -> Result<()> {
        let start = self.scanner.position();
        self.refuse_modules(&["module", "extend", "contents"])?;
        if self.scanner.accept("{") {
            return Err(start.error("models in JSON are not supported: write the model in the modelling language"));
        }
        if self.scanner.accept("schema") {
            // A manifest starts with `schema: '1.2'`.
            let is_manifest = self.scanner.accept(":");
            return Err(start.error(if is_manifest { NO_MODULES } else { "expected \"model\", found \"schema\"" }));
        }
        self.scanner.require("model")?;
        self.scanner.end_line()?;
        self.scanner.require("schema")?;
        self.refuse_modules(&["1.2"])?;
        if !self.scanner.accept("1.1") {
            return Err(self.scanner.expected("schema version 1.1"));
        }
        self.scanner.end_line()
    }

    fn refuse_modules(&self, words: &[&str]) -> Result<()> {
        if words.contains(&self.scanner.word()) { Err(self.scanner.position().error(NO_MODULES)) } else { Ok(()) }
    }

    /// Consumes a name that is not a reserved word.
    fn name(&mut self, what: &str) -> Result<Name> {
        let name = self.scanner.name(what)?;
        if RESERVED.contains(&name.text.as_str()) {
            return Err(name.position.error(format!("expected {what}, found the reserved word {:?}", name.text)));
        }
        Ok(name)
    }

    fn type_definition(&mut self) -> Result<()> {
        let kind = self.name("the name of a type")?;
        if self.definitions.types.contains_key(&kind.text) {
            return Err(kind.position.error(format!("type {:?} is defined twice", kind.text)));
        }
        if self.definitions.types.len() == MAX_TYPES {
            return Err(kind.position.error(format!("the model has more than {MAX_TYPES} types")));
        }
        self.scanner.end_line()?;
        let mut relations = BTreeMap::new();
        if self.scanner.word() == "define" || self.scanner.word() == "relations" {
            self.scanner.require("relations")?;
            self.scanner.end_line()?;
            while relations.is_empty() || self.scanner.word() == "define" {
                let relation = self.relation(&kind.text)?;
                let name = &relation.name;
                if relations.insert(name.text.clone(), relation.index).is_some() {
                    return Err(name.position.error(format!("relation {:?} is defined twice", name.text)));
                }
                self.definitions.relations.push(relation);
            }
        }
        self.definitions.types.insert(kind.text, relations);
        Ok(())
    }

    fn relation(&mut self, kind: &str) -> Result<Relation> {
        self.scanner.require("define")?;
        let name = self.name("the name of a relation")?;
        self.scanner.require(":")?;
        let mut restrictions = Vec::new();
        let rewrite = self.rewrite(&mut restrictions, 0)?;
        self.scanner.end_line()?;
        Ok(Relation { index: self.definitions.relations.len(), kind: kind.to_owned(), name, restrictions, rewrite })
    }

    fn rewrite(&mut self, restrictions: &mut Vec<Restriction>, depth: usize) -> Result<Rewrite> {
        let first = self.operand(restrictions, depth)?;
        let rewrite = match self.scanner.word() {
            operator @ ("or" | "and") => {
                let mut operands = vec![first];
                while self.scanner.accept(operator) {
                    operands.push(self.operand(restrictions, depth)?);
                }
                if operator == "or" { Rewrite::Union(operands) } else { Rewrite::Intersection(operands) }
            }
            "but" => {
                self.scanner.require("but")?;
                self.scanner.require("not")?;
                Rewrite::Exclusion { base: Box::new(first), subtract: Box::new(self.operand(restrictions, depth)?) }
            }
            _ => first,
        };
        if matches!(self.scanner.word(), "or" | "and" | "but") {
            return Err(self
                .scanner
                .position()
                .error("operators have no precedence: group the operands with parentheses"));
        }
        Ok(rewrite)
    }

    fn operand(&mut self, restrictions: &mut Vec<Restriction>, depth: usize) -> Result<Rewrite> {
        let position = self.scanner.position();
        if self.scanner.accept("(") {
            if depth == MAX_NESTING {
                return Err(position.error(format!("parentheses are nested more than {MAX_NESTING} deep")));
            }
            let rewrite = self.rewrite(restrictions, depth + 1)?;
            self.scanner.require(")")?;
            return Ok(rewrite);
        }
        if self.scanner.accept("[") {
            if !restrictions.is_empty() {
                return Err(position.error("a relation has only one list of types: merge the lists"));
            }
            self.list("]", |parser| parser.restriction(restrictions))?;
            return Ok(Rewrite::Direct);
        }
        let relation = self.name("a relation, \"[\" or \"(\"")?;
        if self.scanner.accept("from") {
            return Ok(Rewrite::From { relation, tupleset: self.name("a relation")? });
        }
        Ok(Rewrite::Computed(relation))
    }

    /// Consumes one or more items, which are separated by commas and may span lines, and the symbol `end`.
    fn list(&mut self, end: &str, mut item: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        loop {
            self.scanner.skip_lines();
            item(self)?;
            let unclosed = self.scanner.expected(&format!("\",\" or {end:?}"));
            self.scanner.skip_lines();
            if self.scanner.accept(end) {
                return Ok(());
            } else if !self.scanner.accept(",") {
                return Err(unclosed);
            }
        }
    }

    fn restriction(&mut self, restrictions: &mut Vec<Restriction>) -> Result<()> {
        let (kind, relation) = self.scanner.type_and_relation()?;
        let is_wildcard = relation.is_none() && self.scanner.accept(":");
        if is_wildcard {
            self.scanner.require("*")?;
        }
        let condition = if self.scanner.accept("with") { Some(self.name("a condition")?) } else { None };
        let new = Restriction { kind, is_wildcard, relation, condition };
        let is_same = |old: &Restriction| {
            (&old.kind.text, old.is_wildcard, old.relation(), old.condition())
                == (&new.kind.text, new.is_wildcard, new.relation(), new.condition())
        };
        if restrictions.iter().any(is_same) {
            return Err(new.kind.position.error(format!("\"{new}\" is listed twice")));
        }
        if restrictions.len() == MAX_RESTRICTIONS {
            return Err(new.kind.position.error(format!("the list has more than {MAX_RESTRICTIONS} entries")));
        }
        restrictions.push(new);
        Ok(())
    }

    fn condition(&mut self) -> Result<()> {
        let name = self.name("the name of a condition")?;
        if self.definitions.conditions.contains_key(&name.text) {
            return Err(name.position.error(format!("condition {:?} is defined twice", name.text)));
        }
        if self.definitions.conditions.len() == MAX_CONDITIONS {
            return Err(name.position.error(format!("the model has more than {MAX_CONDITIONS} conditions")));
        }
        let mut parameters = BTreeMap::new();
        self.scanner.require("(")?;
        self.list(")", |parser| {
            let parameter = parser.scanner.name("the name of a parameter")?;
            parser.scanner.require(":")?;
            match parameters.insert(parameter.text.clone(), parser.parameter_type(0)?) {
                Some(_) => Err(parameter.position.error(format!("parameter {:?} is declared twice", parameter.text))),
                None => Ok(()),
            }
        })?;
        self.scanner.skip_lines();
        self.scanner.require("{")?;
        self.scanner.skip_lines();
        let start = self.scanner.position();
        let predicate = Predicate::compile(parameters, &self.scanner.expression()?).map_err(|error| {
            let column = if error.line == 0 { start.column + error.column } else { 1 + error.column };
            Position { line: start.line + error.line, column }
                .error(format!("condition {:?}: {}", name.text, error.message))
        })?;
        self.definitions.conditions.insert(name.text, predicate);
        self.scanner.end_line()
    }

    fn parameter_type(&mut self, depth: usize) -> Result<ParameterType> {
        let name = self.scanner.name("the type of the parameter")?;
        let container = match name.text.as_str() {
            "list" => ParameterType::List,
            "map" => ParameterType::Map,
            scalar => return ParameterType::scalar(scalar).map_err(|error| name.position.error(error.to_string())),
        };
        if depth == MAX_NESTING {
            return Err(name.position.error(format!("types are nested more than {MAX_NESTING} deep")));
        }
        self.scanner.require("<")?;
        let element = self.parameter_type(depth + 1)?;
        self.scanner.require(">")?;
        Ok(container(Box::new(element)))
    }
}
