//! Why a command did not start.

use std::fmt::Display;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Why a command did not start. The causes are text, because most come from another process.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Error {
    /// The machine lacks a feature, or a step of the set-up failed.
    #[error("cannot confine the command: {0}")]
    Confine(String),
    /// A path that was asked for cannot be shown.
    #[error("cannot show {path} to the command: {cause}")]
    Path {
        /// The path.
        path: String,
        /// The cause.
        cause: String,
    },
    /// The callback that serves the FUSE mount failed.
    #[error("{0}")]
    Serve(String),
    /// The program does not exist inside the sandbox.
    #[error("cannot run {0}: no such program in the sandbox")]
    NotFound(String),
    /// The program exists, but cannot be executed.
    #[error("cannot run {program}: {cause}")]
    Exec {
        /// The program.
        program: String,
        /// The cause.
        cause: String,
    },
}

impl Error {
    pub(crate) fn path(path: &Path, cause: impl Display) -> Error {
        Error::Path { path: path.display().to_string(), cause: cause.to_string() }
    }
}

/// Names the step of the set-up that failed.
pub(crate) trait Context<T> {
    /// `action` completes "failed to".
    fn context(self, action: impl Display) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, action: impl Display) -> Result<T, Error> {
        self.map_err(|error| Error::Confine(format!("failed to {action}: {}", error.into())))
    }
}
