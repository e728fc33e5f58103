//! Access to a directory of the host that never follows a symbolic link and never leaves the directory.

mod access;
mod blocks;
mod clock;
mod copy;
mod linked;
mod memo;
mod root;
mod status;
mod syncer;
mod traits;

pub use access::OwnerAccess;
pub(crate) use blocks::{Digest, has_same_bytes, read_range};
pub use clock::ChangeClock;
pub(crate) use copy::{Xattr, copy_content, copy_entry, read_xattrs, set_times, write_xattrs};
pub use linked::{LINKED_GIT_DIR, shown_path};
pub(crate) use memo::{Changing, Memo, note_move};
pub(crate) use root::{Listed, Location};
pub use root::{Root, split};
pub use status::FileNumber;
pub(crate) use status::{DirectoryId, Identity, Status};
pub(crate) use syncer::{SYNC_BATCH_FILES, Syncer, start_writeback, with_directories};
pub use traits::HostTraits;

use nexus_kernel::{Error, Result};
use rustix::io::Errno;

/// Turns the error of a system call into the one with the same errno.
pub trait OrError<T> {
    fn or_error(self) -> Result<T>;
}

impl<T> OrError<T> for rustix::io::Result<T> {
    fn or_error(self) -> Result<T> {
        self.map_err(translate)
    }
}

impl<T> OrError<T> for std::io::Result<T> {
    fn or_error(self) -> Result<T> {
        self.map_err(|error| Errno::from_io_error(&error).map_or_else(|| Error::Io(error.to_string()), translate))
    }
}

fn translate(errno: Errno) -> Error {
    match errno {
        Errno::NOENT => Error::NotFound,
        Errno::STALE => Error::Stale,
        Errno::EXIST => Error::Exists,
        Errno::NOTDIR => Error::NotDirectory,
        Errno::ISDIR => Error::IsDirectory,
        Errno::NOTEMPTY => Error::NotEmpty,
        Errno::INVAL => Error::Invalid,
        Errno::NAMETOOLONG => Error::NameTooLong,
        Errno::TOOBIG => Error::TooLong,
        Errno::FBIG => Error::FileTooLarge,
        Errno::MLINK => Error::TooManyLinks,
        Errno::BUSY | Errno::TXTBSY => Error::Busy,
        Errno::XDEV => Error::CrossZone,
        Errno::NODATA => Error::NoAttribute,
        Errno::LOOP => Error::LinkLoop,
        Errno::RANGE => Error::Range,
        Errno::PERM => Error::NotPermitted,
        Errno::ACCESS => Error::AccessDenied,
        Errno::ROFS => Error::ReadOnly,
        Errno::NOSPC => Error::NoSpace,
        Errno::DQUOT => Error::QuotaExceeded,
        Errno::NXIO => Error::NoSuchOffset,
        Errno::OPNOTSUPP => Error::NotSupported,
        Errno::AGAIN => Error::Conflict,
        Errno::NOLCK => Error::NoLocks,
        Errno::BADF => Error::BadHandle,
        errno => Error::Io(errno.to_string()),
    }
}

/// Turns the errors that say that a path leads nowhere into `None`.
pub fn unless_absent<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::NotFound | Error::NotDirectory | Error::LinkLoop | Error::CrossZone) => Ok(None),
        result => result.map(Some),
    }
}
