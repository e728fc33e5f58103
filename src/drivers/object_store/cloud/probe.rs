//! Tests and times every operation that a volume needs from a bucket, using temporary objects.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use nexus_kernel::error::{Error, Result};
use nexus_kernel::util::cold::ColdSort;
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};

use super::adapter::Fencing;
use super::failure::{NO_FENCING_ADVICE, is_unsupported_request};
use super::versioning::Versioning;
use super::{CloudStore, Remote};

/// Bytes of the small object.
const SMALL_BYTES: usize = 4096;
/// The part size. Only the last part of an upload may be smaller.
const PART_BYTES: usize = 8 << 20;
/// Parts of the large object.
const PARTS: usize = 2;
/// How often the small object is read.
const READS: usize = 8;

/// The result of one step of a probe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProbeStep {
    /// The name of the step.
    pub what: &'static str,
    /// A summary such as the latency, or the error.
    pub outcome: std::result::Result<String, String>,
}

impl CloudStore {
    /// Checks the operations that a new volume cannot do without: put, both kinds of conditional write, and delete.
    /// Uses one small object named after the unique token `word`.
    pub fn try_changes(&self, word: &str) -> Result<()> {
        let probe = Probe::new(self.opening(), word);
        self.run(async move {
            probe.put().await?;
            let conditional = match probe.create().await {
                Ok(_) => probe.replace().await,
                failed => failed,
            };
            conditional.and(probe.remove(&[&probe.small]).await)
        })
    }

    /// Checks that the store takes a new object named after `word`. If deletions are refused, that one stays, and
    /// later checks with the same word only find it.
    pub fn try_write(&self, word: &str) -> Result<()> {
        let probe = Probe::new(self.opening(), word);
        self.run(async move {
            if !probe.exists(&probe.small).await? {
                probe.put().await?;
            }
            if let Err(error) = probe.remove(&[&probe.small]).await {
                tracing::debug!("the object {} stays: {error}", probe.small);
            }
            Ok(())
        })
    }

    /// Tries every kind of request that a volume makes, and stops at the first failure, because later steps depend on
    /// earlier ones. Its objects are named after the unique token `word`, and are deleted at the end.
    pub fn probe(&self, word: &str) -> Vec<ProbeStep> {
        // A wrong address is reported as promptly as by a mount.
        let (first, probe) = (Probe::new(self.opening(), word), Probe::new(self.remote.clone(), word));
        let steps = self.run(async move {
            let mut steps = Vec::new();
            let mut step = |what, result: Result<String>| {
                let is_ok = result.is_ok();
                steps.push(ProbeStep { what, outcome: result.map_err(|error| error.to_string()) });
                is_ok
            };
            if step("list", first.list().await) && step("store", probe.put().await) {
                let _ = step("store only what is not there", probe.create().await)
                    && step("replace only what is unchanged", probe.replace().await)
                    && step("read a range", probe.ranges().await)
                    && step("store in parts", probe.parts().await)
                    && step("read a large object", probe.whole().await)
                    && step("find what was stored", probe.find().await);
                step("delete", probe.delete().await);
            }
            Ok(steps)
        });
        steps.unwrap_or_else(|error| vec![ProbeStep { what: "list", outcome: Err(error.to_string()) }])
    }
}

struct Probe {
    remote: Arc<Remote>,
    small: Key,
    large: Key,
    /// Never stored. It sorts before the other two.
    absent: Key,
}

impl Probe {
    fn new(remote: Arc<Remote>, word: &str) -> Probe {
        // No slash, because a directory store would be left with an empty subdirectory.
        Probe {
            small: remote.key(&format!("nexus-test-{word}-small")),
            large: remote.key(&format!("nexus-test-{word}-large")),
            absent: remote.key(&format!("nexus-test-{word}-absent")),
            remote,
        }
    }

    fn prefix(&self) -> Option<Key> {
        (!self.remote.prefix.is_empty()).then(|| Key::from(self.remote.prefix.as_str()))
    }

    async fn list(&self) -> Result<String> {
        let (first, took) = timed(async { Ok(self.remote.objects.list(self.prefix().as_ref()).next().await) }).await?;
        match first {
            Some(Err(error)) => Err(self.failed(&error)),
            Some(Ok(_)) => Ok(format!("{}, and there is something", text(took))),
            None => Ok(format!("{}, and nothing is there", text(took))),
        }
    }

    async fn put(&self) -> Result<String> {
        let put = self.remote.objects.put(&self.small, pattern(SMALL_BYTES).into());
        // A zone sends nothing else while this fails, so nothing else would show that the store must be freed.
        let failed = |error| {
            self.remote
                .counters
                .is_full
                .fetch_or(super::failure::is_full(&error), std::sync::atomic::Ordering::Relaxed);
            self.failed(&error)
        };
        let ((), took) = timed(async { put.await.map(drop).map_err(failed) }).await?;
        Ok(text(took))
    }

    /// Content is stored this way, so the put must succeed for a new key and fail for an existing one.
    async fn create(&self) -> Result<String> {
        self.remove(&[&self.small]).await?;
        let started = Instant::now();
        let create = || self.remote.put_new(&self.small, pattern(SMALL_BYTES).into());
        match create().await {
            // The object exists if the reply to the first attempt was lost.
            Ok(()) | Err(object_store::Error::AlreadyExists { .. }) => {}
            Err(error) => return Err(self.condition_failed(&error)),
        }
        let took = started.elapsed();
        match create().await {
            Err(object_store::Error::AlreadyExists { .. }) if !self.exists(&self.small).await? => {
                Err(self.unfenced("does not support conditional writes: it refuses If-None-Match for a new object"))
            }
            Err(object_store::Error::AlreadyExists { .. }) => Ok(self.conditional_outcome(took)),
            Ok(()) => Err(self.unfenced("ignores conditional writes: it overwrote an object despite If-None-Match")),
            Err(error) => Err(self.condition_failed(&error)),
        }
    }

    /// Every mount after the first replaces the claim this way. The object ends up with its former content.
    async fn replace(&self) -> Result<String> {
        let replace = |version, len| {
            self.remote.objects.put_opts(
                &self.small,
                pattern(len).into(),
                self.remote.conditional(PutMode::Update(version)),
            )
        };
        let (old, _) = self.read_small().await?;
        let started = Instant::now();
        match replace(old.clone(), 1).await {
            Ok(_) | Err(object_store::Error::Precondition { .. }) => {}
            Err(error) => return Err(self.condition_failed(&error)),
        }
        let took = started.elapsed();
        if self.read_small().await?.1 != pattern(1) {
            return Err(self.unfenced("does not support conditional writes: it refuses If-Match with the current ETag"));
        }
        match replace(old, 2).await {
            Err(object_store::Error::Precondition { .. }) => self.put().await.map(|_| self.conditional_outcome(took)),
            Ok(_) => Err(self.unfenced("ignores conditional writes: it overwrote an object despite If-Match")),
            Err(error) => Err(self.condition_failed(&error)),
        }
    }

    async fn read_small(&self) -> Result<(UpdateVersion, Bytes)> {
        let got = self.remote.objects.get(&self.small).await.map_err(|error| self.failed(&error))?;
        let version = UpdateVersion { e_tag: got.meta.e_tag.clone(), version: got.meta.version.clone() };
        Ok((version, got.bytes().await.map_err(|error| self.failed(&error))?))
    }

    fn conditional_outcome(&self, took: Duration) -> String {
        match self.remote.fencing() {
            Fencing::On => text(took),
            Fencing::Off => format!("{}, checked beforehand (no fencing)", text(took)),
        }
    }

    /// The same put has just worked without a condition, so a refusal is due to the condition.
    fn condition_failed(&self, error: &object_store::Error) -> Error {
        match self.remote.fencing() == Fencing::On && is_unsupported_request(error) {
            true => self.unfenced("does not support conditional writes"),
            false => self.failed(error),
        }
    }

    fn unfenced(&self, problem: &str) -> Error {
        match self.remote.fencing() {
            Fencing::On => Error::Unavailable(format!("{} {problem}. {NO_FENCING_ADVICE}", self.remote.name)),
            Fencing::Off => self.inconsistent("does not return what was just stored"),
        }
    }

    /// Sizes, missing objects and listings that start after a key.
    async fn find(&self) -> Result<String> {
        let (objects, started) = (&self.remote.objects, Instant::now());
        if objects.head(&self.small).await.map_err(|error| self.failed(&error))?.size != SMALL_BYTES as u64 {
            return Err(self.inconsistent("reports a wrong size for an object"));
        }
        if self.exists(&self.absent).await? {
            return Err(self.inconsistent("finds an object that was never stored"));
        }
        let mut listing = objects.list_with_offset(self.prefix().as_ref(), &self.absent);
        let mut unseen = vec![&self.small, &self.large];
        while !unseen.is_empty() {
            match listing.try_next().await.map_err(|error| self.failed(&error))? {
                Some(meta) => unseen.retain(|key| **key != meta.location),
                None => return Err(self.inconsistent("does not list what was just stored")),
            }
        }
        Ok(text(started.elapsed()))
    }

    async fn exists(&self, key: &Key) -> Result<bool> {
        match self.remote.objects.head(key).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed(&error)),
        }
    }

    fn inconsistent(&self, problem: &str) -> Error {
        Error::Unavailable(format!("{} {problem}: use a service with read-after-write consistency", self.remote.name))
    }

    async fn ranges(&self) -> Result<String> {
        let expected = pattern(SMALL_BYTES);
        let mut took = Vec::new();
        for at in 0..READS as u64 {
            let range = at * 256..at * 256 + 512;
            let get = self.remote.objects.get_range(&self.small, range.clone());
            let (bytes, time) = timed(async { get.await.map_err(|error| self.failed(&error)) }).await?;
            if expected.get(range.start as usize..range.end as usize) != Some(&*bytes) {
                return Err(self.wrong());
            }
            took.push(time);
        }
        took.cold_sort();
        Ok(format!("{} (median of {READS})", took.get(READS / 2).copied().map(text).unwrap_or_default()))
    }

    async fn parts(&self) -> Result<String> {
        let started = Instant::now();
        let mut upload = self.remote.objects.put_multipart(&self.large).await.map_err(|error| self.failed(&error))?;
        let stored = async {
            for _ in 0..PARTS {
                upload.put_part(pattern(PART_BYTES).into()).await?;
            }
            upload.complete().await
        };
        match stored.await {
            Ok(_) => Ok(rate(PARTS * PART_BYTES, started.elapsed())),
            Err(error) => {
                // Unfinished parts cost money. If the abort fails, the service may expire them itself.
                let _ = upload.abort().await;
                Err(self.failed(&error))
            }
        }
    }

    async fn whole(&self) -> Result<String> {
        let get = async {
            let got = self.remote.objects.get(&self.large).await?;
            got.bytes().await
        };
        let (bytes, took) = timed(async { get.await.map_err(|error| self.failed(&error)) }).await?;
        let part = pattern(PART_BYTES);
        if bytes.len() != PARTS * PART_BYTES || bytes.chunks(PART_BYTES).any(|piece| piece != part) {
            return Err(self.wrong());
        }
        Ok(rate(bytes.len(), took))
    }

    async fn delete(&self) -> Result<String> {
        let started = Instant::now();
        self.remove(&[&self.small, &self.large]).await?;
        let took = started.elapsed();
        if self.exists(&self.small).await? {
            return Err(self.inconsistent("still has a deleted object"));
        }
        Ok(match self.remote.counters.versioning.get().and_then(Versioning::warning) {
            Some(warning) => format!("{}, but {warning}", text(took)),
            None => text(took),
        })
    }

    /// Deletes in one request where the service allows, as GC does.
    async fn remove(&self, keys: &[&Key]) -> Result<()> {
        let keys: Vec<_> = keys.iter().map(|key| Ok(Key::clone(key))).collect();
        let results: Vec<_> =
            self.remote.objects.delete_stream(futures_util::stream::iter(keys).boxed()).collect().await;
        let mut errors = results.into_iter().filter_map(std::result::Result::err);
        errors
            .find(|error| !matches!(error, object_store::Error::NotFound { .. }))
            .map_or(Ok(()), |error| Err(self.failed(&error)))
    }

    fn failed(&self, error: &object_store::Error) -> Error {
        match self.remote.failed(error) {
            Error::NotFound => Error::Unavailable(format!("{} does not have what was just stored", self.remote.name)),
            other => other,
        }
    }

    fn wrong(&self) -> Error {
        Error::Corrupt(format!("{} returned different bytes than were stored", self.remote.name))
    }
}

async fn timed<T>(request: impl Future<Output = Result<T>>) -> Result<(T, Duration)> {
    let started = Instant::now();
    request.await.map(|value| (value, started.elapsed()))
}

/// Non-uniform test data.
fn pattern(len: usize) -> Bytes {
    (0..len).map(|at| (at % 251) as u8).collect()
}

fn text(took: Duration) -> String {
    format!("{:.1} ms", took.as_secs_f64() * 1000.0)
}

fn rate(bytes: usize, took: Duration) -> String {
    format!("{:.0} MB/s", bytes as f64 / 1e6 / took.as_secs_f64().max(1e-6))
}
