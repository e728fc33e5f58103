//! Describes the errors of file operations as the reference server does.

use std::io::{self, ErrorKind};
use std::path::Path;

use nexus_errors::CodedError;

/// Describes a failed file operation. Agents recognize the common errors by their codes.
pub(crate) fn failure(error: &io::Error, operation: &str, path: &Path) -> CodedError {
    let cause = match error.kind() {
        ErrorKind::NotFound => "ENOENT: no such file or directory",
        ErrorKind::AlreadyExists => "EEXIST: file already exists",
        ErrorKind::NotADirectory => "ENOTDIR: not a directory",
        ErrorKind::IsADirectory => "EISDIR: illegal operation on a directory",
        ErrorKind::PermissionDenied => "EACCES: permission denied",
        ErrorKind::ReadOnlyFilesystem => "EROFS: read-only file system",
        ErrorKind::StorageFull => "ENOSPC: no space left on device",
        ErrorKind::CrossesDevices => "EXDEV: cannot move between zones or to a place with more rights",
        _ => &error.to_string(),
    };
    CodedError::new(error.into(), format!("{cause}, {operation} '{}'", path.display()))
}
