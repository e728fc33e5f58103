//! Whether it is durable which segments there are.

use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::Result;
use parking_lot::Mutex;

/// Counts what becomes of the names of segments. Who makes one never waits for a sync.
#[derive(Default)]
pub struct Names {
    /// Segments that were made or have left for good.
    changes: AtomicU64,
    /// How many of these are durable; `None` before the first sync. Held during a sync, and while one leaves for good.
    durable: Mutex<Option<u64>>,
}

impl Names {
    /// A segment was made.
    pub fn changed(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    /// Does what changes a name that others take to be durable from then on, or to be by the next sync.
    pub fn change<T>(&self, change: impl FnOnce() -> T) -> T {
        let _alone = self.durable.lock();
        let done = change();
        self.changed();
        done
    }

    /// Makes all changes from before the call durable by `sync`, unless they are.
    pub fn sync(&self, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut durable = self.durable.lock();
        // Counted before the sync begins, which may or may not have what comes later.
        let now = self.changes.load(Ordering::SeqCst);
        if *durable != Some(now) {
            sync()?;
            *durable = Some(now);
        }
        Ok(())
    }

    /// Whether all is durable, and nobody is at it.
    pub fn are_durable(&self) -> bool {
        self.durable.try_lock().is_some_and(|durable| *durable == Some(self.changes.load(Ordering::SeqCst)))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use nexus_kernel::Error;

    use super::*;

    #[test]
    fn what_is_made_during_a_sync_needs_another_one() {
        let (names, syncs) = (Names::default(), Cell::new(0));
        let sync = || {
            names.sync(|| {
                syncs.set(syncs.get() + 1);
                Ok(())
            })
        };
        assert!(!names.are_durable(), "nothing is known of what an earlier run left");
        sync().unwrap();
        sync().unwrap();
        assert!(syncs.get() == 1 && names.are_durable());
        names.changed();
        assert!(!names.are_durable());
        let made_meanwhile = || {
            names.changed();
            Ok(())
        };
        names.sync(made_meanwhile).unwrap();
        assert!(!names.are_durable(), "it may or may not have been there in time");
        sync().unwrap();
        assert!(syncs.get() == 2 && names.are_durable());
        names.change(|| assert!(!names.are_durable(), "it is being changed"));
        assert_eq!(names.sync(|| Err(Error::NoSpace)), Err(Error::NoSpace));
        assert!(!names.are_durable(), "the sync has failed");
    }
}
