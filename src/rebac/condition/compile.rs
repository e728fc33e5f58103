//! Parses a CEL expression, and verifies its depth and the names that it uses.

use cel::IdedExpr;
use cel::common::ast::{EntryExpr, Expr, SourceInfo};

use super::library;
use crate::error::printable;
use crate::limits::MAX_EXPRESSION_DEPTH;

/// The generated CEL parser takes a lot of stack for each level of nesting, so it runs on a thread of its own.
const PARSER_STACK_BYTES: usize = 32 << 20;

/// What is wrong with an expression. The line and the column count from 0 at its start.
pub(crate) struct CompileError {
    pub line: usize,
    pub column: usize,
    pub message: String,
    pub is_unknown_name: bool,
}

impl CompileError {
    fn at_start(message: String) -> Self {
        Self { line: 0, column: 0, message, is_unknown_name: false }
    }
}

pub(super) fn compile(text: &str, parameters: Vec<&str>) -> Result<IdedExpr, CompileError> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("cel-parser".to_owned()).stack_size(PARSER_STACK_BYTES);
        let thread = builder.spawn_scoped(scope, || parse(text, parameters));
        let thread = thread.map_err(|error| CompileError::at_start(format!("cannot start the CEL parser: {error}")))?;
        thread.join().unwrap_or_else(|_| Err(CompileError::at_start("the CEL parser failed".to_owned())))
    })
}

fn parse(text: &str, parameters: Vec<&str>) -> Result<IdedExpr, CompileError> {
    let parser = cel::parser::Parser::new().max_recursion_depth(MAX_EXPRESSION_DEPTH as u16).error_recovery_limit(1);
    let (expression, source) = parser.parse_with_source_info(text).map_err(|errors| {
        let from_zero = |count: isize| usize::try_from(count - 1).unwrap_or(0);
        // Errors without a line, and those about the parser's limits, come alone only if the nesting is too deep.
        let is_limit = |message: &str| message.contains("Recursion limit") || message.contains("attempt limit");
        match errors.errors.iter().find(|error| error.pos.0 > 0 && !is_limit(&error.msg)) {
            Some(error) => CompileError {
                is_unknown_name: false,
                line: from_zero(error.pos.0),
                column: from_zero(error.pos.1),
                message: printable(&error.msg),
            },
            None => CompileError::at_start(too_deep()),
        }
    })?;
    Checker { source: &source, variables: parameters }.check(&expression, 1)?;
    Ok(expression)
}

fn too_deep() -> String {
    format!("the expression is more than {MAX_EXPRESSION_DEPTH} levels deep")
}

struct Checker<'a> {
    source: &'a SourceInfo,
    variables: Vec<&'a str>,
}

impl<'a> Checker<'a> {
    fn check(&mut self, expression: &'a IdedExpr, depth: usize) -> Result<(), CompileError> {
        if depth > MAX_EXPRESSION_DEPTH {
            return Err(self.error(expression, too_deep()));
        }
        let is_variable = matches!(&expression.expr, Expr::Ident(name) if self.variables.contains(&name.as_str()));
        let mut check = |child| self.check(child, depth + 1);
        match &expression.expr {
            Expr::Literal(_) => Ok(()),
            Expr::Ident(name) if is_variable || library::has_type(name) => Ok(()),
            Expr::Ident(name) => {
                let error = self.error(expression, format!("{name:?} is not one of its parameters"));
                Err(CompileError { is_unknown_name: true, ..error })
            }
            Expr::Call(call) if library::has_function(&call.func_name) => {
                call.target.as_deref().into_iter().chain(&call.args).try_for_each(check)
            }
            Expr::Call(call) => Err(self.error(expression, format!("there is no function {:?}", call.func_name))),
            Expr::Select(select) => check(&select.operand),
            Expr::List(list) => list.elements.iter().try_for_each(check),
            Expr::Map(map) => map.entries.iter().try_for_each(|entry| match &entry.expr {
                EntryExpr::MapEntry(entry) => check(&entry.key).and_then(|()| check(&entry.value)),
                EntryExpr::StructField(field) => check(&field.value),
            }),
            Expr::Comprehension(fold) => {
                check(&fold.iter_range)?;
                let outer = self.variables.len();
                self.variables.extend([fold.iter_var.as_str(), fold.accu_var.as_str()]);
                self.check(&fold.loop_step, depth + 1)?;
                self.variables.truncate(outer);
                Ok(())
            }
            Expr::Struct(_) | Expr::Unspecified => Err(self.error(expression, "messages are not supported".to_owned())),
        }
    }

    fn error(&self, expression: &IdedExpr, message: String) -> CompileError {
        let offset = self.source.offset_for(expression.id).map_or(0, |(start, _)| start as usize);
        let before = self.source.source.get(..offset).unwrap_or_default();
        let column = before.chars().rev().take_while(|c| *c != '\n').count();
        CompileError { line: before.matches('\n').count(), column, message, is_unknown_name: false }
    }
}
