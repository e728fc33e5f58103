//! The error of the built-in services.

use nexus_errors::{CodedError, ErrorCode};

/// The result of a service's operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request failed. The text is meant for the user.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is malformed, or cannot be carried out in the current state.
    #[error("{0}")]
    Invalid(String),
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

impl From<Error> for CodedError {
    fn from(error: Error) -> CodedError {
        let code = match &error {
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
        Error::Invalid(error.to_string())
    }
}

/// Makes an [`Error::Invalid`] from a format string.
macro_rules! invalid {
    ($($text:tt)*) => { $crate::error::Error::Invalid(format!($($text)*)) };
}
pub(crate) use invalid;
