//! [`KeyLocks`]: first-come, first-served locks on keys and everything below them.
//!
//! Changes to overlapping keys run in arrival order, so an upload never brings back an old name or older content. All
//! others run concurrently.

use std::collections::BTreeMap;
use std::time::Duration;

use nexus_kernel::util::interrupt::is_cancelled;
use nexus_kernel::{Error, Result};
use parking_lot::{Condvar, Mutex};

use crate::inodes::is_within;

/// How often a waiter checks whether its request was cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The purpose of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// Uploading or creating an object.
    Store,
    /// Deleting an object.
    Delete,
    /// Renaming keys.
    Rename,
}

type Queue = BTreeMap<u64, (Purpose, Vec<String>)>;

/// The holders and waiters, in arrival order.
#[derive(Default)]
pub(crate) struct KeyLocks {
    queue: Mutex<Queue>,
    released: Condvar,
}

/// A place in the queue. Dropping it releases the lock.
pub(crate) struct KeyGuard<'a>(&'a KeyLocks, u64);

impl KeyLocks {
    /// Locks the keys that `keys` returns. Starts again if a rename has changed them during the wait.
    pub(crate) fn lock<const N: usize>(
        &self,
        work: Purpose,
        keys: impl Fn() -> Result<[String; N]>,
    ) -> Result<(KeyGuard<'_>, [String; N])> {
        loop {
            let wanted = keys()?;
            let mut queue = self.queue.lock();
            let guard = KeyGuard(self, queue.last_key_value().map_or(0, |(last, _)| last + 1));
            queue.insert(guard.1, (work, wanted.to_vec()));
            drop(queue);
            let overlaps = |other: &String| wanted.iter().any(|key| is_within(key, other) || is_within(other, key));
            self.wait_while(|queue| queue.range(..guard.1).any(|(_, (_, keys))| keys.iter().any(overlaps)))?;
            if keys()? == wanted {
                return Ok((guard, wanted));
            }
        }
    }

    /// Waits while a key is being deleted or renamed. Returns whether it had to wait.
    pub(crate) fn wait_for_name(&self, key: &str) -> Result<bool> {
        let changes = |(work, keys): &(Purpose, Vec<String>)| {
            *work != Purpose::Store && keys.iter().any(|other| is_within(key, other))
        };
        self.wait_while(|queue| queue.values().any(changes))
    }

    /// Whether a deletion of `key` is queued.
    pub(crate) fn is_delete_queued(&self, key: &str) -> bool {
        self.queue.lock().values().any(|(work, keys)| *work == Purpose::Delete && *keys == [key])
    }

    fn wait_while(&self, is_blocked: impl Fn(&Queue) -> bool) -> Result<bool> {
        let (mut queue, mut waited) = (self.queue.lock(), false);
        while is_blocked(&queue) {
            if waited && is_cancelled() {
                return Err(Error::Interrupted);
            }
            self.released.wait_for(&mut queue, POLL_INTERVAL);
            waited = true;
        }
        Ok(waited)
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        self.0.queue.lock().remove(&self.1);
        self.0.released.notify_all();
    }
}
