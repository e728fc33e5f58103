//! A file that is overwritten in place through a shared mapping, so that a write is a memory copy.
//!
//! The bytes end up in the page cache, just as with pwrite(2). They survive the death of this process, and fdatasync(2)
//! makes them durable and reports write errors. A process that dies during a copy can leave any part of it.
//!
//! A sync write-protects the mapped pages again, and the page fault on the next copy costs more than a pwrite(2). The
//! first few writes after a sync therefore use pwrite(2). A workload that syncs every write never uses the mapping, and
//! one with many writes per sync nearly always does.
//!
//! A copy dirties the whole folio that contains it, and the next sync writes all of that. Linux sizes folios by the
//! writes or the readahead that created them. The file's creator should therefore write it one page at a time, and
//! readahead is disabled here.
//!
//! A mapping cannot return an error: if Linux cannot provide a page, the process gets SIGBUS. A file is therefore
//! mapped only if no write to it can need disk space, which means that it has no holes and its file system always
//! overwrites blocks in place. The remaining causes of SIGBUS are an unreadable device, a file system that has shut
//! down, and truncation by another process.

use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU32, Ordering};

use memmap2::{Advice, MmapRaw};
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::DiskFile;
use parking_lot::Mutex;
use rustix::fs::SeekFrom;

use super::real::RealFile;

/// The statfs(2) types of file systems that overwrite blocks in place, so that a write needs no space. XFS is excluded:
/// `cp` can reflink a file at any time, even while it is mapped, and the next write to each block then allocates.
const OVERWRITING: [u32; 2] = [
    0xef53,      // ext2, ext3, ext4
    0x0102_1994, // tmpfs
];

/// How many writes after a sync use pwrite(2). A page fault costs about 1.5 of them and slightly slows the next sync.
const WRITES_AFTER_SYNC: u32 = 4;

/// A file whose length does not change.
pub(super) struct InPlaceFile {
    file: RealFile,
    len: u64,
    /// Locked during a copy. `None` if the file cannot be mapped.
    map: Option<Mutex<MmapRaw>>,
    /// How many more writes use pwrite(2).
    pwrites_left: AtomicU32,
}

impl InPlaceFile {
    /// Maps the file if that is safe on its file system. Otherwise writes use pwrite(2).
    pub(super) fn of(file: RealFile) -> Result<InPlaceFile> {
        let len = file.len()?;
        let overwrites =
            rustix::fs::fstatfs(&file.file).is_ok_and(|stat| OVERWRITING.iter().any(|kind| same(*kind, stat.f_type)));
        // A sparse copy (`rsync -S`, `tar -S`) turns the zeros of a log segment into holes.
        let is_dense = || rustix::fs::seek(&file.file, SeekFrom::Hole(0)).is_ok_and(|hole| hole >= len);
        let map = if overwrites && len > 0 && is_dense() { MmapRaw::map_raw(&file.file).ok() } else { None };
        if let Some(map) = &map {
            // Only a hint.
            let _ = map.advise(Advice::Random);
        }
        // Do not use the mapping if the length changed in the meantime.
        let map = map.filter(|map| map.len() as u64 == len).map(Mutex::new);
        Ok(InPlaceFile { file, len, map, pwrites_left: AtomicU32::new(0) })
    }
}

impl DiskFile for InPlaceFile {
    fn len(&self) -> Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        if offset.checked_add(data.len() as u64).is_none_or(|end| end > self.len) {
            return Err(Error::Invalid);
        }
        let Some(map) = &self.map else { return self.file.write_at(data, offset) };
        let left = self.pwrites_left.load(Ordering::Relaxed);
        if left > 0 {
            // Two threads may race on the count, which only affects speed.
            self.pwrites_left.store(left - 1, Ordering::Relaxed);
            return self.file.write_at(data, offset);
        }
        let map = map.lock();
        #[expect(unsafe_code, reason = "memory that other processes may change cannot be borrowed as a slice")]
        // SAFETY: the range is within the mapping, which is `self.len` bytes long and lives as long as `map`. `data`
        // does not overlap it, because no reference into the mapping is ever created. All writes to it happen here,
        // under the lock.
        unsafe {
            std::ptr::copy_nonoverlapping(data.as_ptr(), map.as_mut_ptr().add(offset as usize), data.len());
        }
        Ok(())
    }

    fn set_len(&self, _len: u64) -> Result<()> {
        Err(Error::Invalid)
    }

    fn allocate(&self, _offset: u64, _len: u64) -> Result<()> {
        Err(Error::Invalid)
    }

    fn punch_hole(&self, _offset: u64, _len: u64) -> Result<()> {
        Err(Error::Invalid)
    }

    fn sync_data(&self) -> Result<()> {
        self.pwrites_left.store(WRITES_AFTER_SYNC, Ordering::Relaxed);
        self.file.sync_data()
    }

    fn start_writeback(&self, offset: u64, len: u64) -> Result<()> {
        self.file.start_writeback(offset, len)
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.file.as_fd()
    }
}

/// Compares with a number whose integer type depends on the platform.
fn same(number: u32, found: impl TryInto<i128>) -> bool {
    found.try_into().is_ok_and(|found| found == i128::from(number))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::path::Path;

    use nexus_kernel::ports::disk::Disk;

    use super::*;
    use crate::disk::RealDisk;

    const VICTIM: &str = "NEXUS_TEST_IN_PLACE_VICTIM";

    fn file_of(path: &Path, bytes: &[u8]) -> RealFile {
        RealDisk::new().create(path).unwrap().write_at(bytes, 0).unwrap();
        RealFile::open(path).unwrap()
    }

    /// Runs itself again in a child process that writes and then kills itself.
    #[test]
    fn writes_survive_a_killed_process() {
        if let Some(path) = std::env::var_os(VICTIM) {
            let file = RealDisk::new().open_in_place(path.as_ref()).unwrap();
            for page in 0..4u64 {
                file.write_at(&[page as u8 + 1; 100], page * 4096 + 4050).unwrap();
            }
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL).unwrap();
            unreachable!("SIGKILL was survived");
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        file_of(&path, &[0; 5 * 4096]);
        let name = std::thread::current().name().unwrap().to_owned();
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        let output = again.args(["--exact", &name]).env(VICTIM, &path).output().unwrap();
        assert_eq!(output.status.signal(), Some(9), "{output:?}");
        let bytes = std::fs::read(&path).unwrap();
        for page in 0..4 {
            let at = page * 4096 + 4050;
            assert!(bytes[at..at + 100].iter().all(|byte| usize::from(*byte) == page + 1), "page {page}");
        }
        assert_eq!(bytes.iter().filter(|byte| **byte != 0).count(), 400);
    }

    #[test]
    fn an_unmapped_file_falls_back_to_pwrite() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let file =
            InPlaceFile { file: file_of(&path, &[0; 100]), len: 100, map: None, pwrites_left: AtomicU32::new(0) };
        file.write_at(&[1; 10], 90).unwrap();
        assert_eq!(file.write_at(&[1; 10], 91), Err(Error::Invalid));
        let bytes = std::fs::read(&path).unwrap();
        assert_eq!((bytes.len(), bytes.iter().filter(|byte| **byte == 1).count()), (100, 10));
    }

    #[test]
    fn a_file_with_holes_is_not_mapped() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_of(&dir.path().join("f"), &[1; 100]);
        file.set_len(1 << 20).unwrap();
        assert!(InPlaceFile::of(file).unwrap().map.is_none());
    }

    #[test]
    fn files_on_ordinary_file_systems_are_mapped() {
        let dir = tempfile::tempdir().unwrap();
        let file = file_of(&dir.path().join("f"), &[0; 100]);
        let kind = rustix::fs::fstatfs(&file.file).unwrap().f_type;
        let expected = OVERWRITING.iter().any(|number| same(*number, kind));
        assert_eq!(InPlaceFile::of(file).unwrap().map.is_some(), expected, "file system {kind:#x}");
        assert!(InPlaceFile::of(file_of(&dir.path().join("empty"), &[])).unwrap().map.is_none());
    }
}
