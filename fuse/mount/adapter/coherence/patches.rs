//! Collects what a merge or restore changes, so that Linux's caches can be invalidated in batches afterwards.
//!
//! Such a *patch* is the only change that does not come through a mount, and a plain mount caches for an hour. So while
//! one is applied, no reply is cacheable, and neither is the reply to a request that began before it ended.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, ThreadId};

use nexus_kernel::FileId;
use nexus_kernel::vfs::Invalidation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Since;

/// The patches that are being applied below one mount.
#[derive(Default)]
pub(crate) struct Patches {
    /// What each has changed so far, by the thread that applies it.
    running: Mutex<HashMap<ThreadId, PatchChanges>>,
    /// The position at which the last one ended: 0 if there was none, and the maximum while one runs.
    ended: AtomicU64,
}

/// What a patch has changed.
#[derive(Default)]
pub(crate) struct PatchChanges {
    /// Each directory and name, with the file that it referred to before.
    pub(in crate::adapter) entries: Vec<(FileId, Box<[u8]>, Option<FileId>)>,
    /// Files whose content has changed.
    pub(in crate::adapter) contents: BTreeSet<FileId>,
    /// Files and directories whose attributes have changed.
    pub(in crate::adapter) attributes: BTreeSet<FileId>,
}

/// Something that Linux must drop, and that takes a lock there. See
/// [`BlockingInvalidator`](crate::adapter::BlockingInvalidator).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Outdated {
    /// A name in a directory, and whether to only expire it.
    Name(u64, Box<[u8]>, bool),
    /// A file's content, or a directory's listing.
    Pages(u64),
}

impl Patches {
    /// Starts collecting the changes that the calling thread reports.
    pub(crate) fn begin(&self) {
        let mut running = self.running.lock();
        running.insert(thread::current().id(), PatchChanges::default());
        self.ended.store(u64::MAX, Ordering::SeqCst);
    }

    /// Collects a change. Returns `false` if the calling thread is not applying a patch.
    pub(crate) fn record(&self, change: &Invalidation<'_>) -> bool {
        let mut running = self.running.lock();
        let Some(changes) = running.get_mut(&thread::current().id()) else { return false };
        match *change {
            Invalidation::Attributes(file) => changes.attributes.extend([file]),
            Invalidation::Content(file, _) => {
                changes.attributes.insert(file);
                changes.contents.insert(file);
            }
            Invalidation::Entry { dir, name, previous } => {
                changes.attributes.extend(previous.into_iter().chain([dir]));
                changes.entries.push((dir, name.into(), previous));
            }
        }
        true
    }

    /// Ends the calling thread's patch at the position that `next` returns, and returns its changes.
    pub(crate) fn end(&self, next: impl FnOnce() -> Since) -> PatchChanges {
        let mut running = self.running.lock();
        let changes = running.remove(&thread::current().id()).unwrap_or_default();
        if running.is_empty() {
            self.ended.store(next().0, Ordering::SeqCst);
        }
        changes
    }

    /// Whether a patch may have changed what was read after `since`.
    pub(crate) fn may_have_changed(&self, since: Option<Since>) -> bool {
        self.ended.load(Ordering::SeqCst) > since.map_or(0, |since| since.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_was_read_before_the_end_of_a_patch_is_current() {
        let patches = Patches::default();
        assert!(!patches.may_have_changed(Some(Since(0))));
        patches.begin();
        assert!(patches.may_have_changed(Some(Since(4))));
        thread::scope(|scope| {
            scope.spawn(|| {
                patches.begin();
                patches.end(|| Since(5));
            });
        });
        assert!(patches.may_have_changed(Some(Since(5))), "the first patch is still running");
        patches.end(|| Since(6));
        assert!(patches.may_have_changed(Some(Since(5))) && !patches.may_have_changed(Some(Since(6))));
    }

    #[test]
    fn changes_of_other_threads_are_not_collected() {
        let (patches, change) = (Patches::default(), Invalidation::Content(FileId(7), 0..1));
        patches.begin();
        assert!(!thread::scope(|scope| scope.spawn(|| patches.record(&change)).join().unwrap()));
        assert!(patches.record(&change));
        assert_eq!(patches.end(|| Since(1)).contents, [FileId(7)].into());
        assert!(!patches.record(&change));
    }
}
