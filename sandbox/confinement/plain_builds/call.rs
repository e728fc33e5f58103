//! [`Call`]: a system call that the filter has stopped, with its arguments. Nothing that is read here is trusted.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use rustix::fs::{Mode, OFlags, RenameFlags};

use crate::restrict::seccomp::{NameCall, name_call};
use crate::sys;

pub(crate) struct Call {
    pub id: u64,
    pub thread: u32,
    pub change: Change,
}

pub(crate) enum Change {
    MakeDirectory { path: PathArgument, mode: Mode },
    RemoveDirectory { path: PathArgument },
    Rename { from: PathArgument, to: PathArgument, flags: RenameFlags },
}

pub(crate) struct PathArgument {
    /// The caller's descriptor at which a relative path starts, or `AT_FDCWD`.
    dir: i32,
    pub typed: PathBuf,
}

impl Call {
    /// Returns `None` if a path cannot be read, or does not end with a name.
    pub(super) fn decode(stopped: &libc::seccomp_notif) -> Option<Call> {
        let thread = stopped.pid;
        let path_at = |dir: u64, address: u64| {
            let text = sys::read_path(thread, address)?;
            // `Path` would drop a final dot, and `target/.` is not the name `target`.
            if text.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty())? == b"." {
                return None;
            }
            Some(PathArgument { dir: dir as i32, typed: OsString::from_vec(text).into() })
        };
        let path = |address: u64| path_at(libc::AT_FDCWD as u64, address);
        let mode = |bits: u64| Mode::from_bits_truncate(bits as u32);
        let [first, second, third, fourth, fifth, _] = stopped.data.args;
        let change = match name_call(stopped.data.arch, stopped.data.nr as u32)? {
            NameCall::Mkdir => Change::MakeDirectory { path: path(first)?, mode: mode(second) },
            NameCall::Mkdirat => Change::MakeDirectory { path: path_at(first, second)?, mode: mode(third) },
            NameCall::Rmdir => Change::RemoveDirectory { path: path(first)? },
            NameCall::Unlinkat => Change::RemoveDirectory { path: path_at(first, second)? },
            NameCall::Rename => Change::Rename { from: path(first)?, to: path(second)?, flags: RenameFlags::empty() },
            call @ (NameCall::Renameat | NameCall::Renameat2) => {
                let flags = if call == NameCall::Renameat2 { fifth as u32 } else { 0 };
                Change::Rename {
                    from: path_at(first, second)?,
                    to: path_at(third, fourth)?,
                    flags: RenameFlags::from_bits_retain(flags),
                }
            }
        };
        Some(Call { id: stopped.id, thread, change })
    }

    /// The path from the caller's root directory. It may lead through links.
    pub(super) fn absolute(&self, path: &PathArgument) -> Option<PathBuf> {
        if path.typed.is_absolute() {
            return Some(path.typed.components().collect());
        }
        let start = if path.dir == libc::AT_FDCWD { "cwd".to_owned() } else { format!("fd/{}", path.dir) };
        let start = std::fs::read_link(format!("/proc/{}/{start}", self.thread)).ok()?;
        Some(start.join(&path.typed).components().collect())
    }

    pub(super) fn root(&self) -> Option<OwnedFd> {
        rustix::fs::open(format!("/proc/{}/root", self.thread), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
    }

    pub(super) fn umask(&self) -> Option<Mode> {
        let status = std::fs::read(format!("/proc/{}/status", self.thread)).ok()?;
        let status = String::from_utf8_lossy(&status);
        let digits = status.lines().find_map(|line| line.strip_prefix("Umask:"))?;
        Some(Mode::from_bits_truncate(u32::from_str_radix(digits.trim(), 8).ok()?))
    }
}
