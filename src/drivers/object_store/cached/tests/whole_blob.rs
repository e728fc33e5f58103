//! Tests of fetching whole blobs: when it happens, and what limits it.

use super::super::whole_blob::{AMPLIFICATION, MAX_BUDGET_BYTES, MISSES};
use super::*;

const PAGE: u64 = 4096;
const BLOB_BYTES: u64 = 2 << 20;
/// Pages that form no stream.
const SCATTERED: [u64; MISSES as usize] = [300, 40, 470, 150, 395];

struct Bench {
    remote: Arc<Remote>,
    store: CachedStore,
    content: Vec<u8>,
    dir: tempfile::TempDir,
}

impl Bench {
    /// A cache in front of `blobs` identical blobs, numbered from 1.
    fn new(blobs: u64, limits: CacheLimits) -> Bench {
        let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote { is_fine: true, ..Remote::default() }));
        let content = bytes(BLOB_BYTES, 77);
        for id in 1..=blobs {
            block_on(remote.put(BlobId(id), &mut Memory::new(content.clone()))).unwrap();
        }
        let store = CachedStore::open(remote.clone(), dir.path(), limits).unwrap();
        Bench { remote, store, content, dir }
    }

    fn read(&self, blob: u64, page: u64) {
        let got = get(&self.store, blob, page * PAGE..(page + 1) * PAGE).unwrap();
        assert!(got == self.content[(page * PAGE) as usize..][..PAGE as usize], "page {page} of blob {blob}");
        settle(&self.store);
    }

    fn read_scattered(&self, blob: u64) {
        SCATTERED.into_iter().for_each(|page| self.read(blob, page));
    }

    fn is_whole(&self, blob: u64) -> bool {
        self.store.cached(BlobId(blob), 0..BLOB_BYTES) == BLOB_BYTES
    }

    /// The requests and bytes so far.
    fn fetched(&self) -> (u64, u64) {
        (self.remote.gets.load(Ordering::SeqCst), self.remote.got_bytes.load(Ordering::SeqCst))
    }
}

#[test]
fn a_blob_is_fetched_whole_only_after_several_separate_misses() {
    let bench = Bench::new(1, PLENTY);
    for (count, page) in (1..).zip(&SCATTERED[1..]) {
        bench.read(1, *page);
        bench.read(1, *page);
        assert_eq!(bench.fetched(), (count, count * PAGE));
    }
    bench.read(1, SCATTERED[0]);
    assert!(bench.is_whole(1));
    assert_eq!(bench.store.0.state.lock().memory, 0);
    assert!(get(&bench.store, 1, 0..BLOB_BYTES).unwrap() == bench.content);
    assert_eq!(bench.fetched().0, u64::from(MISSES));
}

#[test]
fn consecutive_reads_count_as_one_place() {
    let bench = Bench::new(1, PLENTY);
    for page in &SCATTERED[1..] {
        bench.read(1, *page);
        bench.read(1, page + 1);
    }
    assert!(bench.fetched().1 < BLOB_BYTES / 4, "{:?}", bench.fetched());
}

#[test]
fn sparse_reads_of_many_blobs_are_amplified_within_the_budget() {
    let blobs = MAX_BUDGET_BYTES / BLOB_BYTES + 16;
    let bench = Bench::new(blobs, PLENTY);
    (1..=blobs).for_each(|blob| bench.read_scattered(blob));
    let read = blobs * u64::from(MISSES) * PAGE;
    assert!(bench.fetched().1 <= MAX_BUDGET_BYTES + (AMPLIFICATION + 1) * read, "{:?}", bench.fetched());
    assert!(bench.is_whole(1) && !bench.is_whole(blobs));
    // Reading what was fetched pays for more.
    get(&bench.store, 1, 0..BLOB_BYTES).unwrap();
    bench.read(blobs, 220);
    assert!(bench.is_whole(blobs));
}

#[test]
fn blobs_that_do_not_fit_into_the_cache_together_are_not_fetched_whole() {
    let short_of_disk = CacheLimits { keep_free: u64::MAX, ..PLENTY };
    for limits in [CacheLimits { bytes: 3 * BLOB_BYTES, ..PLENTY }, short_of_disk] {
        let bench = Bench::new(4, limits);
        for page in SCATTERED.into_iter().chain([220, 90]) {
            (1..=4).for_each(|blob| bench.read(blob, page));
        }
        assert_eq!(bench.fetched(), (4 * 7, 4 * 7 * PAGE), "{limits:?}");
    }
}

#[test]
fn a_full_cache_evicts_unused_blobs_for_whole_ones() {
    let limits = CacheLimits { bytes: 2 * BLOB_BYTES, ..PLENTY };
    let mut bench = Bench::new(4, limits);
    (1..=2).for_each(|blob| bench.read_scattered(blob));
    (0..300).for_each(|page| bench.read(2, page));
    bench.read_scattered(3);
    assert_eq!([1, 2, 3].map(|blob| bench.is_whole(blob)), [false, true, true]);
    // Blobs of an earlier run do not count as recently read.
    bench.store = CachedStore::open(bench.remote.clone(), bench.dir.path(), limits).unwrap();
    bench.read_scattered(4);
    assert!(bench.is_whole(4));
}

#[test]
fn a_failed_fetch_frees_its_memory_and_leaves_the_blob_readable() {
    let bench = Bench::new(1, PLENTY);
    SCATTERED[1..].iter().for_each(|page| bench.read(1, *page));
    bench.remote.is_down.store(true, Ordering::SeqCst);
    let at = SCATTERED[0] * PAGE;
    assert!(matches!(get(&bench.store, 1, at..at + PAGE), Err(Error::Unavailable(_))));
    settle(&bench.store);
    assert_eq!(bench.store.0.state.lock().memory, 0);
    bench.read(1, SCATTERED[1]);
    bench.remote.is_down.store(false, Ordering::SeqCst);
    assert!(get(&bench.store, 1, 0..BLOB_BYTES).unwrap() == bench.content);
}

#[test]
fn without_a_disk_cache_no_blob_is_fetched_whole() {
    let mut bench = Bench::new(1, PLENTY);
    bench.store = CachedStore::reading_ahead(bench.remote.clone(), StoreMemory::alone()).unwrap();
    bench.read_scattered(1);
    assert_eq!(bench.fetched(), (u64::from(MISSES), u64::from(MISSES) * PAGE));
}

#[test]
fn scattered_prefetches_count_as_misses() {
    let bench = Bench::new(1, PLENTY);
    for page in SCATTERED {
        assert!(bench.store.prefetch(BlobId(1), BLOB_BYTES, page * PAGE..(page + 1) * PAGE));
    }
    settle(&bench.store);
    assert!(bench.is_whole(1));
    assert_eq!(bench.fetched().0, u64::from(MISSES.div_ceil(2)));
}

#[test]
fn scattered_prefetches_for_a_small_cache_are_exact_and_in_flight_together() {
    const REQUESTS: u64 = 100;
    let bench = Bench::new(1, CacheLimits { bytes: 10 * PAGE, keep_free: 0 });
    bench.remote.ahead_is_stuck.store(true, Ordering::SeqCst);
    for page in (0..REQUESTS).map(|number| 4 * number) {
        assert!(bench.store.prefetch(BlobId(1), BLOB_BYTES, page * PAGE..(page + 1) * PAGE));
    }
    while bench.remote.stuck.load(Ordering::SeqCst) < 32 {
        std::thread::yield_now();
    }
    bench.remote.ahead_is_stuck.store(false, Ordering::SeqCst);
    settle(&bench.store);
    assert_eq!(bench.fetched(), (REQUESTS, REQUESTS * PAGE));
    assert_eq!(bench.store.0.state.lock().disk_bytes(), 10 * PAGE, "the rest waits in memory, and evicts nothing");
    assert_eq!(bench.store.shrink(u64::MAX), 10 * PAGE, "memory is no disk space");
}
