//! [`Bucket`]: a blocking client for a user's existing objects below a prefix.
//!
//! It offers paginated listings, ranged reads of one version of an object, atomic puts, copies and deletes. Every call
//! has a deadline.

mod amend;
mod copy;
mod listing;
mod metadata;
mod prefix;
mod properties;

use std::collections::VecDeque;
use std::fs::File;
use std::future::Future;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::object_store::StoreStats;
use nexus_kernel::util::interrupt::unless_cancelled;
use nexus_kernel::util::text::printable;
use object_store::list::PaginatedListStore;
use object_store::path::Path as Key;
use object_store::{GetOptions, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, UpdateVersion};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::Counters;
use super::connect::{CloudOptions, connect_parts};
use super::failure::{DENIED, explain, is_denied};
use super::limits::{Limited, Limiter, StoreLimits, Urgency};
use super::transport::{Cause, Fault};
use super::url::{Provider, StoreUrl};
use crate::object_store::transfer::{PartMemory, StoreMemory};
use amend::Amendment;
pub(super) use amend::{Amending, Signer};
use listing::quoted;
pub use listing::{ObjectInfo, PAGE_KEYS, Page};
use prefix::{ALIAS, needs_alias};
pub use properties::Properties;

/// Worker threads for network I/O.
const THREADS: usize = 2;
/// The part size of a multipart upload. It grows if there would be more than [`MAX_PARTS`]; services allow 10,000.
const PART: u64 = 8 << 20;
const MAX_PARTS: u64 = 9_000;
/// The initial and the maximum number of an object's parts in flight.
const PARTS: (usize, usize) = (2, 8);
/// Each part that finishes within this time raises the concurrency by one. On a slow link, many parallel parts would
/// all time out.
const FAST_PART: Duration = Duration::from_secs(2);

/// Objects below a prefix.
pub struct Bucket {
    inner: Arc<Inner>,
    /// Limits the memory that uploads use.
    memory: Arc<StoreMemory>,
    runtime: Option<Runtime>,
}

struct Inner {
    objects: Arc<dyn ObjectStore>,
    /// `None` if the store does not support pagination.
    pages: Option<Arc<dyn PaginatedListStore>>,
    signer: Signer,
    /// For requests that bypass `objects`.
    limiter: Arc<Limiter>,
    counters: Counters,
    provider: Provider,
    name: String,
    prefix: String,
    /// Whether the client library sees [`ALIAS`] in place of the prefix.
    is_aliased: bool,
}

impl Bucket {
    /// Opens the bucket at `url` with a share of a memory limit. Sends no request.
    pub fn open(
        url: &StoreUrl,
        options: &CloudOptions,
        limiter: Arc<Limiter>,
        memory: Arc<StoreMemory>,
    ) -> Result<Bucket> {
        let counters = Counters::default();
        let parts = connect_parts(url, options, &counters.attempts)?;
        let inner = Inner {
            objects: Arc::new(Limited::new(parts.objects, limiter.clone())),
            pages: Some(parts.pages),
            signer: parts.signer,
            limiter,
            counters,
            provider: url.provider,
            name: printable(&url.to_string()).to_string(),
            prefix: url.prefix.clone(),
            is_aliased: needs_alias(&url.prefix),
        };
        Bucket::over(inner, memory)
    }

    /// An empty bucket in memory, for tests.
    pub fn in_memory() -> Result<Bucket> {
        Bucket::in_memory_under(StoreLimits::default())
    }

    fn in_memory_under(limits: StoreLimits) -> Result<Bucket> {
        let limiter = Limiter::new(limits);
        let objects = Arc::new(Limited::new(Arc::new(object_store::memory::InMemory::new()), limiter.clone()));
        let (counters, name, prefix) = (Counters::default(), "memory".into(), String::new());
        let inner = Inner {
            objects,
            pages: None,
            signer: Signer::None,
            limiter,
            counters,
            provider: Provider::Memory,
            name,
            prefix,
            is_aliased: false,
        };
        Bucket::over(inner, StoreMemory::alone())
    }

    fn over(inner: Inner, memory: Arc<StoreMemory>) -> Result<Bucket> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("nexus-bucket")
            .enable_all()
            .build()
            .map_err(|error| Error::from_io("cannot start threads for the bucket", &error))?;
        Ok(Bucket { inner: Arc::new(inner), memory, runtime: Some(runtime) })
    }

    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<JoinHandle<Result<T>>> {
        let closed = || Error::Unavailable("the bucket is closed".into());
        // tokio compiles its task code again for each type of future.
        let work = futures_util::FutureExt::boxed(work);
        self.runtime.as_ref().map(|runtime| runtime.spawn(work)).ok_or_else(closed)
    }

    fn run<T: Send + 'static>(&self, work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        join(self.spawn(work)?)
    }

    /// Runs a read-only request. If the caller is cancelled, the request continues in the background.
    fn run_cancellable<T: Send + 'static>(&self, work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        let ended = unless_cancelled(self.spawn(work)?).ok_or(Error::Interrupted)?;
        ended.unwrap_or_else(aborted)
    }

    /// The request counters since the bucket was opened.
    pub fn traffic(&self) -> StoreStats {
        self.inner.counters.traffic(Some(&self.inner.limiter))
    }

    /// Changes the limits, including for requests that are already waiting.
    pub fn set_limits(&self, limits: StoreLimits) {
        self.inner.limiter.set(limits);
    }

    /// Checks that the bucket can be listed. The error says what to do if not.
    pub fn check(&self) -> Result<()> {
        match self.page("", true, None, 1) {
            Err(Error::AccessDenied) => Err(Error::Unavailable(format!("{}: {DENIED}", self.inner.name))),
            listed => listed.map(drop),
        }
    }

    /// Lists up to `max_keys` keys that start with `prefix`. If `delimited`, keys with a further slash are returned as
    /// common prefixes.
    pub fn page(&self, prefix: &str, delimited: bool, token: Option<String>, max_keys: usize) -> Result<Page> {
        let (inner, prefix) = (self.inner.clone(), prefix.to_owned());
        self.run_cancellable(async move { inner.page(prefix, delimited, token, max_keys).await })
    }

    /// Reads a range of version `etag` of an object. Fails with [`Error::Conflict`] if the object has changed.
    pub fn read(&self, key: &str, etag: Option<String>, range: Range<u64>) -> Result<Bytes> {
        self.get(key, etag, range, Urgency::Demand)
    }

    /// Like [`Bucket::read`], but at prefetch priority.
    pub fn read_ahead(&self, key: &str, etag: Option<String>, range: Range<u64>) -> Result<Bytes> {
        self.get(key, etag, range, Urgency::Prefetch)
    }

    fn get(&self, key: &str, etag: Option<String>, range: Range<u64>, urgency: Urgency) -> Result<Bytes> {
        let (inner, key) = (self.inner.clone(), self.inner.key(key)?);
        self.run_cancellable(async move {
            let wanted = range.end.saturating_sub(range.start);
            count(&inner.counters.gets);
            let mut options = GetOptions { if_match: etag.clone(), range: Some(range.into()), ..GetOptions::default() };
            options.extensions.insert(urgency);
            let read = async {
                let got = inner.objects.get_opts(&key, options).await?;
                // Not every service enforces the condition.
                if etag.is_some() && got.meta.e_tag.is_some() && quoted(got.meta.e_tag.clone()) != etag {
                    return Ok(None);
                }
                got.bytes().await.map(Some)
            };
            let bytes = inner.call(&key, Amendment::default(), read).await?.ok_or(Error::Conflict)?;
            inner.counters.bytes_down.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            if bytes.len() as u64 == wanted { Ok(bytes) } else { Err(Error::Conflict) }
        })
    }

    /// Atomically stores the first `len` bytes of `file` as an object, and returns its ETag. A multipart upload calls
    /// `is_wanted` before each part, and fails with [`Error::Interrupted`] if it returns `false`.
    pub fn put(
        &self,
        key: &str,
        file: &File,
        len: u64,
        properties: &Properties,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Option<String>> {
        let key = self.inner.key(key)?;
        if len > PART {
            return self.put_parts(key, file, len, properties, is_wanted).map(quoted);
        }
        let (_held, bytes) = self.read_part(file, 0, len)?;
        self.put_whole(key, bytes, properties, PutMode::Overwrite)
    }

    /// Creates an empty object and returns its ETag. Fails with [`Error::Exists`] if there is one.
    pub fn create(&self, key: &str) -> Result<Option<String>> {
        self.put_whole(self.inner.key(key)?, Bytes::new(), &Properties::for_key(key), PutMode::Create)
    }

    /// Whether an S3 service overwrites an object in spite of a condition. One that does not stores nothing here, since
    /// the condition is that the unused name `key` exists. Google and Azure always honour conditions.
    pub fn ignores_conditions(&self, key: &str) -> bool {
        let version = UpdateVersion { e_tag: Some(format!("\"{}\"", "0".repeat(32))), version: None };
        let Ok(full) = self.inner.key(key) else { return false };
        let inner = self.inner.clone();
        let put = async move {
            count(&inner.counters.puts);
            Ok(inner.objects.put_opts(&full, PutPayload::new(), PutMode::Update(version).into()).await.is_ok())
        };
        if self.inner.provider != Provider::S3 || self.run(put) != Ok(true) {
            return false;
        }
        let is_ignored = self.create(key).is_ok();
        if let Err(error) = self.delete(key) {
            tracing::warn!("{}: cannot delete the test object {key}: {error}", self.inner.name);
        }
        is_ignored
    }

    fn put_whole(&self, key: Key, bytes: Bytes, properties: &Properties, mode: PutMode) -> Result<Option<String>> {
        let (inner, len) = (self.inner.clone(), bytes.len() as u64);
        let (attributes, headers) = properties.for_upload(inner.provider);
        let amendment = Amendment::with_headers(headers)?;
        self.run(async move {
            count(&inner.counters.puts);
            let put = inner.objects.put_opts(&key, bytes.into(), PutOptions { mode, attributes, ..Default::default() });
            let etag = quoted(inner.call(&key, amendment, put).await?.e_tag);
            inner.counters.bytes_up.fetch_add(len, Ordering::Relaxed);
            Ok(etag)
        })
    }

    fn put_parts(
        &self,
        key: Key,
        file: &File,
        len: u64,
        properties: &Properties,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Option<String>> {
        let (inner, target) = (self.inner.clone(), key.clone());
        let (attributes, headers) = properties.for_upload(inner.provider);
        // Azure takes the properties with the last request, the others with the first.
        let (mut first, mut last) = (Amendment::with_headers(headers)?, Amendment::default());
        if inner.provider == Provider::Azure {
            std::mem::swap(&mut first, &mut last);
        }
        count(&inner.counters.puts);
        let mut upload = self.run(async move {
            let options = PutMultipartOptions { attributes, ..Default::default() };
            inner.call(&target, first, inner.objects.put_multipart_opts(&target, options)).await
        })?;
        let mut in_flight: VecDeque<JoinHandle<Result<Duration>>> = VecDeque::new();
        let mut at_once = PARTS.0;
        let part = PART.max(len.div_ceil(MAX_PARTS));
        let mut at = 0;
        let mut sent = Ok(());
        while sent.is_ok() && at < len {
            while sent.is_ok()
                && in_flight.len() >= at_once
                && let Some(oldest) = in_flight.pop_front()
            {
                sent = join(oldest).map(|took| {
                    at_once = if took < FAST_PART { (at_once + 1).min(PARTS.1) } else { PARTS.0 };
                });
            }
            let take = part.min(len - at);
            sent = sent.and_then(|()| {
                let (held, bytes) = self.read_part(file, at, take)?;
                if !is_wanted() {
                    return Err(Error::Interrupted);
                }
                let (inner, sending) = (self.inner.clone(), upload.put_part(PutPayload::from(bytes)));
                count(&inner.counters.puts);
                let key = key.clone();
                in_flight.push_back(self.spawn(async move {
                    let (_held, began) = (held, Instant::now());
                    inner.call(&key, Amendment::default(), sending).await?;
                    inner.counters.bytes_up.fetch_add(take, Ordering::Relaxed);
                    Ok(began.elapsed())
                })?);
                Ok(())
            });
            at += take;
        }
        for part in in_flight {
            let result = join(part).map(drop);
            sent = sent.and(result);
        }
        let inner = self.inner.clone();
        self.run(async move {
            let done = match sent {
                Ok(()) => {
                    count(&inner.counters.puts);
                    inner.call(&key, last, upload.complete()).await.map(|put| put.e_tag)
                }
                Err(error) => Err(error),
            };
            if done.is_err()
                && let Err(left) = inner.call(&key, Amendment::default(), upload.abort()).await
            {
                tracing::warn!("{}: cannot abort a multipart upload, so its parts remain: {left}", inner.name);
            }
            done
        })
    }

    /// Waits for upload memory, then reads a part of a file.
    fn read_part(&self, file: &File, at: u64, len: u64) -> Result<(PartMemory, Bytes)> {
        let memory = self.memory.clone();
        let held = self.run(async move { Ok(memory.take_part(len).await) })?;
        let mut part = vec![0; len as usize];
        let read = file.read_exact_at(&mut part, at);
        read.map_err(|error| Error::from_io("cannot read the file to upload", &error))?;
        Ok((held, part.into()))
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub fn delete(&self, key: &str) -> Result<()> {
        let (inner, key) = (self.inner.clone(), self.inner.key(key)?);
        self.run(async move { inner.delete(&key, false).await })
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Inner {
    fn full(&self, rest: &str) -> String {
        if self.prefix.is_empty() { rest.to_owned() } else { format!("{}/{rest}", self.prefix) }
    }

    fn key(&self, rest: &str) -> Result<Key> {
        let key = Key::parse(if self.is_aliased { format!("{ALIAS}/{rest}") } else { self.full(rest) })
            .map_err(|_| Error::Invalid)?;
        if rest.is_empty() { Err(Error::Invalid) } else { Ok(key) }
    }

    fn failed(&self, error: &object_store::Error) -> Error {
        // That says nothing about the health of the bucket.
        let is_archived = Fault::behind(error).is_some_and(|fault| fault.cause == Cause::Archived);
        let error = if is_denied(error) { Error::AccessDenied } else { explain(&self.name, error) };
        if !is_archived && !matches!(error, Error::NotFound | Error::Exists | Error::Conflict) {
            count(&self.counters.failures);
        }
        error
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

fn join<T>(task: JoinHandle<Result<T>>) -> Result<T> {
    nexus_kernel::block_on(task).unwrap_or_else(aborted)
}

fn aborted<T>(error: tokio::task::JoinError) -> Result<T> {
    Err(Error::Io(format!("a request was aborted: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn limits_apply_to_parts_and_ranges() {
        const RATE: u64 = 8 << 20;
        let limits = StoreLimits { max_requests: Some(2), upload: Some(RATE), download: Some(RATE) };
        let bucket = Bucket::in_memory_under(limits).unwrap();
        let file = tempfile::tempfile().unwrap();
        file.set_len(2 * RATE).unwrap();
        let took = |work: &dyn Fn()| {
            let began = std::time::Instant::now();
            work();
            began.elapsed().as_secs_f64()
        };
        let up = took(&|| drop(bucket.put("a", &file, 2 * RATE, &Properties::default(), &|| true).unwrap()));
        let down = took(&|| drop(bucket.read("a", None, 0..RATE).unwrap()));
        assert!(up > 1.2 && down > 0.5, "2 s of sending took {up} s, 1 s of fetching {down} s");
    }

    #[test]
    fn concurrent_uploads_share_a_memory_limit() {
        let mut bucket = Bucket::in_memory().unwrap();
        let memory = crate::object_store::TransferMemory::new(2 * PART);
        bucket.memory = memory.share();
        let file = tempfile::tempfile().unwrap();
        let len = 5 * PART / 2;
        file.set_len(len).unwrap();
        std::thread::scope(|scope| {
            let (bucket, file) = (&bucket, &file);
            let put = |name| move || bucket.put(name, file, len, &Properties::default(), &|| true).unwrap();
            let putting: Vec<_> = ["a", "b", "c", "d"].map(|name| scope.spawn(put(name))).into();
            while !putting.iter().all(|one| one.is_finished()) {
                assert!(memory.held() <= 2 * PART);
                std::thread::yield_now();
            }
        });
        assert_eq!((memory.held(), bucket.page("", true, None, 9).unwrap().objects.len()), (0, 4));
    }

    #[test]
    fn objects_are_put_listed_read_copied_and_deleted() {
        let bucket = Bucket::in_memory().unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"content").unwrap();
        let etag = bucket.put("a/b", &file, 7, &Properties::default(), &|| true).unwrap();
        assert_eq!(bucket.create("a/b"), Err(Error::Exists));
        assert_eq!(bucket.read("a/b", etag.clone(), 1..4).unwrap(), "ont");
        bucket.copy("a/b", "c").unwrap();
        let page = bucket.page("", true, None, 10).unwrap();
        assert_eq!((page.prefixes, page.objects.len()), (vec!["a".to_owned()], 1));
        assert_eq!(bucket.page("a/", false, None, 10).unwrap().objects[0].key, "a/b");
        bucket.put("a/b", &file, 3, &Properties::default(), &|| true).unwrap();
        assert_eq!(bucket.read("a/b", etag, 0..1), Err(Error::Conflict));
        bucket.delete("a/b").unwrap();
        assert_eq!(bucket.read("a/b", None, 0..1), Err(Error::NotFound));
        assert_eq!(bucket.put("a//b", &file, 3, &Properties::default(), &|| true), Err(Error::Invalid));
        let StoreStats { puts, gets, heads, lists, deletes, failures, bytes_up, bytes_down, .. } = bucket.traffic();
        assert_eq!((puts, gets, heads, lists, deletes, failures), (4, 3, 1, 2, 1, 0), "copies are puts, too");
        assert_eq!((bytes_up, bytes_down), (10, 3));
    }
}
