//! Takes the locks of a volume's further mounts in its plain mount, where Linux sets them against that mount's own.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use nexus_kernel::FileId;
use nexus_kernel::model::{FileLock, LAST_BYTE, LockOwner};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::sched::CloneFlags;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags};

use super::{Request, Response, Target};
use crate::mounting::is_root;
use crate::mounting::table::mount_at;

/// One open file description for each owner that holds a lock on a file.
pub(super) struct MirroredLocks {
    target: Arc<Target>,
    files: HashMap<(FileId, LockOwner), OwnedFd>,
}

impl MirroredLocks {
    pub(super) fn new(target: Arc<Target>) -> MirroredLocks {
        MirroredLocks { target, files: HashMap::new() }
    }

    pub(super) fn execute(&mut self, request: &Request) -> Response {
        let result = match request {
            Request::TryLock { file, lock } => self.try_lock(*file, lock),
            Request::Unlock { file, range, is_last } => self.unlock(*file, range, *is_last),
            Request::TestLock { file, lock } => self.test(*file, lock),
            _ => Ok(Response::Done),
        };
        result.unwrap_or_else(|error| match Errno::from_io_error(&error) {
            Some(Errno::AGAIN) => Response::Conflict(None),
            _ => Response::Failed(error.to_string()),
        })
    }

    fn try_lock(&mut self, file: FileId, lock: &FileLock) -> io::Result<Response> {
        let take = |fd: &OwnedFd| -> io::Result<()> {
            match (lock.owner.flock, lock.exclusive) {
                (true, true) => rustix::fs::flock(fd, FlockOperation::NonBlockingLockExclusive)?,
                (true, false) => rustix::fs::flock(fd, FlockOperation::NonBlockingLockShared)?,
                (false, _) => drop(fcntl(fd, FcntlArg::F_OFD_SETLK(&ofd_lock(lock, kind(lock))))?),
            }
            Ok(())
        };
        match self.files.entry((file, lock.owner)) {
            Entry::Occupied(entry) => take(entry.get())?,
            Entry::Vacant(entry) => {
                // An exclusive fcntl(2) lock needs a writable descriptor, and a shared one may become exclusive.
                let writable = if lock.owner.flock { None } else { Some(open_writable(&self.target, file)) };
                let fd = match writable {
                    Some(result) if result.is_ok() || lock.exclusive => result?,
                    _ => open(&self.target, file, OFlags::RDONLY)?,
                };
                take(&fd)?;
                entry.insert(fd);
            }
        }
        Ok(Response::Done)
    }

    fn unlock(&mut self, file: FileId, range: &FileLock, is_last: bool) -> io::Result<Response> {
        if is_last {
            self.files.remove(&(file, range.owner));
        } else if let Some(fd) = self.files.get(&(file, range.owner)) {
            fcntl(fd, FcntlArg::F_OFD_SETLK(&ofd_lock(range, libc::F_UNLCK)))?;
        }
        Ok(Response::Done)
    }

    fn test(&self, file: FileId, lock: &FileLock) -> io::Result<Response> {
        // The owner's own description, if there is one, so that its own locks do not count.
        let fd = match self.files.get(&(file, lock.owner)) {
            Some(own) => own,
            None => &open(&self.target, file, OFlags::RDONLY)?,
        };
        let mut found = ofd_lock(lock, kind(lock));
        fcntl(fd, FcntlArg::F_OFD_GETLK(&mut found))?;
        if i32::from(found.l_type) == libc::F_UNLCK {
            return Ok(Response::Done);
        }
        let start = found.l_start as u64;
        let end = if found.l_len == 0 { LAST_BYTE } else { start + found.l_len as u64 - 1 };
        let (pid, exclusive) = (u32::try_from(found.l_pid).unwrap_or(0), i32::from(found.l_type) == libc::F_WRLCK);
        Ok(Response::Conflict(Some(FileLock { pid, exclusive, start, end, ..*lock })))
    }
}

fn kind(lock: &FileLock) -> i32 {
    if lock.exclusive { libc::F_WRLCK } else { libc::F_RDLCK }
}

fn ofd_lock(range: &FileLock, kind: i32) -> libc::flock {
    let len = if range.end >= LAST_BYTE { 0 } else { range.end - range.start + 1 };
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: range.start as libc::off_t,
        l_len: len as libc::off_t,
        l_pid: 0,
    }
}

/// Opens a file by its alias. This fails after a lazy unmount, when programs may still hold locks in the mount.
fn open(target: &Target, file: FileId, access: OFlags) -> io::Result<OwnedFd> {
    let path = target.path().join(format!("{}{file}", target.alias_prefix));
    Ok(rustix::fs::open(&path, access | OFlags::CLOEXEC | OFlags::NOFOLLOW, Mode::empty())?)
}

/// Opens a file for writing. If the mount is read-only, root does so through a writable copy of it in a private mount
/// namespace. The original keeps its own read-only flag, and the daemon refuses changes through either.
fn open_writable(target: &Target, file: FileId) -> io::Result<OwnedFd> {
    let through_copy = || {
        nix::sched::unshare(CloneFlags::CLONE_NEWNS)?;
        rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        let entry = mount_at(&target.path())?.filter(|entry| entry.device == target.device).ok_or(Errno::ROFS)?;
        rustix::mount::mount_remount(&entry.target, entry.flags() - MountFlags::RDONLY, "")?;
        open(target, file, OFlags::RDWR)
    };
    match open(target, file, OFlags::RDWR) {
        // The namespace belongs to the thread, and ends with it.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem && is_root() => {
            std::thread::scope(|scope| scope.spawn(through_copy).join().unwrap_or(Err(error)))
        }
        opened => opened,
    }
}
