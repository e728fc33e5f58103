//! Closes the directories of a volume on which something has yet to be mounted again after a crash.
//!
//! The outer mount has to be there first. A program that created a file in such a directory meanwhile would have it hidden
//! by the inner mount, or keep that from being made. So lookups in it fail as they did in the dead mount.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::FileId;
use nexus_server::mountinfo::mount_at;
use parking_lot::Mutex;

/// The closed directories, with their paths.
static CLOSED: Mutex<BTreeMap<FileId, PathBuf>> = Mutex::new(BTreeMap::new());
/// Whether there may be any. Nearly all lookups check only this.
static IS_ANY_CLOSED: AtomicBool = AtomicBool::new(false);
static IS_RECOVERING: AtomicBool = AtomicBool::new(false);

/// Keeps directories closed. After it is dropped, each stays so while something is mounted on it, because a program may
/// have entered it before.
pub(crate) struct ClosedDirs(());

impl ClosedDirs {
    pub(crate) fn new(dirs: BTreeMap<FileId, PathBuf>) -> ClosedDirs {
        IS_RECOVERING.store(true, Ordering::SeqCst);
        IS_ANY_CLOSED.store(!dirs.is_empty(), Ordering::SeqCst);
        *CLOSED.lock() = dirs;
        ClosedDirs(())
    }
}

impl Drop for ClosedDirs {
    fn drop(&mut self) {
        IS_RECOVERING.store(false, Ordering::SeqCst);
    }
}

/// Whether lookups in a directory must fail.
pub(crate) fn is_closed(dir: FileId) -> bool {
    if !IS_ANY_CLOSED.load(Ordering::Relaxed) {
        return false;
    }
    let mut closed = CLOSED.lock();
    let Some(path) = closed.get(&dir) else { return false };
    let is_closed = IS_RECOVERING.load(Ordering::SeqCst) || matches!(mount_at(path), Ok(Some(_)));
    if !is_closed {
        closed.remove(&dir);
    }
    is_closed
}
