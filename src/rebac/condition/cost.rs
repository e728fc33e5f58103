//! An upper bound on the work of evaluating a CEL expression.
//!
//! The interpreter cannot be interrupted, and macros such as `all` and `map` let a short expression take exponential
//! time or memory. So the worst case is computed first, from the sizes of the arguments.

use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, operators};
use cel::{IdedExpr, Value};

/// Text of this length counts as one step. It also bounds the text form of a number or a timestamp.
const BYTES_PER_STEP: usize = 64;
/// The interpreter's overhead for one node of an expression.
const NODE_STEPS: u64 = 4;
/// `matches` compiles its pattern in every call.
const PATTERN_STEPS: u64 = 10_000;

/// Returns the most steps that `expression` can take.
pub(super) fn estimate(expression: &IdedExpr, arguments: &[(&str, Value)]) -> u64 {
    let variables: Vec<_> = arguments.iter().map(|(name, value)| (*name, Shape::of(value))).collect();
    let steps = variables.iter().fold(0, |steps: u64, (_, shape)| steps.saturating_add(shape.size()));
    let mut estimator = Estimator { variables, steps };
    estimator.visit(expression);
    estimator.steps
}

/// An upper bound on the size of a value.
#[derive(Clone, Default)]
struct Shape {
    /// The longest list or map at each level of nesting, from the outside in.
    lengths: Vec<u64>,
    /// The steps to read the largest scalar.
    scalar: u64,
}

impl Shape {
    fn of(value: &Value) -> Self {
        match value {
            Value::String(text) => Self::text(text.len()),
            Value::List(items) => Self::collection(items.iter().map(Self::of)),
            Value::Map(map) => {
                Self::collection(map.map.iter().map(|(key, item)| Self::of(item).max(&Self::of(&key.into()))))
            }
            _ => Self::text(0),
        }
    }

    fn text(bytes: usize) -> Self {
        Self { lengths: Vec::new(), scalar: 1 + (bytes / BYTES_PER_STEP) as u64 }
    }

    fn collection(items: impl ExactSizeIterator<Item = Self>) -> Self {
        let length = items.len() as u64;
        let mut shape = items.fold(Self::default(), |shape, item| shape.max(&item));
        shape.lengths.insert(0, length);
        shape
    }

    fn length(&self) -> u64 {
        self.lengths.first().copied().unwrap_or(0)
    }

    fn element(&self) -> Self {
        Self { lengths: self.lengths.iter().skip(1).copied().collect(), scalar: self.scalar }
    }

    fn size(&self) -> u64 {
        self.lengths.iter().fold(self.scalar.max(1), |size, length| size.saturating_mul((*length).max(1)))
    }

    fn max(mut self, other: &Self) -> Self {
        self.lengths.resize(self.lengths.len().max(other.lengths.len()), 0);
        self.lengths.iter_mut().zip(&other.lengths).for_each(|(own, other)| *own = (*own).max(*other));
        self.scalar = self.scalar.max(other.scalar);
        self
    }

    /// Sets the outermost length, if this is a list or a map.
    fn with_length(mut self, length: u64) -> Self {
        if let Some(outermost) = self.lengths.first_mut() {
            *outermost = length;
        }
        self
    }

    /// The result of `+` on two strings or two lists.
    fn concatenate(self, other: &Self) -> Self {
        let (length, scalar) = (self.length().saturating_add(other.length()), self.scalar.saturating_add(other.scalar));
        Self { scalar, ..self.max(other).with_length(length) }
    }
}

struct Estimator<'a> {
    variables: Vec<(&'a str, Shape)>,
    steps: u64,
}

impl<'a> Estimator<'a> {
    /// Counts the steps of an expression, and returns the shape of its result.
    fn visit(&mut self, expression: &'a IdedExpr) -> Shape {
        let shape = match &expression.expr {
            Expr::Literal(LiteralValue::String(text)) => Shape::text(text.inner().len()),
            Expr::Literal(LiteralValue::Bytes(bytes)) => Shape::text(bytes.inner().len()),
            Expr::Literal(_) | Expr::Struct(_) | Expr::Unspecified => Shape::text(0),
            Expr::Ident(name) => {
                let variable = self.variables.iter().rfind(|(known, _)| known == name);
                variable.map_or_else(|| Shape::text(0), |(_, shape)| shape.clone())
            }
            Expr::Select(select) => self.visit(&select.operand).element(),
            Expr::List(list) => Shape::collection(list.elements.iter().map(|element| self.visit(element))),
            Expr::Map(map) => Shape::collection(map.entries.iter().map(|entry| match &entry.expr {
                EntryExpr::MapEntry(entry) => self.visit(&entry.key).max(&self.visit(&entry.value)),
                EntryExpr::StructField(field) => self.visit(&field.value),
            })),
            Expr::Call(call) => self.call(call),
            Expr::Comprehension(fold) => self.comprehension(fold),
        };
        self.steps = self.steps.saturating_add(NODE_STEPS).saturating_add(shape.size());
        shape
    }

    fn call(&mut self, call: &'a CallExpr) -> Shape {
        let arguments = call.target.as_deref().into_iter().chain(&call.args);
        let shapes: Vec<Shape> = arguments.map(|argument| self.visit(argument)).collect();
        let largest = || shapes.iter().fold(Shape::text(0), Shape::max);
        match call.func_name.as_str() {
            operators::ADD => shapes.iter().fold(Shape::default(), Shape::concatenate),
            operators::INDEX => largest().element(),
            operators::CONDITIONAL | "bytes" | "dyn" | "string" => largest(),
            "matches" => {
                self.steps = self.steps.saturating_add(PATTERN_STEPS.saturating_mul(largest().size()));
                Shape::text(0)
            }
            _ => Shape::text(0),
        }
    }

    /// Every macro either reduces its range to a scalar, or appends at most one element to a list in each round.
    fn comprehension(&mut self, fold: &'a ComprehensionExpr) -> Shape {
        let range = self.visit(&fold.iter_range);
        let initial = self.visit(&fold.accu_init);
        let (outer_steps, outer_variables) = (std::mem::take(&mut self.steps), self.variables.len());
        self.variables.extend([(fold.iter_var.as_str(), range.element()), (fold.accu_var.as_str(), initial)]);
        self.visit(&fold.loop_cond);
        let result = self.visit(&fold.loop_step);
        self.variables.truncate(outer_variables);
        self.steps = self.steps.saturating_mul(range.length()).saturating_add(outer_steps);
        result.with_length(range.length())
    }
}
