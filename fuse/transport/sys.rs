//! Wrappers for system calls that no safe crate offers, and page-aligned buffers. The crate's only other unsafe code is
//! in `uring::entry`.

use std::ffi::c_void;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::mm::{Advice, MapFlags, ProtFlags};

/// `FUSE_DEV_IOC_CLONE`: `_IOR(229, 0, uint32_t)`.
const CLONE: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(229, 0);

/// Attaches `new`, a freshly opened `/dev/fuse`, to the same connection as `of`.
#[allow(unsafe_code, reason = "the ioctl has no safe wrapper")]
pub(crate) fn clone_device(new: &OwnedFd, of: &OwnedFd) -> io::Result<()> {
    let mut source = of.as_raw_fd() as u32;
    // SAFETY: the ioctl reads a u32, the descriptor number, through its argument.
    let request = unsafe { rustix::ioctl::Updater::<CLONE, u32>::new(&mut source) };
    // SAFETY: the opcode matches its argument, and the ioctl changes only state inside Linux.
    unsafe { rustix::ioctl::ioctl(new, request) }.map_err(io::Error::from)
}

/// Makes the blocking system call of a thread of this process fail with EINTR. It uses SIGURG, which is ignored by
/// default.
#[allow(unsafe_code, reason = "the system calls have no safe wrapper")]
pub(crate) fn interrupt_thread(thread: rustix::thread::Pid) {
    extern "C" fn ignore(_: libc::c_int) {}
    // SAFETY: all zeros is a valid action, without SA_RESTART, and the handler does nothing. tgkill(2) takes only numbers.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore as *const () as usize;
        libc::sigaction(libc::SIGURG, &raw const action, std::ptr::null_mut());
        libc::syscall(libc::SYS_tgkill, libc::getpid(), thread.as_raw_nonzero().get(), libc::SIGURG);
    }
}

/// The shortest time slice that a thread can request.
const SLICE_NS: u64 = 100_000;

/// Requests a short scheduler time slice for the calling thread (Linux 6.12).
///
/// The thread gets the same share of CPU time, but is scheduled sooner. Callers wait for the file system's threads, and
/// on a fully loaded machine those threads would otherwise wait several milliseconds for another process's slice to
/// end.
#[allow(unsafe_code, reason = "the system call has no safe wrapper")]
pub(crate) fn request_short_time_slice() -> io::Result<()> {
    let attributes = libc::sched_attr { sched_runtime: SLICE_NS, ..scheduling()? };
    // SAFETY: Linux only reads the structure, which holds its own size. Pid 0 is the calling thread.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The scheduling attributes of the calling thread.
#[allow(unsafe_code, reason = "the system call has no safe wrapper")]
fn scheduling() -> io::Result<libc::sched_attr> {
    // SAFETY: all fields are integers, for which zero is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: Linux writes at most the given size.
    let done = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0) };
    if done == 0 { Ok(attributes) } else { Err(io::Error::last_os_error()) }
}

/// The huge page size on machines with 4 KiB pages. Where it differs, buffers stay on normal pages.
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The most buffers that may use huge pages at once, across the process.
const MAX_HUGE_BUFFERS: usize = 16;
static HUGE_BUFFERS: AtomicUsize = AtomicUsize::new(0);

/// A page-aligned buffer at a fixed address, which Linux may read and write while a ring exists. Only the pages that
/// are touched use memory.
#[derive(Debug)]
pub(crate) struct Pages {
    start: NonNull<u8>,
    len: usize,
    /// The address and length of the whole mapping, which exceeds `len` if the start was aligned to a huge page.
    mapping: (NonNull<c_void>, usize),
    uses_huge_pages: bool,
}

// SAFETY: this value owns the memory exclusively, as a Vec does.
#[allow(unsafe_code, reason = "holds a raw pointer to memory that it owns")]
unsafe impl Send for Pages {}

#[allow(unsafe_code, reason = "manages its own memory mapping")]
impl Pages {
    /// Maps `len` zeroed bytes.
    pub(crate) fn new(len: usize) -> io::Result<Pages> {
        // Map extra space, so that the buffer can start on a huge page boundary and own its last huge page.
        let mapped =
            if len > HUGE_PAGE_BYTES / 4 { len.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES } else { len };
        // SAFETY: a new private mapping at an address that Linux chooses affects no existing memory.
        let start = unsafe {
            rustix::mm::mmap_anonymous(
                std::ptr::null_mut(),
                mapped,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::PRIVATE | MapFlags::NORESERVE,
            )
        }?;
        let start: NonNull<c_void> = NonNull::new(start).ok_or(io::ErrorKind::OutOfMemory)?;
        let skip =
            if mapped > len { start.addr().get().next_multiple_of(HUGE_PAGE_BYTES) - start.addr().get() } else { 0 };
        // SAFETY: `skip` is less than one huge page, and the mapping has that much space beyond `len`.
        let at = unsafe { start.byte_add(skip) }.cast();
        let mut pages = Pages { start: at, len, mapping: (start, mapped), uses_huge_pages: false };
        if mapped > len {
            // Otherwise even a small request would occupy a whole huge page.
            pages.advise(Advice::LinuxNoHugepage);
        }
        Ok(pages)
    }

    /// The contents. Linux does not access them while the owner does: a completion hands the buffer to the owner, and a
    /// submission hands it back.
    pub(crate) fn bytes(&self) -> &[u8] {
        // SAFETY: the memory stays mapped while `self` lives, and starts out zeroed.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }

    /// The contents, for writing.
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: the memory is mapped and initialised, and `&mut self` makes the borrow exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.len) }
    }

    /// Switches to huge pages, if available, until the memory is released. The switch zeroes the buffer.
    ///
    /// A disk fills a huge page in a single transfer, in a quarter of the time that the same amount of small pages
    /// takes.
    pub(crate) fn use_huge_pages(&mut self) {
        let another = |count| (count < MAX_HUGE_BUFFERS).then_some(count + 1);
        if self.uses_huge_pages
            || self.mapping.1 == self.len
            || HUGE_BUFFERS.try_update(Ordering::Relaxed, Ordering::Relaxed, another).is_err()
        {
            return;
        }
        self.uses_huge_pages = true;
        // Small pages that are already populated would otherwise stay.
        self.advise(Advice::LinuxDontNeed);
        self.advise(Advice::LinuxHugepage);
    }

    /// Whether huge pages have been requested for this buffer. Linux may have had none available.
    pub(crate) fn uses_huge_pages(&self) -> bool {
        self.uses_huge_pages
    }

    /// Returns the memory to the system, which zeroes the buffer.
    pub(crate) fn release(&mut self) {
        self.advise(Advice::LinuxDontNeed);
        if std::mem::take(&mut self.uses_huge_pages) {
            self.advise(Advice::LinuxNoHugepage);
            HUGE_BUFFERS.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn advise(&mut self, advice: Advice) {
        let (start, len) = self.mapping;
        // SAFETY: the mapping is private and not borrowed. A failure only costs memory or time.
        let _ = unsafe { rustix::mm::madvise(start.as_ptr(), len, advice) };
    }
}

#[allow(unsafe_code, reason = "manages its own memory mapping")]
impl Drop for Pages {
    fn drop(&mut self) {
        self.release();
        let (start, len) = self.mapping;
        // SAFETY: mapped by `new`, unmapped once.
        let _ = unsafe { rustix::mm::munmap(start.as_ptr(), len) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_gets_the_requested_time_slice() {
        let slice = std::thread::spawn(|| {
            request_short_time_slice().unwrap();
            scheduling().unwrap().sched_runtime
        });
        // Linux before 6.12 has no per-thread time slices.
        assert!([SLICE_NS, 0].contains(&slice.join().unwrap()));
    }

    #[test]
    fn buffers_for_large_transfers_move_to_huge_pages_and_back() {
        let mut pages = Pages::new(1 << 20).unwrap();
        assert_eq!((pages.start.addr().get() % HUGE_PAGE_BYTES, pages.bytes().len()), (0, 1 << 20));
        for _ in 0..2 {
            pages.bytes_mut().fill(7);
            pages.use_huge_pages();
            assert!(pages.uses_huge_pages);
            assert!(pages.bytes().iter().all(|byte| *byte == 0), "the switch zeroes the buffer");
            pages.bytes_mut().fill(8);
            pages.use_huge_pages();
            assert!(pages.bytes().iter().all(|byte| *byte == 8), "a second switch does nothing");
            pages.release();
            assert!(!pages.uses_huge_pages && pages.bytes().iter().all(|byte| *byte == 0));
        }
    }

    #[test]
    fn small_buffers_never_use_huge_pages() {
        let mut pages = Pages::new(4096).unwrap();
        pages.bytes_mut().fill(7);
        pages.use_huge_pages();
        assert!(!pages.uses_huge_pages && pages.bytes().iter().all(|byte| *byte == 7));
    }
}
