//! [`DeadReplicas`]: garbage on this disk that the zones free, and not the content store's collector.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long dead replicas may take to be freed. A zone first gives commands in flight some seconds to commit.
pub(super) const FREE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long writes are tried again after the last one has gone, which may have been just after they failed.
const RETRY_TIME: Duration = Duration::from_millis(250);

/// Watches the dead bytes in this node's copies of other members' content.
#[derive(Default)]
pub(crate) struct DeadReplicas {
    count: Mutex<Option<Box<dyn Fn() -> u64 + Send + Sync>>>,
    seen: Mutex<Option<Seen>>,
}

/// The last count, and since when it has been the same.
struct Seen {
    bytes: u64,
    since: Instant,
}

impl DeadReplicas {
    pub(crate) fn set_counter(&self, count: Box<dyn Fn() -> u64 + Send + Sync>) {
        *self.count.lock() = Some(count);
    }

    /// Whether there are some that may be about to go. Those that stay, as they do without a quorum, stop counting.
    pub(super) fn are_being_freed(&self) -> bool {
        let Some(bytes) = self.count.lock().as_ref().map(|count| count()) else { return false };
        let mut seen = self.seen.lock();
        seen.take_if(|seen| seen.bytes != bytes);
        let since = seen.get_or_insert(Seen { bytes, since: Instant::now() }).since;
        since.elapsed() < if bytes > 0 { FREE_TIMEOUT } else { RETRY_TIME }
    }
}
