//! [`WriteWatcher`]: learns which files this node writes, and when their last writable handle is released.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::RwLock;

use super::handles::OpenCounts;
use crate::ids::FileId;
use crate::model::Author;

/// A step in the writing of a file.
#[derive(Clone, Copy, Debug)]
pub enum WriteStep<'a> {
    /// A regular file was created. Its creator may not have opened it yet.
    Created(FileId),
    /// A file was written or truncated.
    Written(FileId),
    /// A rename or link has put a file of any kind at this name in this directory.
    Named(FileId, &'a [u8]),
    /// A file's last writable handle was released.
    Released(FileId),
}

/// Watches the changes of all mounts of a volume.
pub trait WriteWatcher: Send + Sync {
    /// Called after a step has succeeded and before its call returns. `author` is `None` for the volume's owner.
    fn observe(&self, step: WriteStep<'_>, author: Option<&Author>);
}

/// What the mounts of a volume share.
pub(super) struct WriteWatch {
    /// Counted without a watcher too, because one can arrive while files are open.
    pub writers: OpenCounts,
    /// Spares the writes of an unwatched volume the lock.
    is_watched: AtomicBool,
    watcher: RwLock<Option<Weak<dyn WriteWatcher>>>,
}

impl WriteWatch {
    pub(super) fn new() -> Arc<WriteWatch> {
        Arc::new(WriteWatch { writers: OpenCounts::new(), is_watched: false.into(), watcher: RwLock::default() })
    }

    pub(super) fn set(&self, watcher: Option<Weak<dyn WriteWatcher>>) {
        let mut current = self.watcher.write();
        self.is_watched.store(watcher.is_some(), Ordering::Release);
        *current = watcher;
    }

    pub(super) fn watcher(&self) -> Option<Arc<dyn WriteWatcher>> {
        self.is_watched.load(Ordering::Acquire).then(|| self.watcher.read().as_ref()?.upgrade()).flatten()
    }
}
