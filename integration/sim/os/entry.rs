//! The two ways by which a system call enters the simulator.
//!
//! Calls through libc arrive at the functions below, which the linker prefers to libc's. rustix makes its own system
//! calls, which Linux turns into SIGSYS. A build with `--cfg rustix_use_libc` would not need that, but would compile
//! every crate a second time.

#![allow(unsafe_code, reason = "this replaces functions of libc")]

use std::ffi::{c_int, c_long, c_void};
use std::{io, mem, ptr};

use crate::calls::dispatch;
use crate::linux::{self, Errno, Returned};

const PR_SET_SYSCALL_USER_DISPATCH: c_int = 59;
const PR_SYS_DISPATCH_ON: usize = 1;
/// Shared libraries are mapped from here on, and the program below.
const LIBRARIES_START: usize = 0x7000_0000_0000;
const LIBRARIES_END: usize = 1 << 47;

/// Converts a result to libc's convention.
fn with_errno(result: Returned) -> isize {
    match result {
        Ok(value) => value as isize,
        Err(Errno(errno)) => {
            // SAFETY: this is the calling thread's errno.
            unsafe { *libc::__errno_location() = errno };
            -1
        }
    }
}

/// Defines functions of libc as system calls. Each takes its arguments as whole registers, which on x86-64 also suits
/// the variadic ones.
macro_rules! interpose {
    ($($name:ident($($argument:ident),*) = $number:ident($($passed:expr),*);)*) => {$(
        #[unsafe(no_mangle)]
        #[inline(never)]
        #[allow(suspicious_runtime_symbol_definitions, reason = "whole registers suit every signature")]
        unsafe extern "C" fn $name($($argument: usize),*) -> isize {
            let passed: &[usize] = &[$($passed),*];
            let mut arguments = [0; 6];
            arguments[..passed.len()].copy_from_slice(passed);
            // SAFETY: the function has the contract of the system call.
            with_errno(unsafe { dispatch(libc::$number, arguments) })
        }
    )*};
}

interpose! {
    accept4(fd, address, size, flags) = SYS_accept4(fd, address, size, flags);
    bind(fd, address, size) = SYS_bind(fd, address, size);
    clock_gettime(clock, time) = SYS_clock_gettime(clock, time);
    close(fd) = SYS_close(fd);
    connect(fd, address, size) = SYS_connect(fd, address, size);
    copy_file_range(from, at, to, to_at, size, flags) = SYS_copy_file_range(from, at, to, to_at, size, flags);
    epoll_create1(flags) = SYS_epoll_create1(flags);
    epoll_ctl(fd, operation, target, event) = SYS_epoll_ctl(fd, operation, target, event);
    epoll_wait(fd, events, capacity, timeout) = SYS_epoll_wait(fd, events, capacity, timeout);
    eventfd(count, flags) = SYS_eventfd2(count, flags);
    fcntl(fd, command, argument) = SYS_fcntl(fd, command, argument);
    fdatasync(fd) = SYS_fdatasync(fd);
    fsync(fd) = SYS_fsync(fd);
    ftruncate64(fd, size) = SYS_ftruncate(fd, size);
    getpeername(fd, address, size) = SYS_getpeername(fd, address, size);
    getpid() = SYS_getpid();
    getrandom(buffer, size, flags) = SYS_getrandom(buffer, size, flags);
    getsockname(fd, address, size) = SYS_getsockname(fd, address, size);
    getsockopt(fd, level, name, value, size) = SYS_getsockopt(fd, level, name, value, size);
    ioctl(fd, request, argument) = SYS_ioctl(fd, request, argument);
    listen(fd, backlog) = SYS_listen(fd, backlog);
    nanosleep(time, left) = SYS_clock_nanosleep(libc::CLOCK_MONOTONIC as usize, 0, time, left);
    open64(path, flags, mode) = SYS_openat(libc::AT_FDCWD as usize, path, flags, mode);
    pwrite64(fd, bytes, size, offset) = SYS_pwrite64(fd, bytes, size, offset);
    read(fd, buffer, size) = SYS_read(fd, buffer, size);
    recv(fd, buffer, size, flags) = SYS_recvfrom(fd, buffer, size, flags);
    sched_yield() = SYS_sched_yield();
    send(fd, bytes, size, flags) = SYS_sendto(fd, bytes, size, flags);
    sendfile64(to, from, offset, size) = SYS_sendfile(to, from, offset, size);
    sendmsg(fd, message, flags) = SYS_sendmsg(fd, message, flags);
    setsockopt(fd, level, name, value, size) = SYS_setsockopt(fd, level, name, value, size);
    shutdown(fd, how) = SYS_shutdown(fd, how);
    socket(family, kind, protocol) = SYS_socket(family, kind, protocol);
    statx(directory, path, flags, mask, status) = SYS_statx(directory, path, flags, mask, status);
    write(fd, bytes, size) = SYS_write(fd, bytes, size);
    writev(fd, parts, count) = SYS_writev(fd, parts, count);
}

#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> isize {
    // SAFETY: the function has the contract of the system call.
    with_errno(unsafe { dispatch(number, [a, b, c, d, e, f]) })
}

/// Unlike the system call, this returns its error.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn clock_nanosleep(clock: usize, flags: usize, time: usize, left: usize) -> c_int {
    // SAFETY: the function has the contract of the system call.
    match unsafe { dispatch(libc::SYS_clock_nanosleep, [clock, flags, time, left, 0, 0]) } {
        Ok(_) => 0,
        Err(Errno(errno)) => errno,
    }
}

/// Unlike the system call, this fills the whole set, and returns zero.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn sched_getaffinity(thread: usize, size: usize, set: *mut u8) -> isize {
    // SAFETY: the set has `size` bytes.
    unsafe {
        set.write_bytes(0, size);
        with_errno(dispatch(libc::SYS_sched_getaffinity, [thread, size, set as usize, 0, 0, 0]).map(|_| 0))
    }
}

/// Fails unless crates that look libc's functions up at run time find the simulator's.
pub(crate) fn check_interposed() -> io::Result<()> {
    // SAFETY: the name is a C string.
    let found = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"getrandom".as_ptr()) };
    if found == linux::original(c"getrandom") {
        return Err(io::Error::other("the linker has not exported the simulator's getrandom"));
    }
    Ok(())
}

/// Sends the system calls that the calling thread makes outside shared libraries to the simulator.
pub(crate) fn trap_direct_calls() -> io::Result<()> {
    // SAFETY: the handler has the signature that SA_SIGINFO requires, and the selector may be null.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        action.sa_sigaction = on_direct_call as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO;
        linux::check("sigaction", libc::sigaction(libc::SIGSYS, &raw const action, ptr::null_mut()))?;
        let length = LIBRARIES_END - LIBRARIES_START;
        let result = libc::prctl(PR_SET_SYSCALL_USER_DISPATCH, PR_SYS_DISPATCH_ON, LIBRARIES_START, length, 0usize);
        linux::check("syscall user dispatch (Linux 5.11)", result)
    }
}

/// The signal comes exactly at a system call of Rust code, so this may do whatever a function called there could.
unsafe extern "C" fn on_direct_call(_signal: c_int, _info: *mut libc::siginfo_t, context: *mut c_void) {
    use libc::{REG_R8, REG_R9, REG_R10, REG_RAX, REG_RDI, REG_RDX, REG_RSI};
    // SAFETY: Linux passes the interrupted thread's context, whose registers hold a system call and its arguments.
    unsafe {
        let registers = &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs;
        let arguments = [REG_RDI, REG_RSI, REG_RDX, REG_R10, REG_R8, REG_R9].map(|at| registers[at as usize] as usize);
        let errno_before = *libc::__errno_location();
        registers[REG_RAX as usize] = match dispatch(registers[REG_RAX as usize], arguments) {
            Ok(value) => value as i64,
            Err(Errno(errno)) => -i64::from(errno),
        };
        *libc::__errno_location() = errno_before;
    }
}
