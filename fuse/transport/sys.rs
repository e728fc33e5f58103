//! The few system calls that safe crates do not offer: all of this crate's unsafe code is in
//! this folder.

use std::ffi::c_void;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::mm::{Advice, MapFlags, ProtFlags};

/// `FUSE_DEV_IOC_CLONE`: `_IOR(229, 0, uint32_t)`.
const CLONE: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(229, 0);

/// Makes `new`, a fresh descriptor of /dev/fuse, one of the same connection as `of`.
#[allow(unsafe_code, reason = "the ioctl has no safe wrapper")]
pub fn clone_device(new: &OwnedFd, of: &OwnedFd) -> io::Result<()> {
    let mut source = of.as_raw_fd() as u32;
    // SAFETY: the ioctl reads a u32, a descriptor's number, from where its argument points.
    let request = unsafe { rustix::ioctl::Updater::<CLONE, u32>::new(&mut source) };
    // SAFETY: as above; it changes nothing but the kernel's own state.
    unsafe { rustix::ioctl::ioctl(new, request) }.map_err(io::Error::from)
}

/// The shortest slice of a processor's time that a thread can ask for.
const SLICE_NS: u64 = 100_000;

/// Has this thread ask for short slices of processor time. It gets no more of it than before, but sooner (Linux 6.12):
/// whoever calls a file system waits for its threads, and where programs keep all processors busy, these would let
/// such a program end its own slice of some milliseconds first.
#[allow(unsafe_code, reason = "the system call has no safe wrapper")]
pub fn ask_for_short_slices() -> io::Result<()> {
    let attributes = libc::sched_attr { sched_runtime: SLICE_NS, ..scheduling()? };
    // SAFETY: the kernel reads the structure, which tells its own size; 0 is the calling thread.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// How the calling thread is scheduled.
#[allow(unsafe_code, reason = "the system call has no safe wrapper")]
fn scheduling() -> io::Result<libc::sched_attr> {
    // SAFETY: a structure of numbers, of which zero is one.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes as many bytes as it is told that there are.
    let done = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size_of_val(&attributes), 0) };
    if done == 0 { Ok(attributes) } else { Err(io::Error::last_os_error()) }
}

/// Size of a huge page where ordinary ones have 4 KiB. Where it is another, buffers stay as they are.
const HUGE: usize = 2 << 20;
/// Most buffers that are on huge pages at the same time, in the whole process.
const MOST_GATHERED: usize = 16;
static GATHERED: AtomicUsize = AtomicUsize::new(0);

/// Memory that the kernel reads and writes by its address while a ring lives: never moves,
/// begins at a page, takes up room only where it was used.
#[derive(Debug)]
pub struct Pages {
    start: NonNull<u8>,
    len: usize,
    /// What is mapped: the address, and more bytes than `len` where the start had to be moved.
    mapping: (NonNull<c_void>, usize),
    is_gathered: bool,
}

// SAFETY: the memory belongs to this value alone, as that of a Vec does.
#[allow(unsafe_code, reason = "a raw pointer to own memory")]
unsafe impl Send for Pages {}

#[allow(unsafe_code, reason = "own mapping of memory")]
impl Pages {
    /// `len` bytes of zeros.
    pub fn new(len: usize) -> io::Result<Pages> {
        // Room to begin at a huge page, and to have the last one for itself.
        let mapped = if len > HUGE / 4 { len.next_multiple_of(HUGE) + HUGE } else { len };
        // SAFETY: a new private mapping at an address of the kernel's choice touches nothing.
        let start = unsafe {
            rustix::mm::mmap_anonymous(
                std::ptr::null_mut(),
                mapped,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::PRIVATE | MapFlags::NORESERVE,
            )
        }?;
        let start: NonNull<c_void> = NonNull::new(start).ok_or(io::ErrorKind::OutOfMemory)?;
        let skip = if mapped > len { start.addr().get().next_multiple_of(HUGE) - start.addr().get() } else { 0 };
        // SAFETY: less than a huge page is skipped, which the mapping has beyond `len`.
        let at = unsafe { start.byte_add(skip) }.cast();
        let mut pages = Pages { start: at, len, mapping: (start, mapped), is_gathered: false };
        if mapped > len {
            // Small requests are not to take up a huge page each.
            pages.advise(Advice::LinuxNoHugepage);
        }
        Ok(pages)
    }

    /// The bytes. The kernel does not touch them while their owner does: it hands them over with
    /// a completion and takes them back with a submission.
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: mapped for as long as `self` lives, and initialised, with zeros at first.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }

    /// The bytes, to change.
    pub fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and borrowed by one.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.len) }
    }

    /// Moves to huge pages, if there are any to be had, until the memory is released. A disk fills one in one go,
    /// which takes it a quarter of the time of as many small pages. What was in the memory is zeros then.
    pub fn gather(&mut self) {
        let another = |count| (count < MOST_GATHERED).then_some(count + 1);
        if self.is_gathered
            || self.mapping.1 == self.len
            || GATHERED.fetch_update(Ordering::Relaxed, Ordering::Relaxed, another).is_err()
        {
            return;
        }
        self.is_gathered = true;
        // Small pages that are there already would stay.
        self.advise(Advice::LinuxDontNeed);
        self.advise(Advice::LinuxHugepage);
    }

    /// Whether it is on huge pages, or would be if there were any.
    pub fn is_gathered(&self) -> bool {
        self.is_gathered
    }

    /// Gives the memory back to the system; what was in it is zeros then.
    pub fn release(&mut self) {
        self.advise(Advice::LinuxDontNeed);
        if std::mem::take(&mut self.is_gathered) {
            self.advise(Advice::LinuxNoHugepage);
            GATHERED.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn advise(&mut self, advice: Advice) {
        let (start, len) = self.mapping;
        // SAFETY: own private memory, no reference to which is out. That it fails costs memory or time alone.
        let _ = unsafe { rustix::mm::madvise(start.as_ptr(), len, advice) };
    }
}

#[allow(unsafe_code, reason = "own mapping of memory")]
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
    fn a_thread_gets_the_short_slices_that_it_asks_for() {
        let slice = std::thread::spawn(|| {
            ask_for_short_slices().unwrap();
            scheduling().unwrap().sched_runtime
        });
        // Kernels before 6.12 know no slices of a thread's own.
        assert!([SLICE_NS, 0].contains(&slice.join().unwrap()));
    }

    #[test]
    fn buffers_for_large_transfers_move_to_huge_pages_and_back() {
        let mut pages = Pages::new(1 << 20).unwrap();
        assert_eq!((pages.start.addr().get() % HUGE, pages.bytes().len()), (0, 1 << 20));
        for _ in 0..2 {
            pages.bytes_mut().fill(7);
            pages.gather();
            assert!(pages.is_gathered);
            assert!(pages.bytes().iter().all(|byte| *byte == 0), "nothing is left of what was there");
            pages.bytes_mut().fill(8);
            pages.gather();
            assert!(pages.bytes().iter().all(|byte| *byte == 8), "it moves once");
            pages.release();
            assert!(!pages.is_gathered && pages.bytes().iter().all(|byte| *byte == 0));
        }
    }

    #[test]
    fn small_ones_stay_where_they_are() {
        let mut pages = Pages::new(4096).unwrap();
        pages.bytes_mut().fill(7);
        pages.gather();
        assert!(!pages.is_gathered && pages.bytes().iter().all(|byte| *byte == 7));
    }
}
