//! The error of the built-in services.

use std::fmt::Display;

use nexus_errors::{CodedError, ErrorCode};

/// The result of a service's operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request failed. The text is meant for the user.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The request is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The request cannot be carried out. The code says why, and a hint may say what to do.
    #[error(transparent)]
    Refused(CodedError),
    /// The caller may not do this.
    #[error("permission denied: {0}")]
    Denied(String),
    /// The record store is unreachable, or has failed.
    #[error("the record store failed: {0}")]
    Store(nexus_kernel::Error),
    /// A file operation failed.
    #[error(transparent)]
    Volume(#[from] nexus_kernel::Error),
}

impl Error {
    /// Adds what to do next. The result is an [`Error::Refused`] with the same code.
    pub(crate) fn hint(self, hint: impl Display) -> Error {
        Error::Refused(CodedError::from(self).hint(hint))
    }

    /// Puts `what` before the message. The result is an [`Error::Refused`] with the same code.
    pub(crate) fn context(self, what: impl Display) -> Error {
        Error::Refused(CodedError::from(self).context(what))
    }
}

impl From<Error> for CodedError {
    fn from(error: Error) -> CodedError {
        let code = match &error {
            Error::Refused(error) => return error.clone(),
            Error::Invalid(_) => ErrorCode::InvalidInput,
            Error::Denied(_) => ErrorCode::PermissionDenied,
            Error::Store(_) => ErrorCode::Unavailable,
            Error::Volume(error) => error.into(),
        };
        CodedError::new(code, error)
    }
}

impl From<nexus_rebac::Error> for Error {
    fn from(error: nexus_rebac::Error) -> Error {
        match error {
            nexus_rebac::Error::Limit(_) => Error::Refused(CodedError::new(ErrorCode::LimitExceeded, error)),
            nexus_rebac::Error::Store(_) => Error::Refused(CodedError::new(ErrorCode::Unavailable, error)),
            _ => Error::Invalid(error.to_string()),
        }
    }
}

/// Makes an [`Error::Invalid`] from a format string.
macro_rules! invalid {
    ($($text:tt)*) => { $crate::error::Error::Invalid(format!($($text)*)) };
}
pub(crate) use invalid;

/// Makes an [`Error::Refused`] from the name of an [`ErrorCode`] and a format string.
macro_rules! refused {
    ($code:ident, $($text:tt)+) => { $crate::error::Error::Refused(nexus_errors::error!($code, $($text)+)) };
}
pub(crate) use refused;
