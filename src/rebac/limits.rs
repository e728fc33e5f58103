//! The bounds on models, tuples and queries. Anything beyond them is refused with an error.

use crate::error::{Error, Result};

/// The size of a model's text.
pub const MAX_MODEL_BYTES: usize = 256 << 10;
/// The types in a model.
pub(crate) const MAX_TYPES: usize = 1000;
/// The entries between the brackets of one relation.
pub(crate) const MAX_RESTRICTIONS: usize = 100;
/// The length of the name of a type, a relation, a condition or a parameter.
pub(crate) const MAX_NAME_BYTES: usize = 254;
/// The length of an object's id.
pub(crate) const MAX_ID_BYTES: usize = 512;
/// Nested parentheses in a relation, brackets in a condition, and lists or maps in a parameter.
pub(crate) const MAX_NESTING: usize = 16;
/// The conditions in a model.
pub(crate) const MAX_CONDITIONS: usize = 100;
/// The length of a condition's expression.
pub(crate) const MAX_EXPRESSION_BYTES: usize = 2048;
/// The height of a condition's syntax tree, which also grows with chains such as `a + b + c`.
pub(crate) const MAX_EXPRESSION_DEPTH: usize = 24;
/// The steps that one evaluation of a condition may take in the worst case, given the sizes of its parameters.
pub(crate) const MAX_CONDITION_STEPS: u64 = 1_000_000;
/// The tuples that a query follows in a row, unless [`with_max_depth`](crate::Engine::with_max_depth) sets another.
pub(crate) const DEFAULT_MAX_DEPTH: usize = 25;
/// The usersets or parents that a query follows from one relation of one object. Plain users do not count.
pub(crate) const MAX_FAN_OUT: usize = 10_000;
/// The contextual tuples of a query.
pub(crate) const MAX_CONTEXTUAL_TUPLES: usize = 1000;
/// The steps of one check. Reading a tuple is one step, and following a tuple or an operand is 20.
pub(crate) const MAX_CHECK_STEPS: u64 = 5_000_000;
/// The steps of all the checks behind one listing.
pub(crate) const MAX_LIST_STEPS: u64 = 100_000_000;
/// The size of a store file, and of each file that it names.
pub(crate) const MAX_FILE_BYTES: u64 = 64 << 20;
/// Nested brackets and braces in a YAML file.
pub(crate) const MAX_YAML_NESTING: usize = 128;
/// How many times its own size a YAML file may be with its aliases expanded. 4 MiB are always allowed.
pub(crate) const MAX_YAML_EXPANSION: usize = 8;
/// The tuples of a store file or of one of its tests, with those of the files that it names.
pub(crate) const MAX_STORE_TUPLES: usize = 1_000_000;

/// Counts steps up to a limit.
pub(crate) struct Budget {
    limit: u64,
    spent: u64,
}

impl Budget {
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, spent: 0 }
    }

    pub(crate) fn spend(&mut self, steps: u64) -> Result<()> {
        self.spent = self.spent.saturating_add(steps);
        if self.spent > self.limit {
            return Err(Error::Limit(format!("it takes more than {} steps", self.limit)));
        }
        Ok(())
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent
    }
}
