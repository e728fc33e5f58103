//! What the client needs to know about the thread that makes a call.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use libc::c_long;
use nexus_kernel::RequestContext;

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
    let call = || std::fs::read_to_string(format!("/proc/{}/syscall", ctx.pid)).ok()?.split(' ').next()?.parse().ok();
    ctx.pid == 0 || call().is_some_and(|call| RETRYING.contains(&call))
}
