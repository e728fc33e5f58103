//! [`Bucket`]: somebody's own objects below a prefix, by their keys: paged listings, ranged
//! reads of one state of an object, whole puts, copies, deletes. Calls wait; each has a deadline.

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
use nexus_kernel::interrupt::unless_given_up;
use nexus_kernel::object_store::Traffic;
use nexus_kernel::text::printable;
use object_store::list::PaginatedListStore;
use object_store::path::Path as Key;
use object_store::{GetOptions, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::Counters;
use super::connect::{CloudOptions, connect_parts};
use super::failure::{DENIED, explain};
use super::limits::{Limited, Limiter, StoreLimits, Urgency};
use super::url::{Provider, StoreUrl};
use crate::object_store::transfer::{PartMemory, StoreMemory};
use amend::Amendment;
pub(super) use amend::{Amending, Signer};
use listing::quoted;
pub use listing::{ObjectInfo, PAGE_KEYS, Page};
use prefix::{ALIAS, needs_alias};
pub use properties::Properties;

/// Threads that wait for the network.
const THREADS: usize = 2;
/// Bytes of a part of an upload, but for objects that would have more than that many; services take 10,000.
const PART: u64 = 8 << 20;
const MOST_PARTS: u64 = 9_000;
/// Parts of an object that are under way at once: at first, and at the most.
const PARTS: (usize, usize) = (2, 8);
/// A part that takes less makes room for one more beside it. On a slow line each of many would run out of time.
const QUICK: Duration = Duration::from_secs(2);

/// Objects below a prefix.
pub struct Bucket {
    inner: Arc<Inner>,
    /// What is being stored is in here.
    memory: Arc<StoreMemory>,
    runtime: Option<Runtime>,
}

struct Inner {
    objects: Arc<dyn ObjectStore>,
    /// `None` where a listing comes as a whole.
    pages: Option<Arc<dyn PaginatedListStore>>,
    signer: Signer,
    /// What goes past `objects` begins here, too.
    limiter: Arc<Limiter>,
    counters: Counters,
    provider: Provider,
    name: String,
    prefix: String,
    /// Whether the client library sees [`ALIAS`] in place of the prefix.
    is_aliased: bool,
}

impl Bucket {
    /// The bucket at `url`, with its part of a limit of memory. Asks nothing yet.
    pub fn open(
        url: &StoreUrl,
        options: &CloudOptions,
        limiter: Arc<Limiter>,
        memory: Arc<StoreMemory>,
    ) -> Result<Bucket> {
        let counters = Counters::default();
        let parts = connect_parts(url, options, &counters.failed_tries)?;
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

    /// An empty one in memory, for tests.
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
        self.runtime.as_ref().map(|runtime| runtime.spawn(work)).ok_or_else(closed)
    }

    fn run<T: Send + 'static>(&self, work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        join(self.spawn(work)?)
    }

    /// The same for what only brings something: it goes on without a caller who is killed.
    fn ask<T: Send + 'static>(&self, work: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        let ended = unless_given_up(self.spawn(work)?).ok_or(Error::Interrupted)?;
        ended.unwrap_or_else(cut_short)
    }

    /// What it was asked for since it was opened.
    pub fn traffic(&self) -> Traffic {
        self.inner.counters.traffic(Some(&self.inner.limiter))
    }

    /// Other limits, for requests that wait already, too.
    pub fn set_limits(&self, limits: StoreLimits) {
        self.inner.limiter.set(limits);
    }

    /// Whether it can be listed; if not, the error says what to do.
    pub fn check(&self) -> Result<()> {
        match self.page("", true, None, 1) {
            Err(Error::AccessDenied) => Err(Error::Unavailable(format!("{}: {DENIED}", self.inner.name))),
            listed => listed.map(drop),
        }
    }

    /// A page of at most `most` keys that begin with `prefix`; those with a further slash are
    /// told as prefixes if it is `delimited`.
    pub fn page(&self, prefix: &str, delimited: bool, token: Option<String>, most: usize) -> Result<Page> {
        let (inner, prefix) = (self.inner.clone(), prefix.to_owned());
        self.ask(async move { inner.page(prefix, delimited, token, most).await })
    }

    /// Bytes of the state `etag` of an object. [`Error::Conflict`] if it is in another one.
    pub fn read(&self, key: &str, etag: Option<String>, range: Range<u64>) -> Result<Bytes> {
        self.get(key, etag, range, Urgency::Demand)
    }

    /// The same for somebody who does not wait for them: what others wait for goes first.
    pub fn read_ahead(&self, key: &str, etag: Option<String>, range: Range<u64>) -> Result<Bytes> {
        self.get(key, etag, range, Urgency::Ahead)
    }

    fn get(&self, key: &str, etag: Option<String>, range: Range<u64>, urgency: Urgency) -> Result<Bytes> {
        let (inner, key) = (self.inner.clone(), self.inner.key(key)?);
        self.ask(async move {
            let wanted = range.end.saturating_sub(range.start);
            count(&inner.counters.gets);
            let mut options = GetOptions { if_match: etag.clone(), range: Some(range.into()), ..GetOptions::default() };
            options.extensions.insert(urgency);
            let read = async {
                let got = inner.objects.get_opts(&key, options).await?;
                // Not every service heeds the condition.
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

    /// Stores the first `len` bytes of `file` as an object, whole or not at all; answers its ETag.
    /// [`Error::Interrupted`] if it goes in parts, and `is_wanted` says no before one of them.
    pub fn put(&self, key: &str, file: &File, len: u64, is_wanted: &dyn Fn() -> bool) -> Result<Option<String>> {
        self.put_with(key, file, len, &Properties::for_key(key), is_wanted)
    }

    /// Like [`Bucket::put`], but gives the object `properties` instead of those of a new one.
    pub fn put_with(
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

    /// Makes an empty object, and answers its ETag; [`Error::Exists`] if there is one.
    pub fn create(&self, key: &str) -> Result<Option<String>> {
        self.put_whole(self.inner.key(key)?, Bytes::new(), &Properties::for_key(key), PutMode::Create)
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
        let mut under_way: VecDeque<JoinHandle<Result<Duration>>> = VecDeque::new();
        let mut at_once = PARTS.0;
        let part = PART.max(len.div_ceil(MOST_PARTS));
        let mut at = 0;
        let mut sent = Ok(());
        while sent.is_ok() && at < len {
            while sent.is_ok()
                && under_way.len() >= at_once
                && let Some(oldest) = under_way.pop_front()
            {
                sent = join(oldest).map(|took| {
                    at_once = if took < QUICK { (at_once + 1).min(PARTS.1) } else { PARTS.0 };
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
                under_way.push_back(self.spawn(async move {
                    let (_held, began) = (held, Instant::now());
                    inner.call(&key, Amendment::default(), sending).await?;
                    inner.counters.bytes_up.fetch_add(take, Ordering::Relaxed);
                    Ok(began.elapsed())
                })?);
                Ok(())
            });
            at += take;
        }
        for part in under_way {
            let came = join(part).map(drop);
            sent = sent.and(came);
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
                tracing::warn!("{}: parts of an upload stay behind: {left}", inner.name);
            }
            done
        })
    }

    /// A part of a file, once there is memory for it.
    fn read_part(&self, file: &File, at: u64, len: u64) -> Result<(PartMemory, Bytes)> {
        let memory = self.memory.clone();
        let held = self.run(async move { Ok(memory.take_part(len).await) })?;
        let mut part = vec![0; len as usize];
        let read = file.read_exact_at(&mut part, at);
        read.map_err(|error| Error::from_io("cannot read what is to be stored", &error))?;
        Ok((held, part.into()))
    }

    /// Deletes an object. One that is not there is deleted already.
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
        let error = explain(&self.name, error);
        if !matches!(error, Error::NotFound | Error::Exists | Error::Conflict) {
            count(&self.counters.failures);
        }
        match error {
            Error::Unavailable(why) if why.ends_with(DENIED) => Error::AccessDenied,
            error => error,
        }
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

fn join<T>(task: JoinHandle<Result<T>>) -> Result<T> {
    nexus_kernel::block_on(task).unwrap_or_else(cut_short)
}

fn cut_short<T>(error: tokio::task::JoinError) -> Result<T> {
    Err(Error::Io(format!("a request was cut short: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn limits_hold_for_parts_and_ranges() {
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
        let up = took(&|| drop(bucket.put("a", &file, 2 * RATE, &|| true).unwrap()));
        let down = took(&|| drop(bucket.read("a", None, 0..RATE).unwrap()));
        assert!(up > 1.2 && down > 0.5, "2 s of sending took {up} s, 1 s of fetching {down} s");
    }

    #[test]
    fn what_is_stored_at_the_same_time_shares_a_limit_of_memory() {
        let mut bucket = Bucket::in_memory().unwrap();
        let memory = crate::object_store::TransferMemory::new(2 * PART);
        bucket.memory = memory.share();
        let file = tempfile::tempfile().unwrap();
        let len = 5 * PART / 2;
        file.set_len(len).unwrap();
        std::thread::scope(|scope| {
            let (bucket, file) = (&bucket, &file);
            let put = |name| move || bucket.put(name, file, len, &|| true).unwrap();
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
        let etag = bucket.put("a/b", &file, 7, &|| true).unwrap();
        assert_eq!(bucket.create("a/b"), Err(Error::Exists));
        assert_eq!(bucket.read("a/b", etag.clone(), 1..4).unwrap(), "ont");
        bucket.copy("a/b", "c").unwrap();
        let page = bucket.page("", true, None, 10).unwrap();
        assert_eq!((page.prefixes, page.objects.len()), (vec!["a".to_owned()], 1));
        assert_eq!(bucket.page("a/", false, None, 10).unwrap().objects[0].key, "a/b");
        bucket.put("a/b", &file, 3, &|| true).unwrap();
        assert_eq!(bucket.read("a/b", etag, 0..1), Err(Error::Conflict));
        bucket.delete("a/b").unwrap();
        assert_eq!(bucket.read("a/b", None, 0..1), Err(Error::NotFound));
        assert_eq!(bucket.put("a//b", &file, 3, &|| true), Err(Error::Invalid));
        let Traffic { puts, gets, heads, lists, deletes, failures, bytes_up, bytes_down, .. } = bucket.traffic();
        assert_eq!((puts, gets, heads, lists, deletes, failures), (4, 3, 1, 2, 1, 0), "copies are puts, too");
        assert_eq!((bytes_up, bytes_down), (10, 3));
    }
}
