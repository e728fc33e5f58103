//! [`BoundedStore`]: limits how long the cache store can delay a decision.
//!
//! A driver's timeout applies to each read, so a server that sends its reply slowly could hold a caller for ever, and with
//! it the invalidations that follow a revocation. Each call therefore runs on a thread that the caller can abandon.

use std::fmt::Display;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use nexus_kernel::ports::cache_store::CacheStore;
use parking_lot::Mutex;

const TIMEOUT: Duration = Duration::from_millis(100);
/// How long the cache is bypassed after a failure.
const BACKOFF: Duration = Duration::from_secs(3);
/// Further calls bypass the cache. It is below the size of the driver's pool, which notifications need too.
const MAX_IN_FLIGHT: usize = 6;
/// A failure is logged only if there was none for this long.
const QUIET_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct BoundedStore {
    store: Arc<dyn CacheStore>,
    /// Each call in flight holds a clone.
    in_flight: Arc<()>,
    failed_at: Mutex<Option<Instant>>,
}

impl BoundedStore {
    pub(super) fn new(store: Arc<dyn CacheStore>) -> BoundedStore {
        BoundedStore { store, in_flight: Arc::default(), failed_at: Mutex::default() }
    }

    pub(super) fn is_backing_off(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < BACKOFF)
    }

    pub(super) fn back_off(&self, why: &dyn Display) {
        let previous = self.failed_at.lock().replace(Instant::now());
        if previous.is_none_or(|at| at.elapsed() >= QUIET_INTERVAL) {
            tracing::warn!("bypassing the shared cache of rights and logins: {why}");
        }
    }

    /// Returns `None` if the call fails or is late.
    pub(super) fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn CacheStore) -> nexus_kernel::Result<T> + Send + 'static,
    ) -> Option<T> {
        let permit = self.in_flight.clone();
        if Arc::strong_count(&permit) - 1 > MAX_IN_FLIGHT {
            return None;
        }
        let store = self.store.clone();
        let (sender, receiver) = mpsc::sync_channel(1);
        let spawned = std::thread::Builder::new().name("shared-cache".into()).spawn(move || {
            let result = call(&*store);
            drop(permit);
            let _ = sender.send(result);
        });
        if let Err(error) = spawned {
            self.back_off(&error);
            return None;
        }
        match receiver.recv_timeout(TIMEOUT) {
            Ok(Ok(value)) => return Some(value),
            Ok(Err(error)) => self.back_off(&error),
            Err(_) => self.back_off(&format!("the cache store did not respond within {} ms", TIMEOUT.as_millis())),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use nexus_kernel::ports::cache_store::NullCacheStore;

    use super::*;

    #[test]
    fn calls_that_never_return_hold_no_caller_and_few_threads() {
        let store = BoundedStore::new(Arc::new(NullCacheStore));
        let gate = Arc::new(Mutex::new(0));
        let _closed = gate.lock();
        for _ in 0..2 * MAX_IN_FLIGHT {
            let gate = gate.clone();
            assert_eq!(store.call(move |_| Ok(*gate.lock())), None);
        }
        assert_eq!(Arc::strong_count(&gate) - 1, MAX_IN_FLIGHT);
    }
}
