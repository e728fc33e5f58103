//! [`Client`]: requests to a bucket, behind a circuit breaker, and readers of its objects.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_drivers::object_store::{Bucket, ObjectInfo, ObjectPrefetcher, ObjectReader, PAGE_KEYS, Page, Ranges};
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use crate::stat_cache::StatCache;

/// After a request has timed out, others fail fast for this long.
const FAIL_FAST_PERIOD: Duration = Duration::from_secs(1);

/// A bucket, with its circuit breaker and stat cache.
pub(crate) struct Client {
    /// The bucket.
    pub bucket: Bucket,
    /// When the last request timed out, if it did.
    pub failed: Mutex<Option<Instant>>,
    /// The results of recent listings.
    pub cache: Mutex<StatCache>,
}

/// Reads one version of an object.
pub(crate) struct VersionReader {
    state: Arc<ObjectVersion>,
    read: ObjectReader,
}

struct ObjectVersion {
    client: Arc<Client>,
    /// Changes when the object is renamed.
    key: Mutex<String>,
    etag: Option<String>,
}

impl Client {
    /// Creates a client with an empty cache.
    pub(crate) fn new(bucket: Bucket) -> Client {
        Client { bucket, failed: Mutex::default(), cache: Mutex::default() }
    }

    /// Sends a request, or fails fast if one has just timed out.
    pub(crate) fn request<T>(&self, request: impl FnOnce(&Bucket) -> Result<T>) -> Result<T> {
        if self.failed.lock().is_some_and(|when| when.elapsed() < FAIL_FAST_PERIOD) {
            return Err(Error::Unavailable("a request to the bucket has just timed out".to_owned()));
        }
        let began = Instant::now();
        let result = request(&self.bucket);
        // A prompt refusal, such as a full quota, must not block the reads and deletions that would succeed.
        let timed_out = matches!(result, Err(Error::Unavailable(_))) && began.elapsed() >= FAIL_FAST_PERIOD;
        *self.failed.lock() = timed_out.then(Instant::now);
        result
    }

    /// Fetches and caches one page of the keys that start with `prefix`. `dir` is the directory being listed, if any.
    pub(crate) fn page(&self, dir: &str, prefix: &str, token: Option<String>) -> Result<Page> {
        let requested = Instant::now();
        let page = self.request(|bucket| bucket.page(prefix, true, token.clone(), PAGE_KEYS))?;
        let mut cache = self.cache.lock();
        cache.note(dir, &page, requested);
        if prefix.is_empty() || prefix.ends_with('/') {
            cache.note_page(prefix, token, &page, requested);
        }
        Ok(page)
    }
}

impl VersionReader {
    /// Creates a reader for this version of `object`.
    pub(crate) fn new(client: &Arc<Client>, object: &ObjectInfo, prefetcher: &Arc<ObjectPrefetcher>) -> VersionReader {
        let (key, etag) = (Mutex::new(object.key.clone()), object.etag.clone());
        let state = Arc::new(ObjectVersion { client: client.clone(), key, etag });
        VersionReader { read: prefetcher.open(object.size, state.clone()), state }
    }

    /// Starts to prefetch the whole object. Returns `false` if there is not enough memory.
    pub(crate) fn prefetch_all(&self) -> bool {
        self.read.want()
    }

    /// Fills `out` from `offset`. `key` is the object's current key.
    pub(crate) fn read(&self, key: &str, offset: u64, out: &mut [u8]) -> Result<()> {
        {
            let mut current = self.state.key.lock();
            if *current != key {
                key.clone_into(&mut current);
            }
        }
        self.read.read(offset, out)
    }
}

impl Ranges for ObjectVersion {
    fn fetch(&self, range: Range<u64>, ahead: bool) -> Result<Bytes> {
        let (key, etag, requested) = (self.key.lock().clone(), self.etag.clone(), Instant::now());
        // A failed prefetch trips the circuit breaker too, so a reader that waited for it does not wait a second time.
        let bytes = self.client.request(|bucket| match ahead {
            true => bucket.read_ahead(&key, etag, range),
            false => bucket.read(&key, etag, range),
        })?;
        self.client.cache.lock().confirm(&key, &self.etag, requested);
        Ok(bytes)
    }
}
