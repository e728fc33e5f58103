//! [`Expression`]: a CEL expression outside a model, with the functions and the limits of a condition.

use std::collections::BTreeMap;

use super::scanner::Scanner;
use super::syntax::Position;
use crate::condition::{ParameterType, Predicate};
use crate::error::{Error, Result};
use crate::tuple::Context;

/// A compiled expression whose result is true or false.
#[derive(Debug)]
pub struct Expression {
    predicate: Predicate,
    used: Vec<&'static str>,
}

impl Expression {
    /// Compiles `text`, which may use `variables`, each given with a type such as `string`, `int` or `any`. The error
    /// starts with the line and the column.
    pub fn compile(text: &str, variables: &[(&'static str, &str)]) -> std::result::Result<Self, String> {
        // The others need no values, which saves converting them.
        let used = variables.iter().filter(|(name, _)| text.contains(name));
        let types = used.clone().map(|(name, kind)| Ok(((*name).to_owned(), ParameterType::scalar(kind)?)));
        match types.collect::<Result<_>>().and_then(|types| predicate(text, types, variables)) {
            Ok(predicate) => Ok(Self { predicate, used: used.map(|(name, _)| *name).collect() }),
            Err(Error::Model { line, column, message }) => Err(format!("line {line}, column {column}: {message}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether [`evaluate`](Self::evaluate) needs a value for a variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.used.contains(&variable)
    }

    /// Evaluates it, unless that may take too many steps with these values.
    pub fn evaluate(&self, values: &Context) -> std::result::Result<bool, String> {
        self.predicate.bind(values, None).and_then(|call| call.evaluate()).map_err(|error| error.to_string())
    }
}

fn predicate(text: &str, parameters: BTreeMap<String, ParameterType>, variables: &[(&str, &str)]) -> Result<Predicate> {
    if text.trim().is_empty() {
        return Err(Position { line: 1, column: 1 }.error("the expression is empty"));
    }
    let closed = format!("{}\n}}", text.trim_end());
    let mut scanner = Scanner::new(&closed);
    let start = scanner.position();
    let source = scanner.expression();
    let source =
        source.map_err(|error| if scanner.is_at_end() { start.error("a bracket is not closed") } else { error })?;
    if !scanner.is_at_end() {
        return Err(scanner.position().error("there is a \"}\" too many before this"));
    }
    Predicate::compile(parameters, source.trim_end()).map_err(|mut error| {
        if error.is_unknown_name {
            error.message += &format!(": {}", Vec::from_iter(variables.iter().map(|(name, _)| *name)).join(", "));
        }
        let column = if error.line == 0 { start.column + error.column } else { 1 + error.column };
        Position { line: start.line + error.line, column }.error(error.message)
    })
}
