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
        match predicate(text, types.collect::<std::result::Result<_, String>>()?) {
            Ok(predicate) => Ok(Self { predicate, used: used.map(|(name, _)| *name).collect() }),
            Err(Error::Model { line, column, mut message }) => {
                if message.ends_with("is not one of its parameters") {
                    message += &format!(": {}", Vec::from_iter(variables.iter().map(|(name, _)| *name)).join(", "));
                }
                Err(format!("line {line}, column {column}: {message}"))
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Whether [`evaluate`](Self::evaluate) needs a value for a variable.
    pub fn uses(&self, variable: &str) -> bool {
        self.used.contains(&variable)
    }

    /// Evaluates it, unless that may take too many steps with these values.
    pub fn evaluate(&self, values: &Context) -> std::result::Result<bool, String> {
        self.predicate.bind(values, None)?.evaluate()
    }
}

fn predicate(text: &str, parameters: BTreeMap<String, ParameterType>) -> Result<Predicate> {
    if text.trim().is_empty() {
        return Err(Position { line: 1, column: 1 }.error("the expression is empty"));
    }
    let closed = format!("{}\n}}", text.trim_end());
    let mut scanner = Scanner::new(&closed);
    let start = scanner.position();
    let source = scanner.expression().map_err(|error| match error {
        Error::Model { message, .. } if message.ends_with("no closing \"}\"") => start.error("a bracket is not closed"),
        error => error,
    })?;
    if !scanner.is_at_end() {
        return Err(scanner.position().error("there is a \"}\" too many before this"));
    }
    Predicate::compile(parameters, source.trim_end()).map_err(|error| {
        let column = if error.line == 0 { start.column + error.column } else { 1 + error.column };
        Position { line: start.line + error.line, column }.error(error.message)
    })
}
