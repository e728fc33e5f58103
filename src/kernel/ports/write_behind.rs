//! [`WriteBehind`]: buffers acknowledged writes so that many can be proposed as one command.
//!
//! Replicated zones provide it, because each of their commands costs a consensus round.

use smallvec::SmallVec;

use crate::error::Result;
use crate::ids::{Ino, StoreId};
use crate::model::{BlobSlice, Inode};
use crate::ports::clock::Timestamp;

/// A write whose data is in the content store but not yet in the file's metadata.
pub struct FileWrite {
    /// The file that was written.
    pub ino: Ino,
    /// The handle through which it was written.
    pub handle: u64,
    /// The file offset of the first byte.
    pub offset: u64,
    /// The blob slices that hold the data, in order. Never empty.
    pub pieces: SmallVec<BlobSlice, 2>,
    /// The store that the slices belong to.
    pub store: StoreId,
    /// Whether the write clears setuid and setgid, because the writer is unprivileged.
    pub kill_privileges: bool,
    /// The time of the write.
    pub now: Timestamp,
    /// Keeps the slices' blobs from being sealed or dropped.
    pub pin: Box<dyn Send>,
}

/// A write-behind buffer.
///
/// Implementors guarantee:
/// - A buffered write is visible at once to [`crate::Zone::inode`] and [`crate::Zone::read_buffered`].
/// - A file's writes are proposed in order, and before any other command that names the file.
/// - If a write is lost, all later buffered writes to that file are lost with it.
/// - A loss is reported to every handle that contributed to it. Each `flush` reports it, until a `sync` or `write` has.
/// - A power loss or process exit loses only buffered writes, which are the most recent writes of each file.
pub trait WriteBehind: Send + Sync {
    /// Announces a handle that can write, before its file is created or truncated. Changes to the file may then stay
    /// uncommitted until the handle is flushed or released. Repeating the call has no effect.
    fn opened(&self, _ino: Ino, _handle: u64) {}

    /// Fails if earlier changes through a handle were rejected, so that further ones would land in another version.
    fn check(&self, _ino: Ino, _handle: u64) -> Result<()> {
        Ok(())
    }

    /// Buffers a write and returns the updated inode. An error reports the loss of earlier writes through the same
    /// handle; this write is then not buffered.
    fn write(&self, write: FileWrite) -> Result<Inode>;

    /// Buffers a change of `ctime` alone, for a setattr that changes no other attribute, and returns the updated inode.
    /// Only [`WriteBehind::sync`] waits for it. Returns `None` if the file has buffered writes: the caller must then
    /// propose the change, which flushes them.
    fn touch(&self, ino: Ino, now: Timestamp) -> Result<Option<Inode>>;

    /// Proposes a file's buffered writes and waits for the result. Fails if writes made through `handle` were lost, in
    /// this call or earlier.
    ///
    /// The error is not cleared, because a child process that inherits the descriptor closes its copy and ignores the
    /// result.
    fn flush(&self, ino: Ino, handle: u64) -> Result<()>;

    /// Flushes a file like [`WriteBehind::flush`], and clears the error that it reports.
    fn sync(&self, ino: Ino, handle: u64) -> Result<()>;

    /// Proposes the buffered writes of all files and waits for the results.
    fn flush_all(&self) -> Result<()>;

    /// Discards the error state of a handle that has been released.
    fn released(&self, ino: Ino, handle: u64);
}
