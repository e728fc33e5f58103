//! What the client needs to know about the thread that makes a call.

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use libc::c_long;
use nexus_kernel::RequestContext;

/// How long a caller may take to fall asleep.
const SLEEP_TIMEOUT: Duration = Duration::from_secs(1);
/// The system calls that resolve their path again if its last component is stale. `mkdir` and its kin do not.
const RETRYING: &[c_long] = &[
    libc::SYS_openat,
    libc::SYS_openat2,
    libc::SYS_execve,
    libc::SYS_chdir,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_open,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    // renameat(2), which rename(3) calls there. The libc crate has no name for it.
    #[cfg(target_arch = "aarch64")]
    38,
];

/// Identifies the thread that resolves a path: the caller of a FUSE request, or else this one.
pub(super) fn thread_of(ctx: &RequestContext) -> u64 {
    match ctx.pid {
        0 => BuildHasherDefault::<DefaultHasher>::default().hash_one(std::thread::current().id()),
        pid => pid.into(),
    }
}

/// Whether the caller is known to try again if a lookup is stale.
pub(super) fn retries_lookups(ctx: &RequestContext) -> bool {
    if ctx.pid == 0 {
        return true;
    }
    SystemCall::of(ctx.pid, SLEEP_TIMEOUT).is_some_and(|call| RETRYING.contains(&call.number))
}

/// Returns the absolute path of the file that the caller is creating with `O_EXCL`, if that is known. It may have links.
pub(super) fn exclusively_created(ctx: &RequestContext) -> Option<PathBuf> {
    // Every lookup that the cache misses comes here, so this does not wait.
    let SystemCall { number, arguments } = SystemCall::of(ctx.pid, Duration::ZERO)?;
    let [dir, address, flags, ..] = *arguments.as_slice() else { return None };
    let exclusive = libc::O_CREAT | libc::O_EXCL;
    // With `O_PATH`, Linux ignores the other flags.
    if number != libc::SYS_openat || flags as i32 & (exclusive | libc::O_PATH) != exclusive {
        return None;
    }
    let mut text = [0; libc::PATH_MAX as usize];
    let length = File::open(format!("/proc/{}/mem", ctx.pid)).ok()?.read_at(&mut text, address).ok()?;
    let typed = CStr::from_bytes_until_nul(text.get(..length)?).ok()?.to_bytes();
    // A `Path` drops these ends, after which the last name is that of a directory.
    if typed.ends_with(b"/") || typed.ends_with(b"/.") {
        return None;
    }
    let start = match dir as i32 {
        _ if typed.starts_with(b"/") => PathBuf::new(),
        libc::AT_FDCWD => std::fs::read_link(format!("/proc/{}/cwd", ctx.pid)).ok()?,
        fd => std::fs::read_link(format!("/proc/{}/fd/{fd}", ctx.pid)).ok()?,
    };
    Some(start.join(OsStr::from_bytes(typed)))
}

/// The call in which a thread waits for a reply.
struct SystemCall {
    number: c_long,
    arguments: Vec<u64>,
}

impl SystemCall {
    /// Linux tells it only once the thread sleeps, and only to those who may trace that.
    fn of(thread: u32, timeout: Duration) -> Option<SystemCall> {
        let start = Instant::now();
        let mut has_yielded = false;
        loop {
            let text = std::fs::read_to_string(format!("/proc/{thread}/syscall")).ok()?;
            if text != "running\n" {
                let mut words = text.split_whitespace();
                let number = words.next()?.parse().ok()?;
                let arguments = words.map_while(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
                return Some(SystemCall { number, arguments: arguments.collect() });
            }
            // It has sent the request, and is about to sleep until the reply. This thread may have taken its processor.
            if !has_yielded {
                has_yielded = true;
                std::thread::yield_now();
            } else if start.elapsed() < timeout {
                std::thread::sleep(Duration::from_micros(200));
            } else {
                return None;
            }
        }
    }
}
