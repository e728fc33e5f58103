//! Conditions: CEL expressions over typed parameters.

mod compile;
mod cost;
mod library;
mod parameter;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cel::{IdedExpr, Value};

pub(crate) use compile::CompileError;
pub(crate) use parameter::ParameterType;

use crate::error::{Error, Result, invalid, printable};
use crate::limits::MAX_CONDITION_STEPS;
use crate::tuple::Context;

/// A compiled condition.
#[derive(Debug)]
pub(crate) struct Predicate {
    parameters: BTreeMap<String, ParameterType>,
    expression: IdedExpr,
}

/// A condition with values for all of its parameters.
pub(crate) struct Call<'a> {
    expression: &'a IdedExpr,
    arguments: Vec<(&'a str, Value)>,
    /// An upper bound on the work of evaluating it.
    pub steps: u64,
}

impl Predicate {
    pub(crate) fn compile(
        parameters: BTreeMap<String, ParameterType>,
        text: &str,
    ) -> std::result::Result<Self, CompileError> {
        let expression = compile::compile(text, parameters.keys().map(String::as_str).collect())?;
        Ok(Self { parameters, expression })
    }

    /// Verifies that each value of a tuple's context belongs to a parameter and has its type.
    pub(crate) fn validate_context(&self, context: &Context) -> Result<()> {
        context.iter().try_for_each(|(name, value)| match self.parameters.get(name) {
            Some(kind) => convert(name, kind, value).map(drop),
            None => Err(invalid!("the condition has no parameter {name:?}")),
        })
    }

    /// Takes each parameter from the tuple's context or, failing that, from the query's.
    pub(crate) fn bind(&self, tuple: &Context, query: Option<&Context>) -> Result<Call<'_>> {
        let mut arguments = Vec::with_capacity(self.parameters.len());
        for (name, kind) in &self.parameters {
            let value = tuple.get(name).or_else(|| query?.get(name));
            let value = value.ok_or_else(|| invalid!("parameter {name:?} is missing from the context"))?;
            arguments.push((name.as_str(), convert(name, kind, value)?));
        }
        let steps = cost::estimate(&self.expression, &arguments);
        Ok(Call { expression: &self.expression, arguments, steps })
    }
}

impl Call<'_> {
    pub(crate) fn evaluate(self) -> Result<bool> {
        if self.steps > MAX_CONDITION_STEPS {
            return Err(invalid!("it may take more than {MAX_CONDITION_STEPS} steps with these parameters"));
        }
        let mut scope = library::root().new_inner_scope();
        for (name, value) in self.arguments {
            scope.add_variable_from_value(name, value);
        }
        // The interpreter does not promise to be free of panics, and it shares no mutable state.
        match catch_unwind(AssertUnwindSafe(|| scope.resolve(self.expression))) {
            Ok(Ok(Value::Bool(value))) => Ok(value),
            Ok(Ok(value)) => Err(invalid!("its result has type {}, not bool", value.type_of())),
            Ok(Err(error)) => Err(Error::Invalid(printable(error))),
            Err(_) => Err(invalid!("the CEL interpreter failed")),
        }
    }
}

fn convert(name: &str, kind: &ParameterType, value: &serde_json::Value) -> Result<Value> {
    kind.convert(value, 0).map_err(|cause| invalid!("parameter {name:?}: {cause}"))
}
