//! Tests of the cache over an in-memory store that counts requests and injects failures.

mod prefetch;
mod whole_blob;

use std::future::ready;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::block_on;
use nexus_kernel::conformance::object_store::{LocalFile, Memory, run};
use nexus_kernel::ports::object_store::{BlobInfo, BlobSource, BoxFuture, Listed};
use nexus_kernel::util::stream_detector::MAX_REQUEST_FRAMES;

use super::*;
use crate::object_store::MemoryStore;

#[derive(Default)]
struct Remote {
    memory: MemoryStore,
    gets: AtomicU64,
    got_bytes: AtomicU64,
    is_fine: bool,
    /// Whether results are page-aligned.
    is_aligned: bool,
    is_down: AtomicBool,
    /// Blocks prefetch requests.
    ahead_is_stuck: AtomicBool,
    stuck: AtomicU64,
}

impl Remote {
    fn answer<T: Send + 'static>(&self, answer: BoxFuture<'_, Result<T>>) -> BoxFuture<'_, Result<T>> {
        if self.is_down.load(Ordering::SeqCst) {
            return Box::pin(ready(Err(Error::Unavailable("away".into()))));
        }
        Box::pin(ready(block_on(answer)))
    }
}

impl ObjectStore for Remote {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        self.answer(self.memory.put(id, source))
    }
    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.gets.fetch_add(1, Ordering::SeqCst);
        self.got_bytes.fetch_add(range.end - range.start, Ordering::SeqCst);
        let is_ahead = std::thread::current().name().is_some_and(|name| name.starts_with("nexus-ahead"));
        if is_ahead && self.ahead_is_stuck.load(Ordering::SeqCst) {
            self.stuck.fetch_add(1, Ordering::SeqCst);
            while self.ahead_is_stuck.load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
        }
        let got = self.answer(self.memory.get(id, range));
        if !self.is_aligned {
            return got;
        }
        Box::pin(async move {
            let bytes = got.await?;
            let mut all: Vec<u8> = Vec::with_capacity(bytes.len() + writeback::ALIGN);
            all.resize(all.as_ptr().align_offset(writeback::ALIGN), 0);
            let skip = all.len();
            all.extend_from_slice(&bytes);
            Ok(Bytes::from(all).slice(skip..))
        })
    }
    fn block_size(&self) -> u64 {
        if self.is_fine { 4096 } else { FRAME }
    }
    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        self.answer(self.memory.head(id))
    }
    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        self.answer(self.memory.delete(id))
    }
    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        self.answer(self.memory.list(after, limit))
    }
}

const PLENTY: CacheLimits = CacheLimits { bytes: 1 << 30, keep_free: 0 };

fn bytes(len: u64, seed: u64) -> Vec<u8> {
    (0..len).map(|i| (i.wrapping_mul(seed | 1) >> 5) as u8).collect()
}

fn put(store: &dyn ObjectStore, id: u64, len: u64) -> Vec<u8> {
    let content = bytes(len, id);
    block_on(store.put(BlobId(id), &mut Memory::new(content.clone()))).unwrap();
    content
}

fn get(store: &dyn ObjectStore, id: u64, range: Range<u64>) -> Result<Bytes> {
    block_on(store.get(BlobId(id), range))
}

/// Waits until no fetch or writeback is pending.
fn settle(store: &CachedStore) {
    while !store.0.state.lock().is_settled() {
        std::thread::yield_now();
    }
}

#[test]
fn conforms() {
    let dir = tempfile::tempdir().unwrap();
    let store = CachedStore::open(Arc::new(MemoryStore::new()), &dir.path().join("cache"), PLENTY).unwrap();
    run(&store, dir.path());
}

#[test]
fn cached_data_is_readable_during_an_outage_and_after_a_restart() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let content = put(&*remote, 7, 10 * FRAME + 100);
    let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    for range in [3 * FRAME..4 * FRAME, 10 * FRAME..10 * FRAME + 100] {
        assert_eq!(get(&store, 7, range.clone()).unwrap(), content[range.start as usize..range.end as usize]);
    }
    remote.is_down.store(true, Ordering::SeqCst);
    assert_eq!(get(&store, 7, 3 * FRAME + 5..3 * FRAME + 9).unwrap(), content[(3 * FRAME + 5) as usize..][..4]);
    assert!(matches!(get(&store, 7, 0..10), Err(Error::Unavailable(_))));
    drop(store);
    let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    let end = 10 * FRAME;
    assert_eq!(get(&store, 7, end..end + 100).unwrap(), content[end as usize..]);
    assert!(matches!(get(&store, 7, 5 * FRAME..5 * FRAME + 1), Err(Error::Unavailable(_))));
    remote.is_down.store(false, Ordering::SeqCst);
    assert_eq!(get(&store, 7, 0..end).unwrap(), content[..end as usize]);
}

#[test]
fn an_empty_cache_file_left_by_a_crash_is_ignored() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let content = put(&*remote, 7, FRAME + 100);
    File::create(dir.path().join(format!("{:016x}", 7))).unwrap();
    let store = CachedStore::open(remote, dir.path(), PLENTY).unwrap();
    assert_eq!(get(&store, 7, 0..FRAME + 100).unwrap(), content);
}

#[test]
fn a_cache_file_that_a_power_loss_has_cut_off_is_replaced() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let content = put(&*remote, 7, 3 * FRAME);
    std::fs::write(dir.path().join(format!("{:016x}", 7)), &content[..FRAME as usize]).unwrap();
    let store = CachedStore::open(remote, dir.path(), PLENTY).unwrap();
    store.prefetch(BlobId(7), 3 * FRAME, 0..FRAME);
    assert_eq!(get(&store, 7, 0..3 * FRAME).unwrap(), content);
}

#[test]
fn invalidated_data_is_fetched_again() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let content = put(&*remote, 7, 3 * FRAME);
    let store = CachedStore::open(remote, dir.path(), PLENTY).unwrap();
    assert_eq!(get(&store, 7, 0..3 * FRAME).unwrap(), content);
    settle(&store);
    let path = dir.path().join(format!("{:016x}", 7));
    OpenOptions::new().write(true).open(&path).unwrap().write_all_at(b"rubbish", FRAME + 3).unwrap();
    assert_ne!(get(&store, 7, 0..3 * FRAME).unwrap(), content);
    store.invalidate(BlobId(7), FRAME..2 * FRAME);
    assert_eq!(get(&store, 7, 0..3 * FRAME).unwrap(), content);
}

#[test]
fn the_cache_stays_within_its_limit_by_evicting_unused_blobs() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let limits = CacheLimits { bytes: 8 * FRAME, keep_free: 0 };
    let contents: Vec<_> = (1..=4).map(|id| put(&*remote, id, 3 * FRAME)).collect();
    let store = CachedStore::open(remote.clone(), dir.path(), limits).unwrap();
    for id in [1, 2, 1, 3, 1, 4] {
        assert_eq!(get(&store, id, 0..3 * FRAME).unwrap(), contents[id as usize - 1]);
        assert!(store.0.state.lock().bytes <= limits.bytes);
    }
    let before = remote.gets.load(Ordering::SeqCst);
    get(&store, 1, 0..FRAME).unwrap();
    assert_eq!(remote.gets.load(Ordering::SeqCst), before, "the most used blob is still cached");
    get(&store, 2, 0..FRAME).unwrap();
    assert_eq!(remote.gets.load(Ordering::SeqCst), before + 1);
    // A blob larger than the cache can still be read.
    let large = put(&*remote, 9, 20 * FRAME);
    assert_eq!(get(&store, 9, 0..20 * FRAME).unwrap(), large);
    let files: u64 = fs::read_dir(dir.path()).unwrap().count() as u64;
    assert!(files <= 3, "{files} files");
}

#[test]
fn shrinking_evicts_the_least_recently_used_blobs() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    (1..=3).for_each(|id| drop(put(&*remote, id, 2 * FRAME)));
    let store = CachedStore::open(remote, dir.path(), PLENTY).unwrap();
    for id in [1, 2, 3, 1] {
        get(&store, id, 0..2 * FRAME).unwrap();
    }
    settle(&store);
    assert_eq!(store.shrink(3 * FRAME), 4 * FRAME);
    assert_eq!([1, 2, 3].map(|id| store.cached(BlobId(id), 0..2 * FRAME)), [2 * FRAME, 0, 0]);
    assert_eq!((store.shrink(u64::MAX), store.shrink(1)), (2 * FRAME, 0));
}

#[test]
fn an_uploaded_file_moves_into_the_cache() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let store = CachedStore::open(remote.clone(), &dir.path().join("cache"), PLENTY).unwrap();
    let (path, content) = (dir.path().join("segment"), bytes(5 * FRAME, 3));
    fs::write(&path, &content).unwrap();
    block_on(store.put(BlobId(5), &mut LocalFile::new(&path))).unwrap();
    assert!(!path.exists());
    remote.is_down.store(true, Ordering::SeqCst);
    assert_eq!(get(&store, 5, 0..5 * FRAME).unwrap(), content);
    remote.is_down.store(false, Ordering::SeqCst);
    block_on(store.delete(BlobId(5))).unwrap();
    assert_eq!(get(&store, 5, 0..1), Err(Error::NotFound));
}

#[test]
fn reading_in_order_takes_few_requests_and_many_readers_share_them() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let total = 40_u64 << 20;
    let content = put(&*remote, 7, total);
    let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    // Rounds bound how far the readers drift apart and the disk falls behind, both of which cost requests.
    const ROUND_FRAMES: u64 = 16;
    for first in (0..total / FRAME).step_by(ROUND_FRAMES as usize) {
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for frame in first..first + ROUND_FRAMES {
                        let range = frame * FRAME..(frame + 1) * FRAME;
                        let got = get(&store, 7, range.clone()).unwrap();
                        assert_eq!(got, content[range.start as usize..range.end as usize]);
                    }
                });
            }
        });
        settle(&store);
    }
    let chunks = total / FRAME / MAX_REQUEST_FRAMES;
    let gets = remote.gets.load(Ordering::SeqCst);
    // Four readers at slightly different places look less sequential than one.
    assert!(gets <= 16 * chunks, "{gets} requests");
    let alone = Arc::new(Remote::default());
    put(&*alone, 7, total);
    let store = CachedStore::open(alone.clone(), &dir.path().join("alone"), PLENTY).unwrap();
    for at in (0..total).step_by(4096) {
        get(&store, 7, at / FRAME * FRAME..(at / FRAME + 1) * FRAME).unwrap();
        // Waiting keeps the request count independent of the machine's load.
        settle(&store);
    }
    let gets = alone.gets.load(Ordering::SeqCst);
    assert!(gets <= 40, "{gets} requests for {total} bytes in order");
}

/// A prefetch can evict data that is about to be read.
#[test]
fn data_evicted_by_a_prefetch_is_fetched_again() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let content = put(&*remote, 7, 256 * FRAME);
    let store = CachedStore::open(remote, dir.path(), PLENTY).unwrap();
    for frame in 0..200 {
        let range = frame * FRAME..(frame + 1) * FRAME;
        let bytes = Bytes::copy_from_slice(&content[range.start as usize..range.end as usize]);
        if frame > 0 {
            // The frame is only in memory, it has already been read, and memory is full.
            settle(&store);
            let mut state = store.0.state.lock();
            state.distrust(BlobId(7), &range);
            state.hold(BlobId(7), frame..frame + 1, bytes.clone(), FRAME);
            state.dirty.clear();
            state.memory = window::MIN_WINDOW_BYTES;
        }
        assert!(get(&store, 7, range).unwrap() == bytes, "frame {frame}");
        store.0.state.lock().memory = 0;
    }
}

#[test]
fn a_reader_does_not_wait_for_a_queued_prefetch() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let last = (PrefetchWindow::requests(0) + SPARE_FETCHERS) as u64 + 1;
    let contents: Vec<_> = (1..=last).map(|id| put(&*remote, id, 64 * FRAME)).collect();
    let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    remote.ahead_is_stuck.store(true, Ordering::SeqCst);
    for id in 1..last {
        get(&store, id, 0..FRAME).unwrap();
        get(&store, id, FRAME..2 * FRAME).unwrap();
        while remote.stuck.load(Ordering::SeqCst) < id {
            std::thread::yield_now();
        }
    }
    for frame in 0..64 {
        let range = frame * FRAME..(frame + 1) * FRAME;
        let got = get(&store, last, range.clone()).unwrap();
        assert_eq!(got, contents[last as usize - 1][range.start as usize..range.end as usize]);
    }
    remote.ahead_is_stuck.store(false, Ordering::SeqCst);
}

#[test]
fn a_fetch_that_finishes_after_eviction_is_discarded() {
    let remote = Arc::new(Remote::default());
    let dir = tempfile::tempdir().unwrap();
    let cache = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    let (id, content) = (BlobId::new(1, 1), bytes(10 * FRAME, 3));
    block_on(remote.put(id, &mut Memory::new(content.clone()))).unwrap();
    block_on(cache.get(id, 0..10)).unwrap();
    let generation = cache.0.state.lock().blobs[&id].generation;
    cache.0.forget(id);
    block_on(cache.get(id, 0..10)).unwrap();
    let units = 7..8;
    let fetch = Fetch { id, generation, len: 10 * FRAME, units: &units, ahead: false, reserved: false, read: FRAME };
    cache.0.fetch(&fetch).unwrap();
    settle(&cache);
    assert_eq!((cache.cached(id, 0..10 * FRAME), cache.0.state.lock().memory), (FRAME, FRAME));
    let read = block_on(cache.get(id, 7 * FRAME..8 * FRAME)).unwrap();
    assert!(read == content[7 * FRAME as usize..8 * FRAME as usize]);
}

#[test]
fn with_small_blocks_an_isolated_read_fetches_only_its_pages() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote { is_fine: true, ..Remote::default() }));
    let content = put(&*remote, 7, 20 * FRAME + 100);
    let fetched = |store: &CachedStore, at: u64, len: u64| {
        let before = (remote.gets.load(Ordering::SeqCst), remote.got_bytes.load(Ordering::SeqCst));
        assert_eq!(get(store, 7, at..at + len).unwrap(), content[at as usize..(at + len) as usize]);
        (remote.gets.load(Ordering::SeqCst) - before.0, remote.got_bytes.load(Ordering::SeqCst) - before.1)
    };
    let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    assert_eq!(fetched(&store, 5 * FRAME + 4100, 10), (1, 4096));
    assert_eq!(fetched(&store, 5 * FRAME + 4096, 4096), (0, 0));
    assert_eq!(fetched(&store, 12 * FRAME + 4000, 200), (1, 8192));
    assert_eq!(store.cached(BlobId(7), 0..21 * FRAME), 3 * 4096);
    // The cached ranges survive a restart.
    drop(store);
    let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    assert_eq!(store.cached(BlobId(7), 0..21 * FRAME), 3 * 4096);
    assert_eq!(fetched(&store, 5 * FRAME + 4096, 4096), (0, 0));
    // A second read nearby fetches the whole frame, and so does a large read.
    assert_eq!(fetched(&store, 5 * FRAME + 50_000, 10), (1, FRAME));
    assert_eq!(fetched(&store, 5 * FRAME, FRAME), (0, 0));
    assert_eq!(fetched(&store, 8 * FRAME, FRAME), (1, FRAME));
    // The end of the blob, which is shorter than a page.
    assert_eq!(fetched(&store, 20 * FRAME + 10, 50), (1, 100));
    settle(&store);
    store.invalidate(BlobId(7), 5 * FRAME + 4096..5 * FRAME + 8192);
    assert_eq!(store.cached(BlobId(7), 5 * FRAME..6 * FRAME), FRAME - 4096);
    assert_eq!(fetched(&store, 5 * FRAME, FRAME).0, 1);
    assert_eq!(store.evict(BlobId(7)), 2 * FRAME + 2 * 4096 + 100);
}

#[test]
fn fetched_data_is_served_from_memory_until_it_is_on_disk() {
    for is_aligned in [false, true] {
        let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote { is_aligned, ..Remote::default() }));
        let content = put(&*remote, 7, 40 * FRAME + 5000);
        let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
        let same = |store: &CachedStore, range: Range<u64>| {
            let mut out = vec![1; (range.end - range.start) as usize];
            block_on(store.read(BlobId(7), range.start, &mut out)).unwrap();
            assert_eq!(out, content[range.start as usize..range.end as usize], "{range:?}");
        };
        for range in [2 * FRAME + 10..5 * FRAME, 4 * FRAME..9 * FRAME + 1, 39 * FRAME..40 * FRAME + 5000] {
            same(&store, range);
        }
        let path = dir.path().join(format!("{:016x}", 7));
        assert_eq!(fs::metadata(&path).unwrap().len(), content.len() as u64);
        // Pending chunks are written when the cache is dropped.
        drop(store);
        remote.is_down.store(true, Ordering::SeqCst);
        let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
        for range in [2 * FRAME..10 * FRAME, 39 * FRAME..40 * FRAME + 5000, 3 * FRAME + 1..3 * FRAME + 2] {
            same(&store, range);
        }
        assert_eq!(
            fs::read(&path).unwrap()[2 * FRAME as usize..10 * FRAME as usize],
            content[2 * FRAME as usize..10 * FRAME as usize]
        );
        assert_eq!(store.0.state.lock().memory, 0);
    }
}

#[test]
fn a_cache_of_many_blobs_has_few_files_open() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    let contents: Vec<_> = (1..=300).map(|id| put(&*remote, id, 1000)).collect();
    let store = CachedStore::open(remote.clone(), dir.path(), PLENTY).unwrap();
    let read_all = |store: &CachedStore| {
        for (id, content) in (1..).zip(&contents) {
            assert_eq!(get(store, id, 0..1000).unwrap(), *content);
            let open = store.0.state.lock().blobs.values().filter(|cached| cached.file.is_some()).count();
            assert!(open <= 64, "{open} files are open");
        }
    };
    read_all(&store);
    settle(&store);
    remote.is_down.store(true, Ordering::SeqCst);
    read_all(&store);
    drop(store);
    read_all(&CachedStore::open(remote, dir.path(), PLENTY).unwrap());
}

#[test]
fn unread_data_is_eventually_dropped_from_memory() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), Arc::new(Remote::default()));
    put(&*remote, 7, 64 * FRAME);
    let store = CachedStore::open(remote, dir.path(), PLENTY).unwrap();
    assert!(store.prefetch(BlobId(7), 64 * FRAME, 0..64 * FRAME));
    while store.0.state.lock().memory > 0 {
        std::thread::yield_now();
    }
    settle(&store);
    assert_eq!(store.cached(BlobId(7), 0..64 * FRAME), 64 * FRAME);
}
