//! The system calls on real files. Linux executes them, while the disks record what they change, and the results lose
//! whatever differs between runs.

use std::ffi::CStr;
use std::ops::Range;
use std::time::Duration;

use super::Call;
use crate::descriptors::Object;
use crate::disk::PAGE_BYTES;
use crate::host::EPOCH;
use crate::kernel::{self, Kernel};
use crate::linux::{self, Errno, Returned};
use crate::threads;

/// Every disk claims to be XFS, on which a volume writes its log by system calls and not through a mapping.
const XFS_MAGIC: libc::__fsword_t = 0x5846_5342;

impl Call {
    pub(super) fn execute_on_files(&self) -> Returned {
        match self.number {
            libc::SYS_open => self.open_file(0),
            libc::SYS_openat => self.open_file(1),
            libc::SYS_fcntl if self.int(1) == libc::F_DUPFD_CLOEXEC => self.adopt(self.pass_to_linux()?),
            libc::SYS_close => {
                kernel::with(|kernel| kernel.descriptors.real.remove(&self.int(0)));
                self.pass_to_linux()
            }
            // What a run prints must not change its schedule.
            libc::SYS_write | libc::SYS_writev if self.int(0) <= libc::STDERR_FILENO => self.pass_to_linux(),
            libc::SYS_write | libc::SYS_writev => self.write_file(None),
            libc::SYS_pwrite64 | libc::SYS_pwritev | libc::SYS_pwritev2 => {
                self.write_file(Some(self.arguments[3] as u64))
            }
            libc::SYS_fallocate => {
                let [_, _, offset, size, ..] = self.arguments.map(|argument| argument as u64);
                let zeroed_bytes = if self.int(1) & libc::FALLOC_FL_PUNCH_HOLE != 0 { size } else { 0 };
                self.before_change(self.int(0), &linux::stat(self.int(0))?, offset..offset + zeroed_bytes);
                self.pass_to_linux()
            }
            libc::SYS_ftruncate => {
                let file = linux::stat(self.int(0))?;
                self.before_change(self.int(0), &file, 0..0);
                self.pass_to_linux()?;
                truncated(&file, self.arguments[1] as u64);
                Ok(0)
            }
            libc::SYS_fsync | libc::SYS_fdatasync | libc::SYS_syncfs => self.sync(),
            libc::SYS_statx => self.statx(),
            libc::SYS_fstat | libc::SYS_stat => self.stat(1),
            libc::SYS_newfstatat => self.stat(2),
            libc::SYS_fstatfs => self.statfs(linux::stat(self.int(0))?.st_dev),
            libc::SYS_statfs => {
                let found = threads::outside_simulation(|| std::fs::metadata(&*self.path(0).to_string_lossy()));
                self.statfs(found.map_or(0, |metadata| std::os::unix::fs::MetadataExt::dev(&metadata)))
            }
            _ => self.pass_to_linux(),
        }
    }

    fn path(&self, index: usize) -> &CStr {
        // SAFETY: the call is valid, and defines this argument as a path.
        unsafe { CStr::from_ptr(self.arguments[index] as *const _) }
    }

    /// Records a new descriptor, so that a kill of its host closes it.
    fn adopt(&self, fd: usize) -> Returned {
        kernel::with(|kernel| kernel.descriptors.real.insert(fd as i32, self.host(kernel)));
        Ok(fd)
    }

    fn open_file(&self, path_index: usize) -> Returned {
        if self.path(path_index) == c"/dev/urandom" {
            return self.open(|_| Object::Random);
        }
        let fd = self.pass_to_linux()?;
        if self.int(path_index + 1) & libc::O_TRUNC != 0 {
            truncated(&linux::stat(fd as i32)?, 0);
        }
        self.adopt(fd)
    }

    fn before_change(&self, fd: i32, file: &libc::stat, range: Range<u64>) {
        kernel::with(|kernel| {
            let wall_time = self.read_clock(kernel, libc::CLOCK_REALTIME);
            if let Some(disk) = kernel.disk_at(file.st_dev) {
                disk.before_change(fd, file, range, wall_time);
            }
        });
    }

    fn write_file(&self, offset: Option<u64>) -> Returned {
        threads::maybe_preempt(self.thread);
        let fd = self.int(0);
        let file = linux::stat(fd)?;
        if file.st_mode & libc::S_IFMT != libc::S_IFREG {
            return self.pass_to_linux();
        }
        // Kernels differ in the flags that they accept.
        if self.number == libc::SYS_pwritev2 && self.int(5) != 0 {
            return Err(Errno(libc::EOPNOTSUPP));
        }
        let offset = match offset {
            Some(offset) => offset,
            None => linux::write_position(fd, file.st_size as u64)?,
        };
        let mut size_bytes = 0;
        for part in self.written_parts() {
            kernel::with(|kernel| kernel.trace.add_bytes(part));
            size_bytes += part.len() as u64;
        }
        self.before_change(fd, &file, offset..offset + size_bytes);
        self.pass_to_linux()
    }

    /// Only the simulated power can fail, so Linux has nothing to do.
    fn sync(&self) -> Returned {
        let file = linux::stat(self.int(0))?;
        threads::sleep(self.thread, kernel::with(|kernel| kernel.scheduler.draw_sync_time()));
        kernel::with(|kernel| {
            if let Some(disk) = kernel.disk_at(file.st_dev) {
                disk.sync((self.number != libc::SYS_syncfs).then_some(file.st_ino));
            }
        });
        Ok(0)
    }

    fn statx(&self) -> Returned {
        self.pass_to_linux()?;
        let mut status: libc::statx = self.read(4).ok_or(Errno(libc::EFAULT))?;
        let device = libc::makedev(status.stx_dev_major, status.stx_dev_minor);
        let shown = kernel::with(|kernel| Shown::of(kernel, device, status.stx_ino));
        for time in [&mut status.stx_atime, &mut status.stx_btime, &mut status.stx_ctime, &mut status.stx_mtime] {
            time.tv_sec = shown.time.as_secs() as i64;
            time.tv_nsec = shown.time.subsec_nanos();
        }
        status.stx_dev_major = 0;
        status.stx_dev_minor = shown.device;
        self.store(4, status);
        Ok(0)
    }

    fn stat(&self, result_index: usize) -> Returned {
        self.pass_to_linux()?;
        let mut status: libc::stat = self.read(result_index).ok_or(Errno(libc::EFAULT))?;
        let shown = kernel::with(|kernel| Shown::of(kernel, status.st_dev, status.st_ino));
        for seconds in [&mut status.st_atime, &mut status.st_ctime, &mut status.st_mtime] {
            *seconds = shown.time.as_secs() as i64;
        }
        for nanoseconds in [&mut status.st_atime_nsec, &mut status.st_ctime_nsec, &mut status.st_mtime_nsec] {
            *nanoseconds = shown.time.subsec_nanos().into();
        }
        status.st_dev = libc::makedev(0, shown.device);
        self.store(result_index, status);
        Ok(0)
    }

    /// A disk that another program has filled keeps its size, although its tmpfs has shrunk.
    fn statfs(&self, device: u64) -> Returned {
        self.pass_to_linux()?;
        let mut status: libc::statfs = self.read(1).ok_or(Errno(libc::EFAULT))?;
        if let Some(size_bytes) = kernel::with(|kernel| kernel.disk_at(device).map(|disk| disk.size_bytes)) {
            status.f_blocks = size_bytes / PAGE_BYTES;
        }
        status.f_type = XFS_MAGIC;
        self.store(1, status);
        Ok(0)
    }
}

fn truncated(file: &libc::stat, size_bytes: u64) {
    kernel::with(|kernel| {
        if let Some(disk) = kernel.disk_at(file.st_dev) {
            disk.truncated(file.st_ino, size_bytes);
        }
    });
}

/// The attributes that a file has in every run.
struct Shown {
    device: u32,
    /// Serves as all of its times.
    time: Duration,
}

impl Shown {
    fn of(kernel: &Kernel, device: u64, inode: u64) -> Shown {
        let disks = kernel.machines.values().filter_map(|machine| machine.disk.as_ref());
        match disks.zip(1..).find(|(disk, _)| disk.device == device) {
            Some((disk, number)) => Shown { device: number, time: disk.modified(inode).unwrap_or(EPOCH) },
            None => Shown { device: 0, time: EPOCH },
        }
    }
}
