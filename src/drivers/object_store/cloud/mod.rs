//! [`CloudStore`]: stores blobs as objects in S3, Google Cloud Storage, Azure or a directory.
//!
//! ```text
//! <prefix>/NEXUS                  the claim: which volume and daemon own the prefix (see `fence`)
//! <prefix>/BALLAST                space that is set aside for freeing a full store (see `upload::ballast`)
//! <prefix>/blobs/<16 hex digits>  a blob, byte for byte
//! ```

mod adapter;
mod bucket;
mod connect;
mod counters;
mod credentials;
mod directory;
mod failure;
mod fence;
mod limits;
mod probe;
mod read_coalescer;
mod time;
mod transport;
mod upload;
mod versioning;

use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::ports::object_store::{
    BlobInfo, BlobSource, BoxFuture, Listed, ObjectStore, Observed, StoreStats, is_archived,
};
use object_store::path::Path as Key;
use object_store::{GetOptions, GetResult, ObjectStoreExt};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};

pub use bucket::{Bucket, ObjectInfo, PAGE_KEYS, Page, Properties};
pub use connect::CloudOptions;
use fence::Fence;
pub use fence::{Claimant, Precondition};
pub use limits::Limiter;
pub use probe::ProbeStep;

use super::{Provider, StoreLimits, StoreUrl, credentials_file, url};

use super::transfer::StoreMemory;
use counters::Counters;
use failure::explain;
use limits::{Limited, Urgency};
use read_coalescer::{BULK_BYTES, ReadCoalescer};
use transport::{Cause, Fault};
use upload::multipart_cleanup::MultipartCleanup;
use versioning::{Age, Versioning};

/// The timeout for requests while a volume is being opened. There may be one retry, so the wait can be about twice
/// this.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Worker threads for network I/O.
const THREADS: usize = 2;
/// The block size of reads: one page, which is what a random read asks for.
const BLOCK_BYTES: u64 = 4 << 10;
/// Responses of about [`MIN_ALIGNED_BYTES`] bytes or more are aligned to this in memory.
const PAGE: usize = 4 << 10;
const MIN_ALIGNED_BYTES: usize = 64 << 10;

/// Blobs in a bucket. Requests have an inactivity timeout, so no caller waits forever.
pub struct CloudStore {
    remote: Arc<Remote>,
    /// For a directory store: used to remove the files of interrupted uploads.
    leftovers: Option<directory::DirectoryStore>,
    /// `None` if it shares the runtime of another store in the same bucket.
    runtime: Option<Runtime>,
    handle: Handle,
    fence: Option<Fence>,
    proof: Option<fence::Proof>,
    /// Limits the memory that uploads use.
    memory: Arc<StoreMemory>,
    limiter: Option<Arc<Limiter>>,
    /// The same bucket with the shorter timeouts for opening a volume.
    opening: Option<Arc<Remote>>,
    /// For S3: aborts multipart uploads that an earlier daemon left unfinished.
    multipart_cleanup: Option<Arc<MultipartCleanup>>,
    /// The error if the store was unavailable when it was claimed. The startup listing returns it instead of waiting
    /// again.
    open_error: Mutex<Option<String>>,
}

/// The threads of several stores. They are those of the first store that asks for them.
#[derive(Default)]
pub struct SharedThreads(Mutex<Option<Runtime>>);

impl Drop for SharedThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.get_mut().take() {
            runtime.shutdown_background();
        }
    }
}

/// The clients and the prefix of a bucket, shared with requests in flight.
struct Remote {
    objects: Arc<dyn object_store::ObjectStore>,
    /// A cheaper client for single-request puts that does not sign bodies.
    unsigned_client: Option<Arc<dyn object_store::ObjectStore>>,
    /// Set once the service has accepted a signed put that it rejected unsigned.
    is_unsigned_refused: AtomicBool,
    /// The name in messages.
    name: String,
    prefix: String,
    /// Whether the store loses everything at each restart, so that a missing blob is expected.
    is_volatile: bool,
    deletes_at_once: usize,
    counters: Arc<Counters>,
    /// Belongs to the runtime that the requests run on.
    coalescer: Arc<ReadCoalescer>,
}

impl CloudStore {
    /// Opens a store, which is read-only until it is claimed. Sends no request.
    pub fn open(url: &StoreUrl, options: &CloudOptions) -> Result<CloudStore> {
        CloudStore::limited(url, options, Limiter::new(StoreLimits::default()))
    }

    /// Gives the store a share of a memory limit that covers several stores.
    pub fn within(mut self, memory: Arc<StoreMemory>) -> CloudStore {
        self.memory = memory;
        self
    }

    /// Runs the requests on threads that other stores share, for a node that may have hundreds. Requests fail once
    /// `threads` is dropped.
    pub fn on_shared_threads(mut self, threads: &SharedThreads) -> CloudStore {
        let mut shared = threads.0.lock();
        match &*shared {
            None => *shared = self.runtime.take(),
            Some(runtime) => self.handle = runtime.handle().clone(),
        }
        if let Some(own) = self.runtime.take() {
            own.shutdown_background();
        }
        self
    }

    /// Like [`CloudStore::open`], but with request and bandwidth limits.
    pub fn limited(url: &StoreUrl, options: &CloudOptions, limiter: Arc<Limiter>) -> Result<CloudStore> {
        let (counters, coalescer) = (Arc::<Counters>::default(), Arc::<ReadCoalescer>::default());
        let remote = |options: &CloudOptions| -> Result<Remote> {
            let clients = connect::connect(url, options, &counters.attempts)?;
            let limited =
                |client| Arc::new(Limited::new(client, limiter.clone())) as Arc<dyn object_store::ObjectStore>;
            Ok(Remote {
                objects: limited(clients.objects),
                unsigned_client: clients.unsigned_client.map(limited),
                is_unsigned_refused: AtomicBool::new(false),
                name: url.to_string(),
                prefix: url.prefix.clone(),
                is_volatile: url.is_volatile(),
                deletes_at_once: url.deletes_at_once(),
                counters: counters.clone(),
                coalescer: coalescer.clone(),
            })
        };
        let mut store = CloudStore::over_remote(remote(options)?)?;
        if url.is_bucket() {
            let timeout = OPEN_TIMEOUT.min(options.deadline);
            // A service that throttles is reachable, and worth the full wait.
            let throttled_deadline = options.throttled_deadline.or(Some(options.deadline));
            let options = CloudOptions { silence: timeout, deadline: timeout, throttled_deadline, ..options.clone() };
            store.opening = Some(Arc::new(remote(&options)?));
            if let Some((s3, region)) = connect::connect_parts(url, &options, &counters.attempts)?.s3 {
                store.multipart_cleanup = Some(Arc::new(MultipartCleanup::new(s3, region, url, &options)?));
            }
            // Google gives every object a generation, whether or not the bucket keeps versions.
            if url.provider != Provider::Gcs {
                counters.versioning.get_or_init(|| Versioning::new(url, store.multipart_cleanup.clone()));
            }
        }
        store.leftovers = url.folder().map(directory::DirectoryStore::new);
        store.limiter = Some(limiter);
        Ok(store)
    }

    #[cfg(test)]
    fn over(objects: Arc<dyn object_store::ObjectStore>, name: String, prefix: String) -> Result<CloudStore> {
        CloudStore::over_remote(Remote::plain(objects, name, prefix))
    }

    fn over_remote(remote: Remote) -> Result<CloudStore> {
        let coalescer = remote.coalescer.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .on_thread_park(move || coalescer.pause())
            .worker_threads(THREADS)
            .thread_name("nexus-cloud")
            .enable_all()
            .build()
            .map_err(|error| Error::from_io("cannot start threads for the object store", &error))?;
        let mut store = CloudStore::on(runtime.handle().clone(), remote);
        store.runtime = Some(runtime);
        Ok(store)
    }

    fn on(handle: Handle, remote: Remote) -> CloudStore {
        CloudStore {
            remote: Arc::new(remote),
            leftovers: None,
            runtime: None,
            handle,
            fence: None,
            proof: None,
            memory: StoreMemory::alone(),
            limiter: None,
            opening: None,
            multipart_cleanup: None,
            open_error: Mutex::default(),
        }
    }

    /// Claims the prefix for the claimant's volume, which makes the store writable. Fails with [`Error::Corrupt`] if
    /// the prefix has another owner. If the store is unreachable, fails with [`Error::Unavailable`] and defers the
    /// claim to the first write.
    pub fn claim(&mut self, claimant: Claimant) -> Result<()> {
        self.claim_if(claimant, None)
    }

    /// Like [`CloudStore::claim`], but only if `precondition` holds.
    pub fn claim_if(&mut self, claimant: Claimant, precondition: Option<Precondition>) -> Result<()> {
        let fence = Fence::new(claimant, precondition).with_proof(self.proof.clone());
        let claimed = self.run(fence.clone().claim(self.opening()));
        *self.open_error.get_mut() = match &claimed {
            Err(Error::Unavailable(why)) if !self.remote.counters.is_taken_over.load(Ordering::Relaxed) => {
                Some(why.clone())
            }
            _ => None,
        };
        match claimed {
            Ok(()) | Err(Error::Unavailable(_)) => self.fence = Some(fence),
            Err(_) => {}
        }
        // The previous owner can no longer write to the directory.
        if let (Ok(()), Some(directory)) = (&claimed, &self.leftovers) {
            directory.sweep();
        }
        if claimed.is_ok() {
            self.abort_unfinished_uploads();
        }
        claimed
    }

    /// Aborts the multipart uploads that the previous owner left unfinished. They are listed before this daemon starts
    /// any. If the service cannot list them, nothing is done.
    fn abort_unfinished_uploads(&self) {
        let Some(multipart_cleanup) = self.multipart_cleanup.clone() else { return };
        let (lister, counters, name) =
            (multipart_cleanup.clone(), self.remote.counters.clone(), self.remote.name.clone());
        counters.lists.fetch_add(1, Ordering::Relaxed);
        let pending = match self.run(async move { lister.list().await }) {
            Ok(pending) if pending.is_empty() => return,
            Ok(pending) => pending,
            Err(error) => return tracing::debug!("{error}"),
        };
        tracing::info!("{name}: aborting {} interrupted multipart uploads", pending.len());
        self.handle.spawn(async move {
            for pending in pending {
                counters.deletes.fetch_add(1, Ordering::Relaxed);
                if let Err(error) = multipart_cleanup.abort(&pending).await {
                    tracing::warn!("{error}");
                }
            }
        });
    }

    /// The id of the volume that owns the prefix. `None` if it is unclaimed.
    pub fn owner(&self) -> Result<Option<String>> {
        let remote = self.opening();
        self.run(async move { Ok(fence::read(&remote).await?.map(|mark| mark.volume().to_owned())) })
    }

    fn opening(&self) -> Arc<Remote> {
        self.opening.as_ref().unwrap_or(&self.remote).clone()
    }

    /// Runs a request on the store's runtime and blocks until it finishes.
    fn run<T: Send + 'static>(&self, request: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        nexus_kernel::block_on(self.spawn(request))
    }

    fn spawn<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let low_latency = self.remote.coalescer.low_latency();
        self.spawn_bulk(async move {
            let _guard = low_latency;
            request.await
        })
    }

    /// Spawns a request that can tolerate a millisecond of read coalescing.
    fn spawn_bulk<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        // tokio compiles its task code again for each type of future.
        let request: BoxFuture<'static, Result<T>> = Box::pin(request);
        let task = self.handle.spawn(request);
        Box::pin(
            async move { task.await.unwrap_or_else(|error| Err(Error::Io(format!("a request was aborted: {error}")))) },
        )
    }

    fn fetch(&self, id: BlobId, range: Range<u64>, urgency: Urgency) -> BoxFuture<'static, Result<Bytes>> {
        let (remote, len) = (self.remote.clone(), range.end.saturating_sub(range.start));
        let get = async move {
            let got = remote.get(id, range, urgency).await;
            match &got {
                Err(error) if is_archived(error) => drop(remote.counters.archived.lock().insert(id)),
                Ok(_) | Err(Error::NotFound) => drop(remote.counters.archived.lock().remove(&id)),
                Err(_) => {}
            }
            got
        };
        if len > BULK_BYTES { self.spawn_bulk(get) } else { self.spawn(get) }
    }

    /// Fails unless this daemon holds the claim.
    async fn check_claim(remote: Arc<Remote>, fence: Option<Fence>) -> Result<()> {
        match fence {
            Some(fence) => fence.check(remote).await,
            None => Err(Error::ReadOnly),
        }
    }
}

/// Reads a whole response. A large one is page-aligned in memory, so that it can be written with direct I/O.
async fn collect(response: GetResult, wanted: u64, coalescer: &ReadCoalescer) -> object_store::Result<Bytes> {
    use futures_util::StreamExt;
    let capacity = usize::try_from(wanted).unwrap_or(usize::MAX).saturating_add(PAGE);
    if capacity < MIN_ALIGNED_BYTES {
        return response.bytes().await;
    }
    let mut all: Vec<u8> = Vec::with_capacity(capacity);
    let skip = all.as_ptr().align_offset(PAGE).min(PAGE);
    all.resize(skip, 0);
    let mut stream = response.into_stream();
    while let Some(chunk) = stream.next().await {
        let chunk = chunk?;
        all.extend_from_slice(&chunk);
        coalescer.received(chunk.len() as u64, wanted.saturating_sub((all.len() - skip) as u64));
    }
    Ok(Bytes::from(all).slice(skip..))
}

impl Remote {
    /// A remote with a single client and its own counters.
    fn plain(objects: Arc<dyn object_store::ObjectStore>, name: String, prefix: String) -> Remote {
        let (is_unsigned_refused, counters, coalescer) = Default::default();
        Remote {
            objects,
            unsigned_client: None,
            is_unsigned_refused,
            name,
            prefix,
            is_volatile: false,
            deletes_at_once: 1,
            counters,
            coalescer,
        }
    }

    fn key(&self, rest: &str) -> Key {
        if self.prefix.is_empty() { Key::from(rest) } else { Key::from(format!("{}/{rest}", self.prefix)) }
    }

    fn blobs(&self) -> Key {
        self.key("blobs")
    }

    fn blob(&self, id: BlobId) -> Key {
        self.key(&format!("blobs/{:016x}", id.0))
    }

    /// Translates an error, and counts it unless it is an expected outcome.
    fn failed(&self, error: &object_store::Error) -> Error {
        let error = explain(&self.name, error);
        if !matches!(error, Error::NotFound | Error::Exists | Error::Conflict) && !is_archived(&error) {
            self.counters.failures.fetch_add(1, Ordering::Relaxed);
        }
        error
    }

    /// Does as [`Remote::failed`], and notes a lack of space. A cap on downloads has the same error codes.
    fn upload_failed(&self, error: &object_store::Error) -> Error {
        self.counters.is_full.fetch_or(failure::is_full(error), Ordering::Relaxed);
        self.failed(error)
    }

    /// Trusts "not found" only if the claim is present. Otherwise the bucket may have been emptied or replaced.
    async fn verify_not_found(&self, error: Error) -> Error {
        if error != Error::NotFound || self.is_volatile {
            return error;
        }
        match fence::read(self).await {
            Ok(Some(_)) => Error::NotFound,
            Ok(None) => Error::Unavailable(format!(
                "{} has lost its ownership claim, so missing objects are not treated as deleted. If only the object NEXUS is \
                 gone, the next upload, mount or `nexus-fuse fsck --repair` puts it back",
                self.name
            )),
            Err(error) => error,
        }
    }

    async fn get(&self, id: BlobId, range: Range<u64>, urgency: Urgency) -> Result<Bytes> {
        if range.start > range.end {
            return Err(Error::Invalid);
        }
        if range.is_empty() {
            return match self.len(id).await? {
                len if range.end <= len => Ok(Bytes::new()),
                _ => Err(Error::Invalid),
            };
        }
        let wanted = range.end - range.start;
        self.counters.gets.fetch_add(1, Ordering::Relaxed);
        let mut options = GetOptions::new().with_range(Some(range.clone()));
        options.extensions.insert(urgency);
        let got = match self.objects.get_opts(&self.blob(id), options).await {
            Ok(response) => collect(response, wanted, &self.coalescer).await,
            Err(error) => Err(error),
        };
        match got {
            Ok(bytes) if bytes.len() as u64 == wanted => {
                self.counters.bytes_down.fetch_add(wanted, Ordering::Relaxed);
                Ok(bytes)
            }
            Err(object_store::Error::NotFound { path, source }) => {
                let error = self.failed(&object_store::Error::NotFound { path, source });
                Err(self.verify_not_found(error).await)
            }
            // Its retries have used up the deadline; asking for the length would double the wait.
            Err(error) if Fault::behind(&error).is_some_and(|fault| fault.cause != Cause::BadRange) => {
                Err(self.failed(&error))
            }
            // The blob's length distinguishes an invalid range from a truncated response.
            other => match (self.len(id).await?, other) {
                (len, _) if range.end > len => Err(Error::Invalid),
                (_, Ok(bytes)) => Err(Error::Unavailable(format!(
                    "{} returned {} bytes of blob {:016x} for {}..{}",
                    self.name,
                    bytes.len(),
                    id.0,
                    range.start,
                    range.end
                ))),
                (_, Err(error)) => Err(self.failed(&error)),
            },
        }
    }

    async fn len(&self, id: BlobId) -> Result<u64> {
        self.counters.heads.fetch_add(1, Ordering::Relaxed);
        match self.objects.head(&self.blob(id)).await {
            Ok(meta) => Ok(meta.size),
            Err(error) => Err(self.verify_not_found(self.failed(&error)).await),
        }
    }

    /// The claim has just been read, so an error is a refusal unless the service has not replied. Many buckets take
    /// uploads and refuse deletions, which must not count as an outage.
    async fn delete_all(&self, ids: Vec<BlobId>) -> Result<()> {
        use futures_util::StreamExt;
        let requests = ids.len().div_ceil(self.deletes_at_once);
        self.counters.deletes.fetch_add(requests as u64, Ordering::Relaxed);
        self.counters.archived.lock().retain(|id| !ids.contains(id));
        let keys: Vec<_> = ids.into_iter().map(|id| Ok(self.blob(id))).collect();
        let mut gone = self.objects.delete_stream(futures_util::stream::iter(keys).boxed());
        let mut outcome = Ok(());
        // Drain the stream, so that one failure does not prevent the other deletions.
        while let Some(one) = gone.next().await {
            let Err(error) = one else { continue };
            let is_unanswered = Fault::behind(&error).is_some_and(|fault| fault.status.is_none());
            let error = match explain(&self.name, &error) {
                Error::Unavailable(why) if !is_unanswered => Error::Io(format!("a deletion was refused: {why}")),
                _ => self.failed(&error),
            };
            match self.verify_not_found(error).await {
                Error::NotFound => {}
                error => outcome = outcome.and(Err(error)),
            }
        }
        match &outcome {
            Ok(()) => *self.counters.refused_deletion.lock() = None,
            Err(Error::Io(why)) => *self.counters.refused_deletion.lock() = Some(why.clone()),
            Err(_) => {}
        }
        outcome
    }

    /// Takes note of the version id in a reply.
    async fn note_version(&self, version: Option<&str>, age: Age) {
        if let Some(versioning) = self.counters.versioning.get() {
            versioning.note(version, age).await;
        }
    }

    async fn list(&self, after: BlobId, limit: usize) -> Result<Vec<Listed>> {
        use futures_util::StreamExt;
        self.counters.lists.fetch_add(1, Ordering::Relaxed);
        let mut found = Vec::new();
        let blobs = self.blobs();
        let mut listing = self.objects.list_with_offset(Some(&blobs), &self.blob(after));
        while found.len() < limit
            && let Some(entry) = listing.next().await
        {
            let meta = entry.map_err(|error| self.failed(&error))?;
            // Other objects in or below the directory are not blobs.
            let mut parts = meta.location.prefix_match(&blobs).into_iter().flatten();
            let name = parts.next().filter(|name| name.as_ref().len() == 16 && parts.next().is_none());
            // Not every service honours the start offset.
            let id = name.and_then(|name| u64::from_str_radix(name.as_ref(), 16).ok()).filter(|id| *id > after.0);
            if let Some(id) = id {
                found.push(Listed { id: BlobId(id), len: Some(meta.size) });
            }
        }
        found.sort_unstable_by_key(|info| info.id);
        Ok(found)
    }
}

impl ObjectStore for CloudStore {
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>> {
        Box::pin(upload::put(self, id, source))
    }

    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.fetch(id, range, Urgency::Demand)
    }

    fn get_low_priority<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.fetch(id, range, Urgency::Prefetch)
    }

    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>> {
        let remote = self.remote.clone();
        self.spawn(async move { remote.len(id).await.map(|len| BlobInfo { id, len }) })
    }

    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.delete_all(&[id]).await })
    }

    fn delete_all<'a>(&'a self, ids: &'a [BlobId]) -> BoxFuture<'a, Result<()>> {
        let (remote, fence, ids) = (self.remote.clone(), self.fence.clone(), ids.to_vec());
        self.spawn(async move {
            Self::check_claim(remote.clone(), fence).await?;
            remote.delete_all(ids).await
        })
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        // Opening the volume has already waited for the store once, and continues without it. Later listings try again.
        if after == BlobId::BEFORE_CONTENT
            && let Some(why) = self.open_error.lock().take()
        {
            return Box::pin(std::future::ready(Err(Error::Unavailable(why))));
        }
        let remote = self.remote.clone();
        self.spawn(async move {
            // Check the claim, as for "not found": an emptied bucket must not pass for an empty store.
            if after > BlobId::BEFORE_CONTENT {
                return remote.list(after, limit).await;
            }
            match futures_util::future::join(remote.verify_not_found(Error::NotFound), remote.list(after, limit)).await
            {
                (Error::NotFound, listed) => listed,
                (error, _) => Err(error),
            }
        })
    }

    fn release<'a>(&'a self) -> BoxFuture<'a, Result<()>> {
        let (remote, fence) = (self.remote.clone(), self.fence.clone());
        self.spawn(async move {
            Self::check_claim(remote.clone(), fence).await?;
            if !remote.list(BlobId::NONE, 1).await?.is_empty() {
                return Err(Error::Conflict);
            }
            remote.delete_ballast().await?;
            fence::remove(&remote).await
        })
    }

    fn address(&self) -> Option<String> {
        self.remote.name.parse().ok().filter(StoreUrl::is_bucket).map(|url| url.to_string())
    }

    fn peer_store(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        let (own, other): (StoreUrl, StoreUrl) = (self.address()?.parse().ok()?, address.parse().ok()?);
        // A `#` suffix means that the other store is compressed or encrypted.
        if (own.provider, &own.bucket) != (other.provider, &other.bucket) || address.contains('#') {
            return None;
        }
        let remote = Remote::plain(self.remote.objects.clone(), other.to_string(), other.prefix);
        let remote =
            Remote { counters: self.remote.counters.clone(), coalescer: self.remote.coalescer.clone(), ..remote };
        Some(Arc::new(CloudStore::on(self.handle.clone(), remote)))
    }

    fn block_size(&self) -> u64 {
        BLOCK_BYTES
    }

    fn is_local(&self) -> bool {
        false
    }

    fn observed(&self) -> Observed {
        let counters = &self.remote.counters;
        Observed {
            sent_bytes: counters.attempts.sent_bytes.load(Ordering::Relaxed),
            refused_deletion: counters.refused_deletion.lock().clone(),
            kept_versions: counters.versioning.get().and_then(Versioning::warning),
            is_full: counters.is_full.load(Ordering::Relaxed),
            archived_objects: counters.archived.lock().len(),
        }
    }

    fn stats(&self) -> Option<StoreStats> {
        Some(self.remote.counters.traffic(self.limiter.as_deref()))
    }
}

impl Drop for CloudStore {
    fn drop(&mut self) {
        // Nothing is waiting for the requests that are still running.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests;
