//! The host file system as a [`Disk`]. All I/O is positional, so threads can share one descriptor.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::{Disk, DiskFile, DiskSpace};
use rustix::buffer::spare_capacity;
use rustix::fs::{Advice, FallocateFlags, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

use super::in_place::InPlaceFile;

/// The smallest read that uses direct I/O. Direct reads get no readahead, so each one waits for the device.
const MIN_DIRECT_READ_BYTES: usize = 256 << 10;
/// The alignment of offsets, lengths and addresses for direct I/O. O_DIRECT requires the device's block size, not the
/// page size. A device with larger blocks rejects the read, which then falls back to the page cache.
const BLOCK: usize = 4096;
/// The system call number of cachestat(2), which libc does not define yet. It is the same on x86 and ARM.
const CACHESTAT: libc::c_long = 451;

/// The host file system.
#[derive(Debug, Default, Clone, Copy)]
pub struct RealDisk;

impl RealDisk {
    /// Creates the driver, which has no state.
    pub fn new() -> RealDisk {
        RealDisk
    }
}

/// An open file, with its path for error messages.
pub(super) struct RealFile {
    pub(super) file: File,
    path: PathBuf,
    /// A second descriptor, opened with O_DIRECT. `None` if that is not supported.
    direct: OnceLock<Option<File>>,
}

impl Disk for RealDisk {
    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(RealFile::open(path)?))
    }

    fn open_in_place(&self, path: &Path) -> Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(InPlaceFile::of(RealFile::open(path)?)?))
    }

    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.open(path).map_err(|e| error("create", path, &e))?;
        Ok(Arc::new(RealFile::new(file, path)))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        std::fs::rename(from, to).map_err(|e| error("rename", from, &e))
    }

    fn remove(&self, path: &Path) -> Result<()> {
        std::fs::remove_file(path).map_err(|e| error("remove", path, &e))
    }

    fn create_dir_all(&self, path: &Path) -> Result<()> {
        let mut missing = Vec::new();
        let mut at = Some(path);
        while let Some(dir) = at.filter(|dir| !dir.as_os_str().is_empty() && !dir.exists()) {
            missing.push(dir);
            at = dir.parent();
        }
        if missing.is_empty() && !path.as_os_str().is_empty() && !path.is_dir() {
            return Err(Error::NotDirectory);
        }
        for dir in missing.into_iter().rev() {
            match std::os::unix::fs::DirBuilderExt::mode(&mut std::fs::DirBuilder::new(), 0o700).create(dir) {
                Ok(()) => {}
                Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
                Err(e) => return Err(error("create directory", dir, &e)),
            }
            self.sync_dir(parent_of(dir))?;
        }
        Ok(())
    }

    fn list(&self, path: &Path) -> Result<Vec<(String, u64)>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(path).map_err(|e| error("list", path, &e))? {
            let entry = entry.map_err(|e| error("list", path, &e))?;
            let meta = match entry.metadata() {
                Ok(meta) => meta,
                // Removed since the directory was read.
                Err(e) if e.kind() == ErrorKind::NotFound => continue,
                Err(e) => return Err(error("stat", &entry.path(), &e)),
            };
            if let (true, Ok(name)) = (meta.is_file(), entry.file_name().into_string()) {
                names.push((name, meta.len()));
            }
        }
        nexus_kernel::util::work::count_records(names.len());
        names.sort_unstable();
        Ok(names)
    }

    fn sync_dir(&self, path: &Path) -> Result<()> {
        let dir = File::open(path).map_err(|e| error("open directory", path, &e))?;
        dir.sync_all().map_err(|e| error("sync directory", path, &e))
    }

    fn space(&self, path: &Path) -> Result<DiskSpace> {
        let stat = rustix::fs::statvfs(path).map_err(|e| error("statvfs", path, &e.into()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(DiskSpace {
            total: bytes(stat.f_blocks),
            free: bytes(stat.f_bfree),
            available: bytes(stat.f_bavail),
            total_inodes: stat.f_files,
            free_inodes: stat.f_ffree,
        })
    }

    fn page_bytes(&self) -> usize {
        super::page::page_bytes()
    }
}

impl RealFile {
    pub(super) fn open(path: &Path) -> Result<RealFile> {
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(|e| error("open", path, &e))?;
        Ok(RealFile::new(file, path))
    }

    fn new(file: File, path: &Path) -> RealFile {
        RealFile { file, path: path.to_owned(), direct: OnceLock::new() }
    }

    /// The O_DIRECT descriptor, if no page of the range is cached. Mixing direct and cached I/O can be slow.
    fn direct(&self, offset: u64, len: usize) -> Option<&File> {
        if self.cached_pages(offset, len)? > 0 {
            return None;
        }
        let open = || {
            let own = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            rustix::fs::open(own, OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty()).ok().map(File::from)
        };
        self.direct.get_or_init(open).as_ref()
    }

    /// How many pages of a range are in the page cache. `None` before Linux 6.5.
    fn cached_pages(&self, offset: u64, len: usize) -> Option<u64> {
        // A struct cachestat_range and a struct cachestat, whose first field is the count.
        let (range, mut found) = ([offset, len as u64], [0u64; 5]);
        #[expect(unsafe_code, reason = "neither rustix nor libc has a function for cachestat(2)")]
        // SAFETY: the call reads the first array and fills the second, which have the sizes of those structures.
        let done = unsafe { libc::syscall(CACHESTAT, self.file.as_raw_fd(), range.as_ptr(), found.as_mut_ptr(), 0) };
        let [cached, ..] = found;
        (done == 0).then_some(cached)
    }

    fn error(&self, what: &str, error: &std::io::Error) -> Error {
        self::error(what, &self.path, error)
    }

    fn truncated(&self, end: u64) -> Error {
        let path = self.path.display();
        Error::Corrupt(format!("{path} ends before byte {end}; it was truncated or replaced"))
    }

    fn fallocate(&self, what: &str, flags: FallocateFlags, offset: u64, len: u64) -> Result<()> {
        loop {
            match rustix::fs::fallocate(&self.file, flags, offset, len) {
                Ok(()) => return Ok(()),
                Err(Errno::INTR) => {}
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => return Err(Error::NotSupported),
                Err(e) => return Err(self.error(what, &e.into())),
            }
        }
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> Result<u64> {
        self.file.metadata().map(|meta| meta.len()).map_err(|e| self.error("stat", &e))
    }

    fn allocated_bytes(&self) -> Result<u64> {
        let meta = self.file.metadata().map_err(|e| self.error("stat", &e))?;
        Ok(meta.len().min(meta.blocks().saturating_mul(512)))
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        match self.file.read_exact_at(buf, offset) {
            Ok(()) => Ok(()),
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => {
                Err(self.truncated(offset.saturating_add(buf.len() as u64)))
            }
            Err(e) => Err(self.error("read", &e)),
        }
    }

    fn read_new(&self, len: usize, offset: u64) -> Result<Vec<u8>> {
        // Avoids zeroing a buffer that is about to be overwritten. The capacity may exceed the request.
        let mut bytes = Vec::with_capacity(len.max(1));
        while bytes.len() < len {
            let at = offset + bytes.len() as u64;
            match rustix::io::pread(&self.file, spare_capacity(&mut bytes), at) {
                Ok(0) => return Err(self.truncated(offset.saturating_add(len as u64))),
                Ok(_) | Err(Errno::INTR) => {}
                Err(e) => return Err(self.error("read", &e.into())),
            }
        }
        bytes.truncate(len);
        Ok(bytes)
    }

    fn map(&self, len: usize) -> Option<bytes::Bytes> {
        super::mapped::map(&self.file, len)
    }

    fn read_direct(&self, buf: &mut [u8], offset: u64) -> Result<()> {
        let whole = buf.len() / BLOCK * BLOCK;
        if whole >= MIN_DIRECT_READ_BYTES
            && offset.is_multiple_of(BLOCK as u64)
            && buf.as_ptr().addr().is_multiple_of(BLOCK)
            && let Some(direct) = self.direct(offset, whole)
            && let Some((blocks, rest)) = buf.split_at_mut_checked(whole)
            && direct.read_exact_at(blocks, offset).is_ok()
        {
            return self.read_at(rest, offset + whole as u64);
        }
        // If the direct read failed, the buffered read reports why.
        self.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> Result<()> {
        self.file.write_all_at(data, offset).map_err(|e| self.error("write", &e))
    }

    fn write_uncached(&self, data: &[u8], offset: u64) -> Result<bool> {
        // RWF_DONTCACHE (Linux 6.14), which rustix does not define yet.
        let uncached = ReadWriteFlags::from_bits_retain(0x80);
        match rustix::io::pwritev2(&self.file, &[IoSlice::new(data)], offset, uncached) {
            Ok(written) if written == data.len() => Ok(true),
            // Older Linux versions and many file systems lack the flag. A plain write reports any other error.
            _ => self.write_at(data, offset).map(|()| false),
        }
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.file.set_len(len).map_err(|e| self.error("set length of", &e))
    }

    fn allocate(&self, offset: u64, len: u64) -> Result<()> {
        if len == 0 {
            return Ok(());
        }
        match self.fallocate("allocate", FallocateFlags::empty(), offset, len) {
            // Without fallocate(2), at least extend the file.
            Err(Error::NotSupported) => match offset.checked_add(len) {
                Some(end) if self.len()? < end => self.set_len(end),
                Some(_) => Ok(()),
                None => Err(Error::Invalid),
            },
            other => other,
        }
    }

    fn punch_hole(&self, offset: u64, len: u64) -> Result<()> {
        if len == 0 {
            return Ok(());
        }
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match self.fallocate("punch a hole in", flags, offset, len) {
            Err(Error::NotSupported) => self.write_zeros(offset, len),
            other => other,
        }
    }

    fn sync_data(&self) -> Result<()> {
        self.file.sync_data().map_err(|e| self.error("sync", &e))
    }

    fn invalidate(&self) {
        // Dirty pages stay cached. File systems that ignore this advice have no backing device.
        let _ = rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed);
    }

    fn start_writeback(&self, offset: u64, len: u64) -> Result<()> {
        // Only a hint: some file systems do not support the call.
        self.sync_range(offset, len, libc::SYNC_FILE_RANGE_WRITE).map(drop)
    }

    fn check_written(&self) -> Result<()> {
        // A length of zero means the whole file.
        match self.sync_range(0, 0, libc::SYNC_FILE_RANGE_WAIT_BEFORE)? {
            true => Ok(()),
            false => self.sync_data(),
        }
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }
}

impl RealFile {
    /// Calls sync_file_range(2). Returns `false` if it is not supported.
    fn sync_range(&self, offset: u64, len: u64, how: libc::c_uint) -> Result<bool> {
        let (Ok(offset), Ok(len)) = (i64::try_from(offset), i64::try_from(len)) else {
            return Err(Error::Invalid);
        };
        #[expect(unsafe_code, reason = "rustix does not have sync_file_range(2)")]
        // SAFETY: the descriptor is open for as long as `self.file` lives, and the call takes no pointers.
        let done = unsafe { libc::sync_file_range(self.file.as_raw_fd(), offset, len, how) };
        if done == 0 {
            return Ok(true);
        }
        match std::io::Error::last_os_error() {
            e if matches!(e.raw_os_error(), Some(libc::ENOSYS | libc::EINVAL | libc::ESPIPE | libc::EINTR)) => {
                Ok(false)
            }
            e => Err(self.error("write back", &e)),
        }
    }

    /// Emulates a hole on file systems that do not support them.
    fn write_zeros(&self, offset: u64, len: u64) -> Result<()> {
        let end = offset.saturating_add(len).min(self.len()?);
        let zeros = [0u8; 64 << 10];
        let mut at = offset;
        while at < end {
            let step = (end - at).min(zeros.len() as u64) as usize;
            self.write_at(zeros.get(..step).unwrap_or(&zeros), at)?;
            at += step as u64;
        }
        Ok(())
    }
}

fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) => Path::new("."),
        None => path,
    }
}

fn error(what: &str, path: &Path, error: &std::io::Error) -> Error {
    match error.kind() {
        ErrorKind::NotFound => Error::NotFound,
        ErrorKind::AlreadyExists => Error::Exists,
        ErrorKind::NotADirectory => Error::NotDirectory,
        ErrorKind::IsADirectory => Error::IsDirectory,
        ErrorKind::PermissionDenied => Error::Io(format!("{what} {}: {error}", path.display())),
        ErrorKind::ReadOnlyFilesystem => Error::ReadOnly,
        _ => Error::from_io(format_args!("{what} {}", path.display()), error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conforms() {
        let dir = tempfile::tempdir().unwrap();
        nexus_kernel::conformance::disk::run(&RealDisk::new(), dir.path());
    }

    #[test]
    fn files_and_directories_are_private() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new();
        disk.create_dir_all(&dir.path().join("a/b")).unwrap();
        disk.create(&dir.path().join("a/b/f")).unwrap();
        let mode = |name: &str| std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("a"), mode("a/b"), mode("a/b/f")), (0o700, 0o700, 0o600));
    }

    #[test]
    fn direct_reads_return_what_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        let len = MIN_DIRECT_READ_BYTES * 3 + 100;
        let bytes: Vec<u8> = (0..len).map(|at| (at / 7) as u8).collect();
        RealDisk::new().create(&path).unwrap();
        let file = RealFile::open(&path).unwrap();
        file.write_at(&bytes, 0).unwrap();
        let mut buffer = vec![0; len + BLOCK];
        let start = buffer.as_ptr().align_offset(BLOCK);
        let buf = &mut buffer[start..start + len];
        for (offset, len) in [
            (0, len),
            (BLOCK, MIN_DIRECT_READ_BYTES + 1),
            (1, MIN_DIRECT_READ_BYTES),
            (2 * BLOCK, 2 * MIN_DIRECT_READ_BYTES),
        ] {
            for is_dirty in [true, false] {
                if is_dirty {
                    file.write_at(&bytes[..BLOCK], 0).unwrap();
                } else {
                    file.sync_data().unwrap();
                    file.invalidate();
                }
                buf.fill(0);
                file.read_direct(&mut buf[..len], offset as u64).unwrap();
                assert!(buf[..len] == bytes[offset..offset + len], "{len} bytes at {offset}, dirty: {is_dirty}");
            }
        }
        let beyond = file.read_direct(&mut buf[..MIN_DIRECT_READ_BYTES], (len - 10) as u64 / 4096 * 4096);
        assert!(matches!(beyond, Err(Error::Corrupt(_))), "{beyond:?}");
    }

    #[test]
    fn a_hole_is_emulated_with_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        RealDisk::new().create(&path).unwrap().write_at(&[7; 100], 0).unwrap();
        let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
        RealFile::new(file, &path).write_zeros(10, 1000).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        assert_eq!(bytes.len(), 100);
        assert!(bytes[..10].iter().all(|b| *b == 7) && bytes[10..].iter().all(|b| *b == 0));
    }
}
