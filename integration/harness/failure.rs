//! How a test case reports that it failed or was skipped, and in which step.

use std::fmt;

/// Why a case ended without passing.
#[derive(Clone, PartialEq, Eq)]
pub enum Stop {
    /// It failed, for this reason.
    Failed(String),
    /// It cannot run here, for this reason.
    Skipped(String),
}

/// The result of a case, or of one of its steps.
pub type Check<T = ()> = Result<T, Stop>;

impl Stop {
    /// The reason.
    pub fn reason(&self) -> &str {
        match self {
            Stop::Failed(reason) | Stop::Skipped(reason) => reason,
        }
    }

    /// Prefixes the reason for a failure with the step that was running.
    pub fn during(self, what: impl fmt::Display) -> Stop {
        match self {
            Stop::Failed(reason) => Stop::Failed(format!("{what}: {reason}")),
            Stop::Skipped(reason) => Stop::Skipped(reason),
        }
    }
}

impl fmt::Debug for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason())
    }
}

impl<E: std::error::Error> From<E> for Stop {
    fn from(error: E) -> Self {
        Stop::Failed(error.to_string())
    }
}

/// Adds context to an error.
pub trait During<T> {
    /// Prefixes the error with `what`, the step that was running.
    fn during(self, what: impl fmt::Display) -> Check<T>;
}

impl<T, E: Into<Stop>> During<T> for Result<T, E> {
    fn during(self, what: impl fmt::Display) -> Check<T> {
        self.map_err(|error| error.into().during(what))
    }
}

/// Fails the case, with a formatted reason.
#[macro_export]
macro_rules! fail {
    ($($reason:tt)*) => { return Err($crate::failure::Stop::Failed(format!($($reason)*))) };
}

/// Fails the case unless the condition holds.
#[macro_export]
macro_rules! ensure {
    ($condition:expr, $($reason:tt)*) => {
        if !$condition { return Err($crate::failure::Stop::Failed(format!($($reason)*))); }
    };
}

pub use crate::{ensure, fail};
