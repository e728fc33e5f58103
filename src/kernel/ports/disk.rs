//! [`Disk`]: access to local files that must survive a crash.
//!
//! The WAL, the segments and the metastore's file all go through it, so that tests can inject power loss at any point.

use std::path::Path;
use std::sync::Arc;

use crate::error::{Error, Result};

/// The capacity and free space of the underlying file system.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The total size in bytes.
    pub total: u64,
    /// Free bytes, including those reserved for root.
    pub free: u64,
    /// Bytes available to this process's user.
    pub available: u64,
    /// The total number of inodes.
    pub total_inodes: u64,
    /// The number of free inodes.
    pub free_inodes: u64,
}

/// A tree of local files. Paths are absolute or relative to the process's working directory.
///
/// Implementors guarantee that file data survives power loss after [`DiskFile::sync_data`], and that a name survives
/// after [`Disk::sync_dir`] of its directory. Anything that was not synced may be lost.
pub trait Disk: Send + Sync {
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>>;
    /// Opens an existing file for many small overwrites, which need no system call where the disk allows it. The file's
    /// length must not change afterwards.
    ///
    /// The guarantee of [`DiskFile::write_at`] holds, with these differences:
    /// - A write that would grow the file fails with [`crate::Error::Invalid`].
    /// - A write can still fail with [`crate::Error::NoSpace`] if the file has holes or shares blocks with a copy, or
    ///   if the file system is copy-on-write.
    /// - An I/O error may be reported only by [`DiskFile::sync_data`].
    fn open_in_place(&self, path: &Path) -> Result<Arc<dyn DiskFile>>;
    /// Creates a file. Fails with [`crate::Error::Exists`] if it exists.
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>>;
    /// Renames a file within one file system, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a file. Fails with [`crate::Error::NotFound`] if it does not exist.
    fn remove(&self, path: &Path) -> Result<()>;
    /// Creates a directory and its missing parents, durably.
    fn create_dir_all(&self, path: &Path) -> Result<()>;
    /// Returns the name and length in bytes of each file in a directory, sorted by name. Subdirectories are omitted.
    fn list(&self, path: &Path) -> Result<Vec<(String, u64)>>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, path: &Path) -> Result<()>;
    /// Returns the capacity and free space of the file system that holds `path`.
    fn space(&self, path: &Path) -> Result<DiskSpace>;
    /// Returns the page size: the smallest unit in which files are cached and written back.
    fn page_bytes(&self) -> usize {
        4096
    }
}

/// An open file. Implementors guarantee that every method can be called from several threads at once.
pub trait DiskFile: Send + Sync {
    /// Returns the length in bytes.
    fn len(&self) -> Result<u64>;
    /// Returns whether the length is zero.
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Returns the bytes allocated on disk: the length minus any holes.
    fn allocated_bytes(&self) -> Result<u64> {
        self.len()
    }
    /// Fills `buf` from `offset`. Fails with [`crate::Error::Corrupt`] if the file is too short.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()>;
    /// Reads `len` bytes from `offset` into a new buffer. Fails like [`DiskFile::read_at`].
    fn read_new(&self, len: usize, offset: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.read_at(&mut bytes, offset)?;
        Ok(bytes)
    }
    /// Maps the first `len` bytes into memory. The pages belong to the page cache, which can reclaim them. The range
    /// must not be changed or truncated while it is mapped. Returns `None` if mapping fails; `read_at` then reports the
    /// cause.
    fn map(&self, len: usize) -> Option<bytes::Bytes> {
        let _ = len;
        None
    }
    /// Direct read, for large ranges that the caller caches itself. Where possible, uncached data goes from the disk
    /// straight into `buf` and bypasses the page cache. Fastest if `buf` is page-aligned and backed by huge pages.
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.read_at(buf, offset)
    }
    /// Writes all of `data` at `offset`, growing the file as needed. On return the data survives a crash of this
    /// process, but not a power loss.
    fn write_at(&self, data: &[u8], offset: u64) -> Result<()>;
    /// Uncached write, for large ranges that will not be read again soon. Starts writeback at once and drops the pages
    /// from the cache when it completes. Returns `false` if that is unsupported, in which case it is a plain
    /// `write_at`.
    fn write_uncached(&self, data: &[u8], offset: u64) -> Result<bool> {
        self.write_at(data, offset).map(|()| false)
    }
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> Result<()>;
    /// Allocates space for `[offset, offset + len)` and extends the file to cover it.
    fn allocate(&self, offset: u64, len: u64) -> Result<()>;
    /// Deallocates `[offset, offset + len)`, which then reads as zeros.
    fn punch_hole(&self, offset: u64, len: u64) -> Result<()>;
    /// Flushes the data and the length to stable storage.
    fn sync_data(&self) -> Result<()>;
    /// Waits for writeback in flight, and fails if any writeback so far has failed. Data whose writeback has not
    /// started is still intact in memory.
    fn check_written(&self) -> Result<()> {
        Ok(())
    }
    /// Invalidates clean cached pages, so that later reads come from the disk. After a failed sync, Linux may keep
    /// serving data that never reached the disk and treat it as clean.
    fn invalidate(&self) {}
    /// Starts writeback of the range's dirty pages without waiting for it.
    fn start_writeback(&self, offset: u64, len: u64) -> Result<()>;
    /// Returns the file descriptor, if this is a real file. Used for passthrough and mmap.
    fn as_fd(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        None
    }
}

/// Creates or replaces `path` with the file that `create` makes and syncs at `temporary`. The new name is durable once
/// the caller has synced its directory.
pub fn replace_on_disk(
    disk: &dyn Disk,
    path: &Path,
    temporary: &Path,
    create: impl FnOnce() -> Result<()>,
) -> Result<()> {
    // An earlier attempt may have left it, and `Disk::create` refuses an existing file.
    match disk.remove(temporary) {
        Ok(()) | Err(Error::NotFound) => {}
        Err(error) => return Err(error),
    }
    create()?;
    disk.rename(temporary, path)
}
