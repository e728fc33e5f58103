//! [`Preloader`]: fetches many small backups at once, since one at a time each takes three round trips.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use nexus_kernel::{BlobId, ObjectStore, Result, block_on};
use parking_lot::Mutex;

/// How much of each object is fetched. Most incremental backups are much smaller.
pub(super) const START_BYTES: u64 = 128 << 10;
/// The number of objects that are fetched together.
const WINDOW_OBJECTS: usize = 128;
/// Beyond this, earlier windows are dropped.
const MAX_BYTES: usize = 16 << 20;
const MAX_THREADS: usize = 64;

/// The length and the first bytes of an object.
#[derive(Clone)]
pub(crate) struct ObjectStart {
    pub len: u64,
    pub bytes: Bytes,
}

/// The objects that are about to be read, forwards or backwards.
pub(crate) struct Preloader {
    /// In ascending order.
    numbers: Vec<u64>,
    /// `None` if fetching has failed, which the read itself will report.
    fetched: Mutex<BTreeMap<u64, Option<ObjectStart>>>,
}

impl Preloader {
    pub(crate) fn new(numbers: Vec<u64>) -> Preloader {
        Preloader { numbers, fetched: Mutex::default() }
    }

    /// Returns the start of an object, after fetching it with its neighbours.
    pub(super) fn get(&self, store: &dyn ObjectStore, number: u64) -> Option<ObjectStart> {
        let mut fetched = self.fetched.lock();
        if !fetched.contains_key(&number) {
            let window = self.numbers.rchunks(WINDOW_OBJECTS).find(|window| window.binary_search(&number).is_ok())?;
            if fetched.values().flatten().map(|start| start.bytes.len()).sum::<usize>() > MAX_BYTES {
                fetched.clear();
            }
            let starts = in_parallel(window, |number| fetch_start(store, BlobId(*number)).ok());
            fetched.extend(window.iter().copied().zip(starts));
        }
        fetched.get(&number)?.clone()
    }
}

fn fetch_start(store: &dyn ObjectStore, id: BlobId) -> Result<ObjectStart> {
    let len = block_on(store.head(id))?.len;
    Ok(ObjectStart { len, bytes: block_on(store.get(id, 0..len.min(START_BYTES)))? })
}

/// Calls `request` for many items at once. Returns the results in the order of the items.
pub(crate) fn in_parallel<I: Sync, T: Send>(items: &[I], request: impl Fn(&I) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(BTreeMap::new());
    let work = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else { return };
            let result = request(item);
            results.lock().insert(index, result);
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..items.len().min(MAX_THREADS) {
            // With fewer threads it only takes longer.
            let _ = std::thread::Builder::new().name("nexus-backup".to_owned()).spawn_scoped(scope, work);
        }
        work();
    });
    results.into_inner().into_values().collect()
}
