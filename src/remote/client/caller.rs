//! What the client needs to know about the thread that makes a call.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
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
pub fn thread_of(ctx: &RequestContext) -> u64 {
    match ctx.pid {
        0 => BuildHasherDefault::<DefaultHasher>::default().hash_one(std::thread::current().id()),
        pid => pid.into(),
    }
}

/// Whether the caller is known to try again if a lookup is stale.
pub fn retries_lookups(ctx: &RequestContext) -> bool {
    if ctx.pid == 0 {
        return true;
    }
    let start = Instant::now();
    loop {
        match std::fs::read_to_string(format!("/proc/{}/syscall", ctx.pid)).unwrap_or_default().split(' ').next() {
            // It has sent the request, and is about to sleep until the reply.
            Some("running\n") if start.elapsed() < SLEEP_TIMEOUT => std::thread::sleep(Duration::from_micros(200)),
            call => return call.and_then(|call| call.parse().ok()).is_some_and(|call| RETRYING.contains(&call)),
        }
    }
}
