//! Reaches the user's own files whatever their modes, as after `chmod -R 644`.
//!
//! The daemon has no privileges, but an owner may change a mode. So a mode that is in the way is widened for one call, and
//! then set back. A command's own calls never get this, only what reads or changes files on the user's behalf.

use std::cell::Cell;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::Mode;

use super::{Changing, Status};

thread_local! {
    static IS_ACTIVE: Cell<bool> = const { Cell::new(false) };
}

/// While it lives, modes do not keep this thread from the user's own files.
pub struct OwnerAccess {
    was_active: bool,
}

impl OwnerAccess {
    pub fn begin() -> OwnerAccess {
        OwnerAccess { was_active: IS_ACTIVE.replace(!rustix::process::geteuid().is_root()) }
    }

    pub(super) fn is_active() -> bool {
        IS_ACTIVE.get()
    }
}

impl Drop for OwnerAccess {
    fn drop(&mut self) {
        IS_ACTIVE.set(self.was_active);
    }
}

/// A file whose mode is set back when this is dropped.
pub(super) struct Widened {
    file: OwnedFd,
    mode: u32,
    _changing: Changing,
}

impl Widened {
    /// Gives the owner the permissions `needed`, if they lack any and [`OwnerAccess`] is active.
    pub(super) fn to(file: &OwnedFd, needed: u32) -> Option<Widened> {
        if !OwnerAccess::is_active() {
            return None;
        }
        let mode = Status::of(file).ok()?.inode.mode;
        if mode & needed == needed {
            return None;
        }
        let file = file.try_clone().ok()?;
        set_mode(&file, mode | needed).ok()?;
        Some(Widened { file, mode, _changing: Changing::begin() })
    }
}

impl Drop for Widened {
    fn drop(&mut self) {
        let _ = set_mode(&self.file, self.mode);
    }
}

/// Changes a mode through a descriptor that may have been opened with `O_PATH`, which fchmod(2) refuses.
pub(super) fn set_mode(file: &OwnedFd, mode: u32) -> rustix::io::Result<()> {
    rustix::fs::chmod(format!("/proc/self/fd/{}", file.as_raw_fd()), Mode::from_raw_mode(mode))
}
