//! The errors of this crate, and their codes.

pub(crate) use nexus_errors::io_error;
pub use nexus_errors::{CodedError, ErrorCode, VolumeError as Error};

/// The result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;
