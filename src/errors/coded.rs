//! [`CodedError`]: a code, a message and an optional hint.

use std::fmt::{self, Display};
use std::io;

use serde::{Deserialize, Serialize};

use crate::ErrorCode;

/// The result of a command or request.
pub type CodedResult<T> = Result<T, CodedError>;

/// Makes a [`CodedError`] from the name of an [`ErrorCode`] and a format string.
#[macro_export]
macro_rules! error {
    ($code:ident, $($text:tt)+) => { $crate::CodedError::new($crate::ErrorCode::$code, format!($($text)+)) };
}

/// An error as users and programs get it. It is displayed as `MESSAGE: HINT`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CodedError {
    code: ErrorCode,
    message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
}

impl CodedError {
    /// Makes an error whose `message` says what failed, and on what.
    pub fn new(code: ErrorCode, message: impl Display) -> CodedError {
        CodedError { code, message: message.to_string(), hint: None }
    }

    /// Adds what to do next. An earlier hint becomes part of the message.
    pub fn hint(self, hint: impl Display) -> CodedError {
        CodedError { code: self.code, message: self.to_string(), hint: Some(hint.to_string()) }
    }

    /// Puts `what` and a colon before the message.
    pub fn context(self, what: impl Display) -> CodedError {
        CodedError { message: format!("{what}: {}", self.message), ..self }
    }

    /// Rewrites the whole text, hint included, and keeps the code.
    pub fn reword(self, reword: impl FnOnce(&CodedError) -> String) -> CodedError {
        CodedError::new(self.code, reword(&self))
    }

    /// Why it failed.
    pub fn code(&self) -> ErrorCode {
        self.code
    }

    /// What failed, without the hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// What to do next.
    pub fn next_step(&self) -> Option<&str> {
        self.hint.as_deref()
    }
}

impl Display for CodedError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)?;
        self.hint.iter().try_for_each(|hint| write!(out, ": {hint}"))
    }
}

impl std::error::Error for CodedError {}

impl From<nexus_kernel::Error> for CodedError {
    fn from(error: nexus_kernel::Error) -> CodedError {
        CodedError::new((&error).into(), error)
    }
}

impl From<io::Error> for CodedError {
    fn from(error: io::Error) -> CodedError {
        error.downcast::<CodedError>().unwrap_or_else(|error| CodedError::new((&error).into(), error))
    }
}

impl From<rustix::io::Errno> for CodedError {
    fn from(errno: rustix::io::Errno) -> CodedError {
        io::Error::from(errno).into()
    }
}

/// Keeps the [`CodedError`] as the inner error.
impl From<CodedError> for io::Error {
    fn from(error: CodedError) -> io::Error {
        io::Error::new(error.code.kind(), error)
    }
}

/// Says what was being done when an error with a code of its own occurred.
pub trait Context<T> {
    /// See [`CodedError::context`].
    fn context(self, what: impl Display) -> CodedResult<T>;

    /// Like [`Context::context`], for a text that is only worth building after a failure.
    fn with_context<D: Display>(self, what: impl FnOnce() -> D) -> CodedResult<T>;
}

impl<T, E: Into<CodedError>> Context<T> for Result<T, E> {
    fn context(self, what: impl Display) -> CodedResult<T> {
        self.with_context(|| what)
    }

    fn with_context<D: Display>(self, what: impl FnOnce() -> D) -> CodedResult<T> {
        self.map_err(|error| error.into().context(what()))
    }
}

/// Gives a code to an error that has none, such as a parser's.
pub trait OrCode<T> {
    /// Makes the error's text the message of a [`CodedError`].
    fn or_code(self, code: ErrorCode) -> CodedResult<T>;
}

impl<T, E: Display> OrCode<T> for Result<T, E> {
    fn or_code(self, code: ErrorCode) -> CodedResult<T> {
        self.map_err(|error| CodedError::new(code, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_and_the_hint_survive_context_and_io_errors() {
        let busy = error!(Busy, "it is in use").hint("close it").context("cannot remove a");
        let converted = io::Error::from(busy.clone());
        assert_eq!(converted.kind(), io::ErrorKind::ResourceBusy);
        assert_eq!(converted.to_string(), "cannot remove a: it is in use: close it");
        assert_eq!(CodedError::from(converted), busy);
        assert_eq!((busy.message(), busy.next_step()), ("cannot remove a: it is in use", Some("close it")));
    }

    #[test]
    fn a_file_name_does_not_change_the_code() {
        let error = error!(InvalidInput, "\"permission denied, depends on\" is not a directory");
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::InvalidInput);
    }
}
