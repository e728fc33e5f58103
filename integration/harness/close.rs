//! Closes a file and reports the result of close(2), which dropping the file would discard.

use std::io;
use std::os::fd::OwnedFd;

/// Closes `file`. Fails if written data could not be stored.
pub fn close(file: impl Into<OwnedFd>) -> io::Result<()> {
    Ok(nix::unistd::close(file.into())?)
}
