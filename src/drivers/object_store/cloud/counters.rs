//! Request counters and other state shared by the clients of one store.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::StoreStats;
use parking_lot::Mutex;

use super::adapter::Fencing;
use super::limits::Limiter;
use super::transport::Attempts;
use super::versioning::Versioning;

/// Shared by all clients of one store.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) puts: AtomicU64,
    pub(super) gets: AtomicU64,
    pub(super) heads: AtomicU64,
    pub(super) lists: AtomicU64,
    pub(super) deletes: AtomicU64,
    pub(super) failures: AtomicU64,
    pub(super) attempts: Arc<Attempts>,
    pub(super) bytes_up: AtomicU64,
    pub(super) bytes_down: AtomicU64,
    pub(super) is_taken_over: AtomicBool,
    /// Whether the latest upload was refused for lack of space.
    pub(super) is_full: AtomicBool,
    /// Set while the ballast's space is meant for a backup, which content must not take.
    pub(super) is_ballast_in_use: AtomicBool,
    /// The blobs whose latest read was refused because they are archived.
    pub(super) archived: Mutex<BTreeSet<BlobId>>,
    /// Set by the user, or else from the claim when that is read.
    pub(super) fencing: OnceLock<Fencing>,
    /// Why the latest deletion was refused, if it was.
    pub(super) refused_deletion: Mutex<Option<String>>,
    /// Set for the services whose replies show whether a bucket keeps versions.
    pub(super) versioning: OnceLock<Versioning>,
}

impl Counters {
    /// The current values, with the limiter's waiting statistics.
    pub(super) fn traffic(&self, limiter: Option<&Limiter>) -> StoreStats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (throttled, throttled_ms) = limiter.map_or((0, 0), Limiter::waited);
        StoreStats {
            puts: read(&self.puts),
            gets: read(&self.gets),
            heads: read(&self.heads),
            lists: read(&self.lists),
            deletes: read(&self.deletes),
            failures: read(&self.failures),
            failed_tries: read(&self.attempts.failed),
            throttled,
            throttled_ms,
            bytes_up: read(&self.bytes_up),
            bytes_down: read(&self.bytes_down),
            is_taken_over: self.is_taken_over.load(Ordering::Relaxed),
            ..StoreStats::default()
        }
    }
}
