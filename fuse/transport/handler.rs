//! The interface between a session and the file system that it serves.

use std::fmt;

use crate::protocol::operation::{Bulk, Operation};
use crate::protocol::reply::Reply;
use crate::protocol::request::{Forget, Header};

/// A positive Linux error number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Errno(i32);

#[allow(missing_docs, reason = "the names are those of errno(3)")]
impl Errno {
    pub(crate) const EIO: Errno = Errno(libc::EIO);
    pub const EINVAL: Errno = Errno(libc::EINVAL);
    pub const ENOENT: Errno = Errno(libc::ENOENT);
    pub const ENOSYS: Errno = Errno(libc::ENOSYS);
    pub const ENOTTY: Errno = Errno(libc::ENOTTY);
    pub const EPROTO: Errno = Errno(libc::EPROTO);
    pub(crate) const EOVERFLOW: Errno = Errno(libc::EOVERFLOW);
}

impl Errno {
    /// Wraps a number from errno(3). Numbers that Linux rejects from a file system (zero, negative, 512 and above)
    /// become EIO.
    pub const fn new(number: i32) -> Errno {
        if number > 0 && number < 512 { Errno(number) } else { Errno(libc::EIO) }
    }

    /// Returns the raw number.
    pub const fn number(self) -> i32 {
        self.0
    }
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", std::io::Error::from_raw_os_error(self.0))
    }
}

/// A file system that a session serves.
///
/// Calls come from several threads at once and may block: the session adds threads while all are busy.
pub trait Handler: Send + Sync + 'static {
    /// Handles any request except the [`Bulk`] ones.
    fn call(&self, header: &Header, operation: Operation<'_>) -> Reply;

    /// Handles a request for bulk data: fills `out` from the start and returns the number of bytes written. On entry
    /// `out` holds stale data from earlier requests, which must not be included in that count.
    fn fill(&self, header: &Header, bulk: Bulk, out: &mut [u8]) -> Result<usize, Errno>;

    /// Linux has dropped references to these inodes.
    fn forget(&self, forgotten: &[Forget]);

    /// The caller waiting for request `unique` received a signal. The request should finish soon, with EINTR if it has
    /// had no effect. It may not have reached the handler yet, or may have finished already.
    fn interrupt(&self, unique: u64) {
        let _ = unique;
    }

    /// The connection has ended, because it was unmounted or aborted. No caller waits for the requests in flight, and
    /// open files will get no RELEASE. Called at least once, possibly from several threads.
    fn ended(&self) {}

    /// The session is pausing, or goes on. While it pauses, a request that waits for a lock should return
    /// [`Reply::Silence`], and is handled again afterwards. That requires
    /// [`Settings::answers_early`](crate::Settings::answers_early).
    fn set_paused(&self, is_paused: bool) {
        let _ = is_paused;
    }
}
