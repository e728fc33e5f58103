//! Closing a file and hearing what came of it, which dropping it does not tell.

use std::io;
use std::os::fd::{IntoRawFd, OwnedFd};

/// Closes; fails where what was written did not get where it belongs.
#[expect(unsafe_code, reason = "no safe function closes a descriptor and tells what came of it")]
pub fn close(file: impl Into<OwnedFd>) -> io::Result<()> {
    // SAFETY: the descriptor is this function's own, and nobody has it afterwards.
    match unsafe { libc::close(file.into().into_raw_fd()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
