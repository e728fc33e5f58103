//! The system calls that have no safe wrapper. This is the crate's only unsafe code.
#![allow(unsafe_code, reason = "these calls have no safe wrapper")]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;

use nix::sched::CloneFlags;
use nix::sys::signal::{SigHandler, SigSet, Signal};
use nix::unistd::Pid;
use rustix::mount::MountAttrFlags;
use rustix::process::{Resource, Rlimit, WaitOptions};

/// The exit status of a child that failed outside its own error handling.
const CHILD_FAILED: u8 = 125;

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Forks into new `namespaces`. The child runs `child` and exits with its result.
///
/// The child keeps only the standard streams and `keep`, so `child` must use no other descriptor of the parent.
pub(crate) fn fork_into(
    namespaces: CloneFlags,
    keep: &[BorrowedFd<'_>],
    child: impl FnOnce() -> u8,
) -> io::Result<Pid> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other("the process has several threads"));
    }
    // An ignored SIGCHLD is inherited, and would make Linux discard exit statuses.
    // SAFETY: the default action runs no code in this process.
    unsafe { nix::sys::signal::signal(Signal::SIGCHLD, SigHandler::SigDfl) }?;
    let flags = libc::c_long::from(namespaces.bits() | libc::SIGCHLD);
    // SAFETY: without a stack or CLONE_VM this is fork(2), and there is no other thread that could hold a lock.
    let pid = check(unsafe { libc::syscall(libc::SYS_clone, flags, 0_usize, 0_usize, 0_usize, 0_usize) })?;
    if pid != 0 {
        return Ok(Pid::from_raw(pid as libc::pid_t));
    }
    let mut kept: Vec<u32> = keep.iter().map(|fd| fd.as_raw_fd() as u32).chain([2, u32::MAX]).collect();
    kept.retain(|fd| *fd >= 2);
    kept.sort_unstable();
    let gaps = kept.iter().zip(kept.iter().skip(1)).map(|(below, above)| (below + 1, above - 1));
    let mut others = gaps.filter(|(from, to)| from <= to);
    // SAFETY: the owners of these descriptors are in the callers' frames, to which the child never returns.
    let closed = others.all(|(from, to)| unsafe { libc::syscall(libc::SYS_close_range, from, to, 0) } == 0);
    let status = if closed { catch_unwind(AssertUnwindSafe(child)).unwrap_or(CHILD_FAILED) } else { CHILD_FAILED };
    // SAFETY: ends the process without running the parent's destructors or flushing its buffers.
    unsafe { libc::_exit(status.into()) }
}

/// Runs `work` in a child process, which can enter namespaces because it has one thread.
///
/// Other threads may have held locks at the fork, so `work` must only make system calls, and must not allocate.
pub(crate) fn in_child(work: impl FnOnce() -> rustix::io::Result<()>) -> rustix::io::Result<()> {
    use rustix::io::Errno;
    // SAFETY: without a stack or CLONE_VM this is fork(2), and the child takes no lock.
    let pid = unsafe { libc::syscall(libc::SYS_clone, libc::SIGCHLD as usize, 0_usize, 0_usize, 0_usize, 0_usize) };
    if pid == 0 {
        let status = work().err().map_or(0, Errno::raw_os_error);
        // SAFETY: ends the process without running the parent's destructors or flushing its buffers.
        unsafe { libc::_exit(status) }
    }
    let child = rustix::process::Pid::from_raw(pid.max(0) as i32).ok_or(Errno::AGAIN)?;
    let ended = rustix::io::retry_on_intr(|| rustix::process::waitpid(Some(child), WaitOptions::empty()))?;
    match ended.and_then(|(_, status)| status.exit_status()) {
        Some(0) => Ok(()),
        Some(status) => Err(Errno::from_raw_os_error(status)),
        None => Err(Errno::INTR),
    }
}

/// Sets `attributes` on the mount that `mount` refers to, and if `recursive` on all mounts beneath it.
pub(crate) fn restrict_mount(mount: impl AsFd, attributes: MountAttrFlags, recursive: bool) -> io::Result<()> {
    let change = libc::mount_attr { attr_set: attributes.bits().into(), attr_clr: 0, propagation: 0, userns_fd: 0 };
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    let (fd, size) = (mount.as_fd().as_raw_fd(), size_of_val(&change));
    // SAFETY: Linux only reads the empty path and `size` bytes of the structure.
    check(unsafe { libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, &raw const change, size) }).map(drop)
}

/// Adds a seccomp filter to this thread, and returns where the calls arrive that it stops.
pub(crate) fn install_listener(filter: &[seccompiler::sock_filter]) -> io::Result<OwnedFd> {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_ptr().cast_mut().cast() };
    // Without the second flag, a signal would restart a call that the listener has carried out already.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    // SAFETY: Linux only reads the program, whose instructions have the layout of its own.
    let fd =
        check(unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) })?;
    // SAFETY: the descriptor is new.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

/// Makes a stopped call several times cheaper from Linux 6.6, and does nothing before.
pub(crate) fn wake_listener_on_same_cpu(listener: &OwnedFd) {
    const SYNC_WAKE_UP: libc::c_ulong = 1;
    // SAFETY: this request takes its argument by value.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SYNC_WAKE_UP) };
}

pub(crate) fn receive_call(listener: BorrowedFd<'_>) -> io::Result<libc::seccomp_notif> {
    let data = libc::seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
    let mut call = libc::seccomp_notif { id: 0, pid: 0, flags: 0, data };
    // SAFETY: Linux writes a structure of this type.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) }.into())?;
    Ok(call)
}

/// Whether the thread that has made a stopped call still waits for the answer.
pub(crate) fn is_call_waiting(listener: BorrowedFd<'_>, id: u64) -> bool {
    // SAFETY: Linux only reads the id.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_ID_VALID, &raw const id) == 0 }
}

/// What becomes of a stopped call.
pub(crate) enum Answer {
    /// Linux carries it out.
    Continue,
    /// It returns this result, and does nothing.
    Return(rustix::io::Result<()>),
}

pub(crate) fn answer_call(listener: BorrowedFd<'_>, id: u64, answer: Answer) -> io::Result<()> {
    let mut reply = libc::seccomp_notif_resp { id, val: 0, error: 0, flags: 0 };
    match answer {
        Answer::Continue => reply.flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
        Answer::Return(Ok(())) => {}
        Answer::Return(Err(errno)) => reply.error = -errno.raw_os_error(),
    }
    // SAFETY: Linux only reads the structure.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut reply) }.into()).map(drop)
}

/// Reads a path that ends with a zero byte from the memory of another process.
pub(crate) fn read_path(thread: u32, address: u64) -> Option<Vec<u8>> {
    /// The longest path, and also the smallest page.
    const BYTES: usize = 4096;
    let mut buffer = [0_u8; BYTES];
    let local = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: BYTES };
    // The next page may not be mapped, so it is a part of its own.
    let address = address as usize;
    let in_page = BYTES - address % BYTES;
    let part = |start: usize, iov_len| libc::iovec { iov_base: std::ptr::without_provenance_mut(start), iov_len };
    let remote = [part(address, in_page), part(address.wrapping_add(in_page), BYTES - in_page)];
    // SAFETY: Linux writes at most `BYTES` to the buffer. The other addresses are not this process's.
    let read = unsafe { libc::process_vm_readv(thread as i32, &raw const local, 1, remote.as_ptr(), 2, 0) };
    let text = std::ffi::CStr::from_bytes_until_nul(buffer.get(..usize::try_from(read).ok()?)?).ok()?;
    Some(text.to_bytes().to_vec())
}

/// Makes `command` start with no signal blocked.
pub(crate) fn unblock_signals_in(command: &mut Command) {
    // SAFETY: setting the signal mask is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(SigSet::empty().thread_set_mask()?)) };
}

/// Makes `command` start with this limit.
pub(crate) fn set_limit_in(command: &mut Command, resource: Resource, limit: Rlimit) {
    // SAFETY: this is a plain system call, which is async-signal-safe.
    unsafe { command.pre_exec(move || Ok(rustix::process::setrlimit(resource, limit)?)) };
}

/// Makes `command` lead a session of its own, whose controlling terminal is its standard stream `terminal`, if any.
pub(crate) fn start_session_in(command: &mut Command, terminal: Option<BorrowedFd<'static>>) {
    let start = move || {
        rustix::process::setsid()?;
        Ok(terminal.map_or(Ok(()), rustix::process::ioctl_tiocsctty)?)
    };
    // SAFETY: these are plain system calls, which are async-signal-safe.
    unsafe { command.pre_exec(start) };
}
