//! The crate's error type.

use std::path::PathBuf;

/// The result of this crate's functions.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a model, a tuple or a query was refused. A caller that enforces access treats every error as a denial.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The model is malformed, inconsistent or too large.
    #[error("invalid model at line {line}, column {column}: {message}")]
    Model {
        /// The line, counted from 1.
        line: usize,
        /// The character in the line, counted from 1.
        column: usize,
        /// What is wrong there.
        message: String,
    },
    /// An object, a user, a tuple or a query is malformed or does not fit the model.
    #[error("{0}")]
    Invalid(String),
    /// The answer depends on a condition that could not be evaluated.
    #[error("cannot evaluate condition {name:?}: {message}")]
    Condition {
        /// The condition's name in the model.
        name: String,
        /// The cause, such as a missing parameter.
        message: String,
    },
    /// The query exceeds one of the [`limits`](crate::limits).
    #[error("the query is too complex: {0}")]
    Limit(String),
    /// A [`TupleSource`](crate::TupleSource) failed.
    #[error("cannot read tuples: {0}")]
    Store(String),
    /// A store file, or a file that it names, is unreadable or malformed.
    #[error("{}: {message}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it, and where.
        message: String,
    },
}

/// Makes an [`Error::Invalid`] from a format string.
macro_rules! invalid {
    ($($text:tt)*) => { $crate::error::Error::Invalid(format!($($text)*)) };
}
pub(crate) use invalid;

/// Escapes the control characters in a library's message, which may quote the user's input.
pub(crate) fn printable(message: impl ToString) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    message.to_string().chars().map(escape).collect()
}
