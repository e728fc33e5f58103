//! Tests of prefetching: the requests and bytes that each access pattern causes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::block_on;
use nexus_kernel::conformance::object_store::Memory;
use nexus_kernel::ports::object_store::{BlobInfo, BlobSource, BoxFuture, Listed};
use nexus_kernel::util::stream_detector::MAX_REQUEST_FRAMES;

use super::super::window::MIN_WINDOW_BYTES;
use super::super::*;
use crate::object_store::MemoryStore;

/// An in-memory store that counts requests and can block prefetches.
#[derive(Default)]
struct Counting {
    memory: MemoryStore,
    gets: AtomicU64,
    bytes: AtomicU64,
    /// Blocks prefetch requests.
    held: AtomicBool,
    holding: AtomicU64,
}

impl ObjectStore for Counting {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        self.memory.put(id, source)
    }
    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.gets.fetch_add(1, Ordering::SeqCst);
        self.bytes.fetch_add(range.end - range.start, Ordering::SeqCst);
        self.memory.get(id, range)
    }
    fn get_low_priority<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        if self.held.load(Ordering::SeqCst) {
            self.holding.fetch_add(1, Ordering::SeqCst);
            while self.held.load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
        }
        self.get(id, range)
    }
    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        self.memory.head(id)
    }
    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        self.memory.delete(id)
    }
    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        self.memory.list(after, limit)
    }
}

const PLENTY: CacheLimits = CacheLimits { bytes: 1 << 30, keep_free: 0 };
const TOTAL: u64 = 40 << 20;

struct Bench {
    remote: Arc<Counting>,
    store: CachedStore,
    content: Vec<u8>,
    _dir: tempfile::TempDir,
}

impl Bench {
    /// A cache in front of `blobs` identical blobs, numbered from 1.
    fn new(blobs: u64) -> Bench {
        let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Counting::default()));
        let content: Vec<u8> = (0..TOTAL).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 11) as u8).collect();
        for id in 1..=blobs {
            block_on(remote.put(BlobId(id), &mut Memory::new(content.clone()))).unwrap();
        }
        let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
        Bench { remote, store, content, _dir: dir }
    }

    fn read(&self, blob: u64, range: Range<u64>) {
        let got = block_on(self.store.get(BlobId(blob), range.clone())).unwrap();
        assert_eq!(got, self.content[range.start as usize..range.end as usize]);
    }

    /// Waits until no prefetch is in flight, and returns the requests and bytes so far.
    fn settled(&self) -> (u64, u64) {
        while !self.store.0.state.lock().is_settled() {
            std::thread::yield_now();
        }
        (self.remote.gets.load(Ordering::SeqCst), self.remote.bytes.load(Ordering::SeqCst))
    }
}

#[test]
fn forward_and_backward_scans_use_few_requests_and_fetch_nothing_twice() {
    for backward in [false, true] {
        let bench = Bench::new(1);
        for number in 0..TOTAL / 4096 {
            let at = if backward { TOTAL - (number + 1) * 4096 } else { number * 4096 };
            bench.read(1, at..at + 4096);
        }
        let (gets, bytes) = bench.settled();
        assert!(gets <= 32, "{gets} requests, backward: {backward}");
        assert_eq!(bytes, TOTAL, "backward: {backward}");
    }
}

#[test]
fn two_streams_in_one_blob_are_both_prefetched() {
    let bench = Bench::new(1);
    for at in (0..TOTAL / 2).step_by(4096) {
        bench.read(1, at..at + 4096);
        bench.read(1, TOTAL / 2 + at..TOTAL / 2 + at + 4096);
    }
    let (gets, bytes) = bench.settled();
    assert!(gets <= 56, "{gets} requests");
    // The first reader's window overlaps the second's range, which the disk may have been too slow to cache.
    assert!((TOTAL..TOTAL + (12 << 20)).contains(&bytes), "{bytes} bytes");
}

#[test]
fn strided_reads_do_not_fetch_the_gaps() {
    let bench = Bench::new(1);
    for at in (0..TOTAL).step_by(256 << 10) {
        bench.read(1, at..at + 4096);
    }
    let (gets, bytes) = bench.settled();
    assert_eq!((gets, bytes), (TOTAL / (256 << 10), TOTAL / 4));
}

#[test]
fn random_reads_fetch_only_their_frames() {
    let bench = Bench::new(1);
    let (mut random, mut requested) = (fastrand::Rng::with_seed(1), std::collections::HashSet::new());
    for _ in 0..300 {
        let at = random.u64(..TOTAL / 4096) * 4096;
        requested.insert(at / FRAME);
        bench.read(1, at..at + 4096);
    }
    let (gets, bytes) = bench.settled();
    assert_eq!((gets, bytes), (requested.len() as u64, requested.len() as u64 * FRAME));
}

#[test]
fn a_stream_keeps_its_window_in_the_next_blob() {
    let bench = Bench::new(2);
    for at in (0..TOTAL).step_by(1 << 20) {
        bench.read(1, at..at + (1 << 20));
    }
    let before = bench.settled().1;
    bench.read(2, 0..4096);
    let ahead = bench.settled().1 - before;
    assert!(ahead > 8 << 20, "{ahead} bytes ahead");
}

#[test]
fn cached_data_between_gaps_is_not_fetched_again() {
    let bench = Bench::new(1);
    bench.read(1, 4 * FRAME..12 * FRAME);
    bench.read(1, 2 * FRAME..16 * FRAME);
    assert_eq!(bench.settled(), (3, 14 * FRAME));
}

#[test]
fn readers_share_one_memory_limit() {
    let blobs = 6;
    let bench = Bench::new(blobs);
    bench.remote.held.store(true, Ordering::SeqCst);
    let most = |bench: &Bench| {
        let reserved = bench.store.0.state.lock().memory;
        assert!(reserved <= MIN_WINDOW_BYTES, "{reserved} bytes");
        reserved
    };
    // Each reader runs its own queued requests, so it is blocked only by those that the prefetch threads hold.
    std::thread::scope(|scope| {
        let streams: Vec<_> = (1..=blobs)
            .map(|blob| {
                let bench = &bench;
                scope.spawn(move || {
                    for at in (0..TOTAL / 2).step_by(FRAME as usize) {
                        bench.read(blob, at..at + FRAME);
                        most(bench);
                    }
                })
            })
            .collect();
        // A blocked reader requests nothing more, so there may be only one blocked request.
        let is_held = || bench.remote.holding.load(Ordering::SeqCst) > 0;
        while !is_held() && !streams.iter().all(|reader| reader.is_finished()) {
            std::thread::yield_now();
        }
        most(&bench);
        bench.remote.held.store(false, Ordering::SeqCst);
        streams.into_iter().for_each(|reader| reader.join().unwrap());
    });
    bench.settled();
    assert!(bench.store.0.state.lock().blobs.values().all(|cached| !cached.frames.is_busy()));
}

#[test]
fn a_prefetch_beyond_the_memory_limit_is_refused() {
    let mut state = State::new(FRAME, true, StoreMemory::alone());
    let chunks = MIN_WINDOW_BYTES / (MAX_REQUEST_FRAMES * FRAME);
    for number in 0..chunks {
        assert!(state.enqueue(BlobId(1), &(number * MAX_REQUEST_FRAMES..(number + 1) * MAX_REQUEST_FRAMES)));
    }
    assert!(!state.enqueue(BlobId(1), &(0..1)));
    state.release(&(0..MAX_REQUEST_FRAMES));
    assert!(state.enqueue(BlobId(1), &(0..1)));
}

/// When a file continues in other blobs, the caller prefetches them explicitly, up to the memory limit.
#[test]
fn explicit_prefetch_runs_up_to_the_memory_limit() {
    let bench = Bench::new(2);
    assert!(bench.store.prefetch(BlobId(1), TOTAL, 8 << 20..TOTAL - (16 << 20)));
    let (gets, bytes) = bench.settled();
    assert_eq!((gets, bytes), ((16 << 20) / (MAX_REQUEST_FRAMES * FRAME), 16 << 20));
    let is_cached = |range: Range<u64>| bench.store.cached(BlobId(1), range.clone()) == range.end - range.start;
    assert!(is_cached(8 << 20..24 << 20) && !is_cached(0..1 << 20));
    // None of that is fetched again, and data that was read and written to disk frees its memory.
    bench.read(1, 8 << 20..24 << 20);
    assert!(bench.store.prefetch(BlobId(1), TOTAL, 8 << 20..TOTAL));
    assert_eq!(bench.settled().1, 32 << 20);
    bench.remote.held.store(true, Ordering::SeqCst);
    assert!(!bench.store.prefetch(BlobId(2), TOTAL, 0..TOTAL), "exceeds the memory limit");
    assert!(bench.store.0.state.lock().memory <= MIN_WINDOW_BYTES);
    bench.remote.held.store(false, Ordering::SeqCst);
    bench.settled();
    bench.read(2, 0..TOTAL);
    bench.read(1, 0..TOTAL);
}

#[test]
fn a_deferred_prefetch_runs_once_memory_is_free() {
    let (bench, chunk) = (Bench::new(2), MAX_REQUEST_FRAMES * FRAME);
    bench.remote.held.store(true, Ordering::SeqCst);
    assert!(bench.store.prefetch(BlobId(1), TOTAL, 0..MIN_WINDOW_BYTES));
    let taken = [0, 1, 2].map(|n| bench.store.prefetch(BlobId(2), TOTAL, n * chunk..(n + 1) * chunk));
    assert_eq!((taken, bench.store.0.state.lock().memory), ([true, true, false], MIN_WINDOW_BYTES));
    bench.remote.held.store(false, Ordering::SeqCst);
    bench.read(1, 0..2 * chunk);
    bench.settled();
    assert_eq!(bench.store.cached(BlobId(2), 0..TOTAL), 2 * chunk);
}
