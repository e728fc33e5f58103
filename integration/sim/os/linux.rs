//! The calls that reach the real Linux.

#![allow(unsafe_code, reason = "these are system calls")]

use std::ffi::{CStr, CString, c_long, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;
use std::{fs, io, mem, ptr};

/// The arguments of a system call, as its registers hold them.
pub(crate) type Arguments = [usize; 6];

/// A Linux error number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Errno(pub i32);

/// The result of a system call.
pub(crate) type Returned = Result<usize, Errno>;

/// The number of inodes of each tmpfs, which would otherwise depend on the machine's memory.
const INODES: u64 = 1 << 20;

/// Finds libc's own definition of a function that this crate replaces.
pub(crate) fn original(name: &CStr) -> *mut c_void {
    // SAFETY: the name is a C string.
    unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) }
}

/// Makes a system call from inside libc, where it is not trapped.
///
/// # Safety
///
/// The arguments must be valid for that call.
pub(crate) unsafe fn call(number: c_long, [a, b, c, d, e, f]: Arguments) -> Returned {
    // Not a `OnceLock`, whose futex would lead back here.
    static SYSCALL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    if SYSCALL.load(Ordering::Relaxed).is_null() {
        SYSCALL.store(original(c"syscall"), Ordering::Relaxed);
    }
    // SAFETY: this is the signature of syscall(2), and the caller vouches for the arguments.
    unsafe {
        let syscall: unsafe extern "C" fn(c_long, ...) -> c_long = mem::transmute(SYSCALL.load(Ordering::Relaxed));
        usize::try_from(syscall(number, a, b, c, d, e, f)).map_err(|_| Errno(*libc::__errno_location()))
    }
}

/// The attributes of an open file.
pub(crate) fn stat(fd: i32) -> Result<libc::stat, Errno> {
    // SAFETY: the structure consists of integers, and the call fills it.
    unsafe {
        let mut status: libc::stat = mem::zeroed();
        call(libc::SYS_fstat, [fd as usize, &raw mut status as usize, 0, 0, 0, 0])?;
        Ok(status)
    }
}

/// Where the next write(2) to a file of `size` bytes begins.
pub(crate) fn write_position(fd: i32, size: u64) -> Result<u64, Errno> {
    // SAFETY: neither call takes a pointer.
    unsafe {
        if call(libc::SYS_fcntl, [fd as usize, libc::F_GETFL as usize, 0, 0, 0, 0])? & libc::O_APPEND as usize != 0 {
            return Ok(size);
        }
        Ok(call(libc::SYS_lseek, [fd as usize, 0, libc::SEEK_CUR as usize, 0, 0, 0])? as u64)
    }
}

/// Reads from a file. Fails if it is open only for writing.
pub(crate) fn read_at(fd: i32, buffer: &mut [u8], offset: u64) -> Returned {
    // SAFETY: the call writes at most the buffer's length.
    unsafe { call(libc::SYS_pread64, [fd as usize, buffer.as_mut_ptr() as usize, buffer.len(), offset as usize, 0, 0]) }
}

/// Closes a descriptor of a thread that will never run again.
pub(crate) fn close_abandoned(fd: i32) {
    // SAFETY: its owner cannot use it any more. A mapping of the file would keep the lock, so that is released first.
    unsafe {
        let _ = call(libc::SYS_flock, [fd as usize, libc::LOCK_UN as usize, 0, 0, 0, 0]);
        let _ = call(libc::SYS_close, [fd as usize, 0, 0, 0, 0, 0]);
    }
}

/// The bytes that are in use on the file system of a directory.
pub(crate) fn used_bytes(directory: &Path) -> io::Result<u64> {
    let directory = CString::new(directory.as_os_str().as_bytes())?;
    // SAFETY: the structure consists of integers, and the call fills it.
    let status = unsafe {
        let mut status: libc::statfs = mem::zeroed();
        check("statfs", libc::statfs(directory.as_ptr(), &raw mut status))?;
        status
    };
    Ok((status.f_blocks - status.f_bfree) * status.f_bsize as u64)
}

/// Mounts an empty tmpfs.
pub(crate) fn mount_tmpfs(directory: &Path, size_bytes: u64) -> io::Result<()> {
    mount(directory, 0, &format!("size={size_bytes},nr_inodes={INODES},huge=never"))
}

/// Changes the size of a tmpfs, to no less than it holds.
pub(crate) fn resize_tmpfs(directory: &Path, size_bytes: u64) -> io::Result<()> {
    mount(directory, libc::MS_REMOUNT, &format!("size={size_bytes}"))
}

fn mount(directory: &Path, flags: libc::c_ulong, options: &str) -> io::Result<()> {
    let directory = CString::new(directory.as_os_str().as_bytes())?;
    let options = CString::new(options)?;
    let kind = c"tmpfs".as_ptr();
    // SAFETY: all pointers are C strings.
    check("mount", unsafe { libc::mount(kind, directory.as_ptr(), kind, flags, options.as_ptr().cast()) })
}

/// Leaves the process as root of an empty directory tree, without a network, so that nothing of the machine can affect
/// a run, and no run can affect the machine.
pub(crate) fn isolate(real_time_limit: Duration) -> io::Result<()> {
    // SAFETY: these calls take no pointers.
    let (user, group) = unsafe {
        libc::alarm(real_time_limit.as_secs() as u32);
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
        libc::umask(0o022);
        // The default depends on the number of processors.
        libc::mallopt(libc::M_ARENA_MAX, 1);
        (libc::geteuid(), libc::getegid())
    };
    let own_users = if user == 0 { 0 } else { libc::CLONE_NEWUSER };
    // SAFETY: the call takes no pointer.
    check("unshare", unsafe { libc::unshare(own_users | libc::CLONE_NEWNS | libc::CLONE_NEWNET) })?;
    if user != 0 {
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("0 {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("0 {group} 1"))?;
    }
    mount(Path::new("/"), libc::MS_REC | libc::MS_PRIVATE, "")?;
    mount_tmpfs(Path::new("/tmp"), 1 << 30)?;
    std::env::set_current_dir("/tmp")?;
    // After a mere chroot, the namespace would keep the machine's mounts in use.
    // SAFETY: all pointers are C strings.
    unsafe {
        check("pivot_root", libc::syscall(libc::SYS_pivot_root, c".".as_ptr(), c".".as_ptr()) as libc::c_int)?;
        check("umount", libc::umount2(c".".as_ptr(), libc::MNT_DETACH))?;
    }
    std::env::set_current_dir("/")?;
    fs::create_dir("/tmp")
}

/// Gives the programs that the calling thread starts the same addresses in every run. Some hash tables depend on them.
pub fn disable_address_randomization() -> io::Result<()> {
    // SAFETY: the call takes no pointer.
    check("personality", unsafe { libc::personality(libc::ADDR_NO_RANDOMIZE as libc::c_ulong) })
}

/// Keeps the calling thread, and all that it starts, on one of its processors. Passing the turn to a thread on another
/// one costs several times as much.
pub fn pin_to_processor(index: usize) -> io::Result<()> {
    // SAFETY: the set consists of integers, and the calls are given its size.
    unsafe {
        let mut set: libc::cpu_set_t = mem::zeroed();
        check("sched_getaffinity", libc::sched_getaffinity(0, size_of_val(&set), &raw mut set))?;
        let allowed: Vec<usize> = (0..libc::CPU_SETSIZE as usize).filter(|cpu| libc::CPU_ISSET(*cpu, &set)).collect();
        libc::CPU_ZERO(&mut set);
        libc::CPU_SET(allowed[index % allowed.len()], &mut set);
        check("sched_setaffinity", libc::sched_setaffinity(0, size_of_val(&set), &raw const set))
    }
}

/// Sets an environment variable. Only a simulated thread may call this.
pub fn set_environment(name: &str, value: &str) {
    assert!(crate::threads::current().is_some(), "the simulation has not started");
    // SAFETY: no other thread runs, and none gives up the turn while it reads the environment.
    unsafe { std::env::set_var(name, value) }
}

pub(crate) fn exit(status: i32) -> ! {
    // SAFETY: the call takes no pointer.
    unsafe { libc::_exit(status) }
}

/// Turns libc's result into an error that names the call.
pub(crate) fn check(name: &str, result: i32) -> io::Result<()> {
    if result >= 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    Err(io::Error::new(error.kind(), format!("{name}: {error}")))
}
