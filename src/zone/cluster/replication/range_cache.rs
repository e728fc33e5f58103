//! [`RangeCache`]: prefetched ranges of other members' blobs that are shorter than a chunk.
//!
//! The files of an old tree and the extents of an overwritten file lie among unrelated data. Whole chunks would multiply
//! the traffic, and evict each other before they are used again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use nexus_kernel::BlobId;
use nexus_kernel::model::BlobLocator;
use nexus_kernel::util::verified_read::indexes;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::transfer_window::TransferWindow;
use crate::cluster::rpc::Padded;

/// The capacity. The oldest range is evicted first, unless it is still in flight.
const MAX_BYTES: u64 = 16 << 20;
const MAX_RANGES: usize = 4096;
/// The most requests in flight: half of the streams that a member accepts on one connection.
const MAX_REQUESTS: u64 = 64;

/// A cached or in-flight reply.
pub(super) type Fetched = Shared<BoxFuture<'static, Option<Arc<Padded>>>>;

pub(super) struct RangeCache {
    entries: Mutex<Entries>,
    link: Arc<Link>,
}

/// Limits the requests in flight.
struct Link {
    /// A request takes one permit, or as many as its share of the window.
    permits: Semaphore,
    window: Arc<TransferWindow>,
    in_flight_bytes: AtomicU64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    blob: BlobId,
    start: u64,
    end: u64,
}

#[derive(Default)]
struct Entries {
    replies: BTreeMap<Key, Fetched>,
    /// Oldest first. An invalidated range stays here until its turn comes.
    order: VecDeque<Key>,
    /// The total length of the ranges in `order`.
    bytes: u64,
}

impl Entries {
    /// Returns the entries that overlap a range, from the last to the first.
    fn overlapping(&self, blob: BlobId, range: Range<u64>) -> impl Iterator<Item = (&Key, &Fetched)> {
        let at = |start| Key { blob, start, end: 0 };
        let near = self.replies.range(at(range.start.saturating_sub(BlobLocator::CHUNK))..at(range.end));
        near.rev().filter(move |(key, _)| key.end > range.start)
    }

    /// Evicts entries until one of `len` bytes fits. Returns `false` if that is not possible now.
    fn make_room(&mut self, len: u64) -> bool {
        while self.bytes + len > MAX_BYTES || self.order.len() >= MAX_RANGES {
            let Some(oldest) = self.order.front().copied() else { return false };
            if self.replies.get(&oldest).is_some_and(|reply| reply.clone().now_or_never().is_none()) {
                return false;
            }
            self.order.pop_front();
            self.replies.remove(&oldest);
            self.bytes -= oldest.end - oldest.start;
        }
        true
    }
}

impl Link {
    async fn run(self: Arc<Self>, len: u64, fetch: BoxFuture<'static, Option<Padded>>) -> Option<Arc<Padded>> {
        let share = (len * MAX_REQUESTS).div_ceil(self.window.get()).min(MAX_REQUESTS);
        let _permits = self.permits.acquire_many(share as u32).await.ok()?;
        let in_flight_bytes = self.in_flight_bytes.fetch_add(len, Ordering::Relaxed) + len;
        let began = Instant::now();
        let reply = fetch.await;
        self.in_flight_bytes.fetch_sub(len, Ordering::Relaxed);
        if reply.is_some() {
            self.window.record(in_flight_bytes, began.elapsed());
        }
        reply.map(Arc::new)
    }
}

impl RangeCache {
    pub(super) fn new(window: Arc<TransferWindow>) -> RangeCache {
        let link = Link { permits: Semaphore::new(MAX_REQUESTS as usize), window, in_flight_bytes: AtomicU64::new(0) };
        RangeCache { entries: Mutex::default(), link: Arc::new(link) }
    }

    /// Runs `fetch`, which returns a range of at most a chunk, in the background. Returns `false` under backpressure.
    pub(super) fn start(
        &self,
        runtime: &Handle,
        blob: BlobId,
        range: Range<u64>,
        fetch: BoxFuture<'static, Option<Padded>>,
    ) -> bool {
        let len = range.end - range.start;
        let mut entries = self.entries.lock();
        if !entries.make_room(len) {
            return false;
        }
        let task = runtime.spawn(self.link.clone().run(len, fetch));
        let key = Key { blob, start: range.start, end: range.end };
        entries.replies.insert(key, task.map(|done| done.ok().flatten()).boxed().shared());
        entries.order.push_back(key);
        entries.bytes += len;
        true
    }

    /// Returns the entry that covers a range, unless its fetch is known to have failed.
    fn find(&self, blob: BlobId, range: &Range<u64>) -> Option<(Key, Fetched)> {
        let entries = self.entries.lock();
        for (key, reply) in entries.overlapping(blob, range.clone()) {
            if key.start <= range.start && range.end <= key.end && !matches!(reply.peek(), Some(None)) {
                return Some((*key, reply.clone()));
            }
        }
        None
    }

    /// Whether a range is cached or in flight.
    pub(super) fn has(&self, blob: BlobId, range: &Range<u64>) -> bool {
        self.find(blob, range).is_some()
    }

    /// Waits for a range, if it is cached or in flight.
    pub(super) async fn read(&self, blob: BlobId, range: &Range<u64>) -> Option<Bytes> {
        let (key, reply) = self.find(blob, range)?;
        let reply = reply.await?;
        (reply.gaps.overlap(range.clone()) == 0).then(|| reply.bytes.slice(indexes(range, key.start)))
    }

    /// Invalidates the entries that overlap a range. They may have bridged it before it was written.
    pub(super) fn forget(&self, blob: BlobId, range: Range<u64>) {
        let mut entries = self.entries.lock();
        let stale: Vec<Key> = entries.overlapping(blob, range).map(|(key, _)| *key).collect();
        for key in stale {
            entries.replies.remove(&key);
        }
    }

    pub(super) fn clear(&self) {
        self.entries.lock().replies.clear();
    }
}
