//! The door to local files that must survive a crash: the zone log, the segments and the
//! metastore's file go through it, so that tests can cut power at any point.

use std::path::Path;
use std::sync::Arc;

use crate::error::Result;

/// Space of the medium below, in bytes.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Size of the medium.
    pub total: u64,
    /// Bytes free for anybody.
    pub free: u64,
    /// Bytes free for this process's user.
    pub available: u64,
    /// Inodes of the medium.
    pub total_inodes: u64,
    /// Free inodes of the medium.
    pub free_inodes: u64,
}

/// A folder tree of files. Paths are absolute or relative to the process, as the driver's
/// owner made them.
///
/// After a power cut an implementor may lose anything that was not synced: data by
/// [`DiskFile::sync_data`], names by [`Disk::sync_dir`] of the folder they stand in.
pub trait Disk: Send + Sync {
    /// Opens a file for reading and writing; it must exist.
    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>>;
    /// Opens a file for many small writes within the length that it has, which cost no system
    /// call where the medium allows it; it must exist, and nobody may change its length from now on.
    /// A write can still fail with [`crate::Error::NoSpace`]: where the file has holes or shares
    /// blocks with a copy, or the file system is copy-on-write.
    /// What [`DiskFile::write_at`] promises holds here too, but writes that would grow the
    /// file answer [`crate::Error::Invalid`], and those that fail on the medium may be told of
    /// by [`DiskFile::sync_data`] alone.
    fn open_in_place(&self, path: &Path) -> Result<Arc<dyn DiskFile>>;
    /// Makes a file that does not exist yet ([`crate::Error::Exists`] if it does).
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>>;
    /// Renames within one medium, replacing what stands at `to`.
    fn rename(&self, from: &Path, to: &Path) -> Result<()>;
    /// Removes a file; [`crate::Error::NotFound`] if it is not there.
    fn remove(&self, path: &Path) -> Result<()>;
    /// Makes a folder and its parents, durably; existing ones are fine.
    fn create_dir_all(&self, path: &Path) -> Result<()>;
    /// Names in a folder, sorted, with each file's length in bytes. Folders are left out.
    fn list(&self, path: &Path) -> Result<Vec<(String, u64)>>;
    /// Makes creations, renames and removals in this folder durable.
    fn sync_dir(&self, path: &Path) -> Result<()>;
    /// Space of the medium that holds `path`.
    fn space(&self, path: &Path) -> Result<DiskSpace>;
    /// The smallest unit in which files are cached in memory and written back.
    fn page_bytes(&self) -> usize {
        4096
    }
}

/// An open file; every method may be called from several threads at once.
pub trait DiskFile: Send + Sync {
    /// Length in bytes.
    fn len(&self) -> Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Bytes of the file that have space on the medium: its length, less any holes.
    fn allocated_bytes(&self) -> Result<u64> {
        self.len()
    }
    /// Fills `buf` from `offset`; [`crate::Error::Corrupt`] if the file ends before.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()>;
    /// The `len` bytes from `offset` on, as `read_at` would fill them in, in new memory.
    fn read_new(&self, len: usize, offset: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.read_at(&mut bytes, offset)?;
        Ok(bytes)
    }
    /// The first `len` bytes without a copy: the pages in which the system keeps the file, and which it can take back.
    /// Nobody may change or cut them off meanwhile. `None` where that can't be had; `read_at` then tells what is wrong.
    fn map(&self, len: usize) -> Option<bytes::Bytes> {
        let _ = len;
        None
    }
    /// As `read_at`, for much that the caller keeps: what is not in memory yet comes from the medium right into `buf`,
    /// and is not kept a second time, where that can be had. Fast if `buf` begins at a page and lies on huge ones.
    fn read_through(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.read_at(buf, offset)
    }
    /// Writes all of `data` at `offset`, growing the file as needed. When it returns, the
    /// data survives the death of this process, though not a power cut.
    fn write_at(&self, data: &[u8], offset: u64) -> Result<()>;
    /// As `write_at`, for much that is not read here again soon: begins at once to bring it to the medium, and
    /// keeps it in memory only as long as that takes. Whether it did; where that can't be had, it only writes.
    fn write_through(&self, data: &[u8], offset: u64) -> Result<bool> {
        self.write_at(data, offset).map(|()| false)
    }
    /// Cuts or grows with zeros.
    fn set_len(&self, len: u64) -> Result<()>;
    /// Reserves space for `[offset, offset + len)` and grows the length to cover it.
    fn allocate(&self, offset: u64, len: u64) -> Result<()>;
    /// Gives the space of `[offset, offset + len)` back; it reads as zeros then.
    fn punch_hole(&self, offset: u64, len: u64) -> Result<()>;
    /// Data and length on stable storage.
    fn sync_data(&self) -> Result<()>;
    /// Fails if something that was written could not be brought to the medium, as far as that was tried by now. What was not
    /// is in memory, and right there; what is on its way is waited for.
    fn check_written(&self) -> Result<()> {
        Ok(())
    }
    /// Has what was written and synced, or should have been, read from the medium from now on. Once a sync has failed,
    /// an operating system may go on showing what never got there, and find nothing to sync any more.
    fn reread(&self) {}
    /// Starts writing dirty data of the range to the medium, without waiting for it.
    fn start_writeback(&self, offset: u64, len: u64) -> Result<()>;
    /// The descriptor, where the kernel below knows the file (for passthrough and mmap).
    fn as_fd(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        None
    }
}
