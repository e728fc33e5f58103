//! [`DirSync`]: tracks whether the `segments/` directory needs an fsync.

use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::Result;
use parking_lot::Mutex;

/// Counts changes to the directory's entries. Creating a segment never waits for a sync.
#[derive(Default)]
pub(crate) struct DirSync {
    /// Segments created, or removed after an upload.
    changes: AtomicU64,
    /// How many of the changes are durable; `None` before the first sync. Locked during a sync and during
    /// [`DirSync::change`].
    durable: Mutex<Option<u64>>,
}

impl DirSync {
    /// Records that a segment was created.
    pub(super) fn changed(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    /// Runs `change` to a directory entry, excluding syncs, so that any sync that starts after the change is visible
    /// covers it.
    pub(super) fn change<T>(&self, change: impl FnOnce() -> T) -> T {
        let _guard = self.durable.lock();
        let done = change();
        self.changed();
        done
    }

    /// Makes all earlier changes durable, calling `sync` only if necessary.
    pub(super) fn sync(&self, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut durable = self.durable.lock();
        // Read the count before the sync, which may or may not cover later changes.
        let now = self.changes.load(Ordering::SeqCst);
        if *durable != Some(now) {
            sync()?;
            *durable = Some(now);
        }
        Ok(())
    }

    /// Whether all changes are durable and no sync or change is in progress.
    pub(super) fn is_durable(&self) -> bool {
        self.durable.try_lock().is_some_and(|durable| *durable == Some(self.changes.load(Ordering::SeqCst)))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use nexus_kernel::Error;

    use super::*;

    #[test]
    fn a_segment_created_during_a_sync_needs_another_sync() {
        let (names, syncs) = (DirSync::default(), Cell::new(0));
        let sync = || {
            names.sync(|| {
                syncs.set(syncs.get() + 1);
                Ok(())
            })
        };
        assert!(!names.is_durable(), "entries from a previous process may not be durable");
        sync().unwrap();
        sync().unwrap();
        assert!(syncs.get() == 1 && names.is_durable());
        names.changed();
        assert!(!names.is_durable());
        let made_meanwhile = || {
            names.changed();
            Ok(())
        };
        names.sync(made_meanwhile).unwrap();
        assert!(!names.is_durable(), "the sync may have missed the change");
        sync().unwrap();
        assert!(syncs.get() == 2 && names.is_durable());
        names.change(|| assert!(!names.is_durable(), "it is being changed"));
        assert_eq!(names.sync(|| Err(Error::NoSpace)), Err(Error::NoSpace));
        assert!(!names.is_durable(), "the sync has failed");
    }
}
