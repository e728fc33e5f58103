//! The errors of this crate, and their codes.

use std::io::ErrorKind;

pub(crate) use nexus_errors::io_error;
pub use nexus_errors::{CodedError, ErrorCode, VolumeError as Error};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// Classifies a refusal by its wording, which is all that [`Error::Setting`] and the control protocol carry.
#[cfg(feature = "remote")]
pub(crate) fn refusal_kind(problem: &str) -> ErrorKind {
    const KINDS: [(&str, ErrorKind); 8] = [
        ("permission denied", ErrorKind::PermissionDenied),
        ("there is none of that name", ErrorKind::NotFound),
        ("there is no snapshot", ErrorKind::NotFound),
        ("there is no branch", ErrorKind::NotFound),
        ("already exists", ErrorKind::AlreadyExists),
        ("it is in use", ErrorKind::ResourceBusy),
        ("depends on", ErrorKind::ResourceBusy),
        ("this build cannot use", ErrorKind::Unsupported),
    ];
    KINDS.iter().find(|(words, _)| problem.contains(words)).map_or(ErrorKind::InvalidInput, |(_, kind)| *kind)
}
