//! [`TransferMemory`]: one memory limit for the uploads and prefetches of all stores in a process.
//!
//! Each store has a share, its [`StoreMemory`]. An upload waits for memory. A prefetch gets memory immediately or is
//! skipped.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// The limit for a store that does not share one.
pub(super) const TRANSFER_BYTES: u64 = 32 << 20;

/// A memory limit and its current use.
///
/// Each store can always run one upload, whatever the limit and the other stores' use, so uploads always make progress.
/// An upload that holds memory waits only for the network. With several stores, none may use more than half, so a hung
/// store does not starve the others. Uploads leave a quarter for prefetches, and prefetches leave half while uploads
/// are waiting.
#[derive(Debug)]
pub struct TransferMemory {
    limit: u64,
    ledger: Mutex<Ledger>,
}

/// One store's share of a [`TransferMemory`]. It may be dropped while it still holds memory.
#[derive(Debug)]
pub struct StoreMemory {
    all: Arc<TransferMemory>,
    store: u64,
}

/// Memory reserved for an upload, released on drop.
#[derive(Debug)]
pub(crate) struct PartMemory {
    memory: Arc<StoreMemory>,
    bytes: u64,
}

#[derive(Debug, Default)]
struct Ledger {
    total: Usage,
    stores: HashMap<u64, Usage>,
    next_store: u64,
    /// Waiting uploads in arrival order, each with its store and waker.
    waiting: BTreeMap<u64, (u64, Waker)>,
    next_ticket: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// Bytes reserved for uploads.
    up: u64,
    /// Bytes reserved for prefetches, whether queued, in flight or finished.
    ahead: u64,
}

/// A waiting upload's position in the queue.
struct Ticket<'a> {
    all: &'a TransferMemory,
    number: u64,
}

impl TransferMemory {
    /// Creates a limit of `limit` bytes.
    pub fn new(limit: u64) -> Arc<TransferMemory> {
        Arc::new(TransferMemory { limit, ledger: Mutex::default() })
    }

    /// Adds a store and returns its share.
    pub fn share(self: &Arc<Self>) -> Arc<StoreMemory> {
        let mut ledger = self.ledger.lock();
        let store = ledger.next_store;
        ledger.next_store += 1;
        ledger.stores.insert(store, Usage::default());
        Arc::new(StoreMemory { all: Arc::clone(self), store })
    }

    /// The bytes currently reserved.
    #[cfg(test)]
    pub(super) fn held(&self) -> u64 {
        self.ledger.lock().total.sum()
    }

    /// Applies a change and wakes the waiting uploads in arrival order.
    fn give(&self, change: impl FnOnce(&mut Ledger)) {
        let wakers: Vec<Waker> = {
            let mut ledger = self.ledger.lock();
            change(&mut ledger);
            ledger.waiting.values().map(|(_, waker)| waker.clone()).collect()
        };
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Usage {
    fn sum(self) -> u64 {
        self.up + self.ahead
    }
}

impl Ledger {
    fn of(&self, store: u64) -> Usage {
        self.stores.get(&store).copied().unwrap_or_default()
    }

    /// Whether a store can reserve `bytes` more within both the total and the per-store limit.
    fn fits(&self, store: u64, bytes: u64, limit: u64) -> bool {
        self.total.sum() + bytes <= limit && self.of(store).sum() + bytes <= self.most(limit)
    }

    fn most(&self, limit: u64) -> u64 {
        if self.stores.len() > 1 { limit / 2 } else { limit }
    }

    fn may_upload(&self, store: u64, bytes: u64, limit: u64) -> bool {
        let is_in_turn = self.of(store).up == 0;
        is_in_turn || self.fits(store, bytes, limit) && self.total.up + bytes <= limit - limit / 4
    }

    fn may_prefetch(&self, store: u64, bytes: u64, limit: u64) -> bool {
        let most = if self.waiting.is_empty() { limit } else { limit / 2 };
        self.fits(store, bytes, limit) && self.total.ahead + bytes <= most
    }

    fn change(&mut self, store: u64, change: impl Fn(&mut Usage)) {
        change(&mut self.total);
        // Memory may be released after its store was removed.
        if let Some(held) = self.stores.get_mut(&store) {
            change(held);
        }
    }
}

impl StoreMemory {
    /// The only share of a new limit of the default size.
    pub(super) fn alone() -> Arc<StoreMemory> {
        TransferMemory::new(TRANSFER_BYTES).share()
    }

    /// The most bytes that this store may reserve.
    pub(super) fn most(&self) -> u64 {
        self.all.ledger.lock().most(self.all.limit)
    }

    /// The bytes currently reserved by all stores together.
    #[cfg(test)]
    pub(super) fn held(&self) -> u64 {
        self.all.held()
    }

    /// Waits for memory for an upload. Each store's uploads are served in FIFO order.
    pub(super) async fn take_part(self: &Arc<Self>, bytes: u64) -> PartMemory {
        let mut ticket = None;
        poll_fn(|context| self.poll_part(bytes, &mut ticket, context)).await
    }

    fn poll_part<'a>(
        self: &'a Arc<Self>,
        bytes: u64,
        ticket: &mut Option<Ticket<'a>>,
        context: &Context<'_>,
    ) -> Poll<PartMemory> {
        let all = &*self.all;
        let mut ledger = all.ledger.lock();
        let number = ticket.as_ref().map_or(ledger.next_ticket, |ticket| ticket.number);
        let is_next = !ledger.waiting.range(..number).any(|(_, (store, _))| *store == self.store);
        if is_next && ledger.may_upload(self.store, bytes, all.limit) {
            ledger.change(self.store, |held| held.up += bytes);
            drop(ledger);
            // Wakes the next upload, which may fit too.
            drop(ticket.take());
            return Poll::Ready(PartMemory { memory: Arc::clone(self), bytes });
        }
        ledger.waiting.insert(number, (self.store, context.waker().clone()));
        if ticket.is_none() {
            ledger.next_ticket += 1;
            *ticket = Some(Ticket { all, number });
        }
        Poll::Pending
    }

    /// Reserves memory for a prefetch. Returns `false` if there is not enough.
    pub(super) fn take_ahead(&self, bytes: u64) -> bool {
        let mut ledger = self.all.ledger.lock();
        let fits = ledger.may_prefetch(self.store, bytes, self.all.limit);
        if fits {
            ledger.change(self.store, |held| held.ahead += bytes);
        }
        fits
    }

    /// Releases memory that [`StoreMemory::take_ahead`] reserved.
    pub(super) fn give_ahead(&self, bytes: u64) {
        self.all.give(|ledger| ledger.change(self.store, |held| held.ahead = held.ahead.saturating_sub(bytes)));
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.all.give(|ledger| _ = ledger.waiting.remove(&self.number));
    }
}

impl Drop for PartMemory {
    fn drop(&mut self) {
        let StoreMemory { all, store } = &*self.memory;
        all.give(|ledger| ledger.change(*store, |held| held.up = held.up.saturating_sub(self.bytes)));
    }
}

impl Drop for StoreMemory {
    fn drop(&mut self) {
        self.all.give(|ledger| _ = ledger.stores.remove(&self.store));
    }
}

#[cfg(all(test, feature = "cloud"))]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use futures_util::FutureExt;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn uploads_share_a_limit_and_one_can_always_run() {
        let memory = TransferMemory::new(32 * MIB).share();
        let take = |bytes| memory.take_part(bytes).now_or_never();
        let (one, two) = (take(8 * MIB).unwrap(), take(8 * MIB).unwrap());
        assert!(take(16 * MIB).is_none());
        let small = take(8 * MIB).unwrap();
        assert!(take(1).is_none(), "readers have a quarter");
        assert!(memory.take_ahead(8 * MIB) && !memory.take_ahead(1));
        assert_eq!(memory.held(), 32 * MIB);
        memory.give_ahead(8 * MIB);
        drop((one, two, small));
        // A single upload may exceed the limit.
        let large = take(64 * MIB).unwrap();
        assert!(take(1).is_none());
        drop(large);
        assert_eq!(memory.held(), 0);
        // Prefetches use all of the memory.
        assert!(memory.take_ahead(32 * MIB) && !memory.take_ahead(1));
        let part = take(8 * MIB).unwrap();
        assert!(take(8 * MIB).is_none());
        drop(part);
        memory.give_ahead(32 * MIB);
        assert_eq!(memory.held(), 0);
    }

    #[test]
    fn waiting_uploads_go_first_and_limit_prefetch() {
        let memory = TransferMemory::new(16 * MIB).share();
        assert!(memory.take_ahead(8 * MIB));
        let first = memory.take_part(8 * MIB).now_or_never().unwrap();
        let mut second = Box::pin(memory.take_part(4 * MIB));
        assert!(second.as_mut().now_or_never().is_none());
        memory.give_ahead(2 * MIB);
        assert!(memory.take_ahead(2 * MIB), "half of it");
        memory.give_ahead(2 * MIB);
        assert!(memory.take_part(1).now_or_never().is_none(), "an earlier upload is waiting");
        drop(first);
        assert!(!memory.take_ahead(4 * MIB), "an upload waits");
        let second = second.as_mut().now_or_never().unwrap();
        assert!(memory.take_ahead(4 * MIB), "nobody waits");
        drop(second);
        assert_eq!(memory.held(), 10 * MIB);
    }

    /// An upload that is cancelled while waiting does not block the queue.
    #[test]
    fn a_cancelled_upload_wakes_the_next() {
        struct Count(AtomicUsize);
        impl Wake for Count {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }
        }
        let memory = TransferMemory::new(16 * MIB).share();
        let _first = memory.take_part(4 * MIB).now_or_never().unwrap();
        let mut second = Box::pin(memory.take_part(16 * MIB));
        assert!(second.as_mut().now_or_never().is_none());
        let woken = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(woken.clone());
        let mut third = Box::pin(memory.take_part(4 * MIB));
        let mut poll = || third.as_mut().poll_unpin(&mut Context::from_waker(&waker));
        assert!(poll().is_pending() && woken.0.load(Ordering::Relaxed) == 0);
        drop(second);
        assert_eq!(woken.0.load(Ordering::Relaxed), 1);
        assert!(poll().is_ready());
        assert!(memory.all.ledger.lock().waiting.is_empty());
    }

    /// A hung store keeps its memory, while the others can still upload and prefetch.
    #[test]
    fn a_store_that_hangs_leaves_the_others_their_half() {
        let all = TransferMemory::new(32 * MIB);
        let (hung, other) = (all.share(), all.share());
        let _parts: Vec<_> = std::iter::from_fn(|| hung.take_part(8 * MIB).now_or_never()).collect();
        assert_eq!(all.held(), 16 * MIB);
        let mut waits = Box::pin(hung.take_part(8 * MIB));
        assert!(waits.as_mut().now_or_never().is_none() && !hung.take_ahead(1));
        assert!(other.take_ahead(8 * MIB));
        let up = other.take_part(8 * MIB).now_or_never().unwrap();
        assert!(!other.take_ahead(1) && other.take_part(1).now_or_never().is_none());
        drop(up);
        other.give_ahead(8 * MIB);
        // Even with the limit used up by others, a store can run one upload.
        let third = all.share();
        assert!(other.take_ahead(16 * MIB));
        drop(third.take_part(8 * MIB).now_or_never().unwrap());
        // Memory is released even after its store was dropped.
        let late = third.take_part(8 * MIB).now_or_never().unwrap();
        drop(third);
        drop(late);
        assert_eq!(all.held(), 32 * MIB);
    }

    #[test]
    fn many_uploads_all_end() {
        let all = TransferMemory::new(10 * MIB);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
        runtime.block_on(async {
            let mut tasks = tokio::task::JoinSet::new();
            let stores = [all.share(), all.share()];
            for number in 0..200u64 {
                let memory = stores[(number % 2) as usize].clone();
                tasks.spawn(async move {
                    let part = memory.take_part((1 + number % 8) * MIB).await;
                    // Each store exceeds the limit by at most one upload.
                    assert!(memory.held() <= 16 * MIB);
                    tokio::task::yield_now().await;
                    drop(part);
                });
            }
            while let Some(ended) = tasks.join_next().await {
                ended.unwrap();
            }
        });
        assert_eq!(all.held(), 0);
    }
}
