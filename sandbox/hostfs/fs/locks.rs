//! [`HostLocks`]: takes a run's locks on the host's files too, so that they exclude the owner's programs.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::Weak;

use nexus_kernel::model::{FileLock, LAST_BYTE, LockOwner};
use nexus_kernel::vfs::LockMirror;
use nexus_kernel::{Error, FileId, Result};
use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::Mutex;
use rustix::fs::FlockOperation;

use super::HostFs;
use crate::disk::OrError;

/// Each owner of locks on a file has a descriptor of its own, which holds them as open file description locks.
pub(crate) struct HostLocks {
    pub fs: Weak<HostFs>,
    pub holders: Mutex<HashMap<(FileId, LockOwner), File>>,
}

impl HostLocks {
    fn reopen(&self, file: FileId) -> Result<File> {
        let open = self.fs.upgrade().and_then(|fs| fs.any_open(file)).ok_or(Error::BadHandle)?;
        let path = format!("/proc/self/fd/{}", open.as_raw_fd());
        let with = |read, write| File::options().read(read).write(write).open(&path);
        with(true, true).or_else(|_| with(true, false)).or_else(|_| with(false, true)).or_error()
    }
}

fn range(lock: &FileLock, kind: i32) -> libc::flock {
    let len = if lock.end >= LAST_BYTE { 0 } else { lock.end - lock.start + 1 };
    libc::flock {
        l_type: kind as _,
        l_whence: libc::SEEK_SET as _,
        l_start: lock.start as _,
        l_len: len as _,
        l_pid: 0,
    }
}

fn kind(lock: &FileLock) -> i32 {
    if lock.exclusive { libc::F_WRLCK } else { libc::F_RDLCK }
}

fn control(file: &File, request: FcntlArg<'_>) -> Result<()> {
    fcntl(file, request).map(drop).map_err(std::io::Error::from).or_error()
}

impl LockMirror for HostLocks {
    fn try_lock(&self, file: FileId, lock: &FileLock) -> Result<()> {
        let mut holders = self.holders.lock();
        let held = holders.remove(&(file, lock.owner));
        let is_new = held.is_none();
        let holder = held.map_or_else(|| self.reopen(file), Ok)?;
        let taken = match (lock.owner.flock, lock.exclusive) {
            (true, true) => rustix::fs::flock(&holder, FlockOperation::NonBlockingLockExclusive).or_error(),
            (true, false) => rustix::fs::flock(&holder, FlockOperation::NonBlockingLockShared).or_error(),
            (false, _) => control(&holder, FcntlArg::F_OFD_SETLK(&range(lock, kind(lock)))),
        };
        if taken.is_ok() || !is_new {
            holders.insert((file, lock.owner), holder);
        }
        taken
    }

    fn unlock(&self, file: FileId, lock: &FileLock, is_last: bool) {
        let mut holders = self.holders.lock();
        if let Some(holder) = holders.get(&(file, lock.owner)) {
            // A child process that is being started may have a copy of the descriptor, so closing it is not enough.
            let _ = match lock.owner.flock {
                true => rustix::fs::flock(holder, FlockOperation::Unlock).or_error(),
                false => control(holder, FcntlArg::F_OFD_SETLK(&range(lock, libc::F_UNLCK))),
            };
        }
        if is_last {
            holders.remove(&(file, lock.owner));
        }
    }

    fn test(&self, file: FileId, lock: &FileLock) -> Result<Option<FileLock>> {
        let mut found = range(lock, kind(lock));
        match self.holders.lock().get(&(file, lock.owner)) {
            Some(holder) => control(holder, FcntlArg::F_OFD_GETLK(&mut found))?,
            None => control(&self.reopen(file)?, FcntlArg::F_OFD_GETLK(&mut found))?,
        }
        let start = found.l_start as u64;
        let end = if found.l_len == 0 { LAST_BYTE } else { start + found.l_len as u64 - 1 };
        let exclusive = i32::from(found.l_type) == libc::F_WRLCK;
        Ok((i32::from(found.l_type) != libc::F_UNLCK).then_some(FileLock { pid: 0, exclusive, start, end, ..*lock }))
    }
}
