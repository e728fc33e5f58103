//! [`CloudStore`]: blobs as objects of a bucket in S3, Google Cloud Storage or Azure.
//!
//! ```text
//! <prefix>/NEXUS                  whose the prefix is, and which daemon may change it: see `fence`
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
mod transport;
mod upload;

use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::object_store::{BlobInfo, BlobSource, BoxFuture, Listed, ObjectStore, Traffic};
use object_store::path::Path as Key;
use object_store::{GetOptions, GetResult, ObjectStoreExt};
use parking_lot::Mutex;
use tokio::runtime::{Handle, Runtime};

pub use bucket::{Bucket, ObjectInfo, PAGE_KEYS, Page, Properties};
pub use connect::CloudOptions;
pub use fence::{Claimant, Fence, Precondition};
pub use limits::Limiter;
pub use probe::ProbeStep;

use super::{Provider, StoreLimits, StoreUrl, credentials_file, url};

use super::transfer::StoreMemory;
use counters::Counters;
use failure::explain;
use limits::{Limited, Urgency};
use read_coalescer::{BULK, Moderation};
use transport::{Cause, Fault};
use upload::multipart_cleanup::Unfinished;

/// How long a store may take to answer when it is opened. It may be tried once more, so that whoever waits
/// does so for about twice as long.
const OPENING: Duration = Duration::from_secs(5);
/// Threads that wait for the network.
const THREADS: usize = 2;
/// What a read is rounded to: a page, which is what a random read asks for.
const GRAIN: u64 = 4 << 10;
/// Bytes of a page, and of an answer that begins at one.
const PAGE: usize = 4 << 10;
const LARGE: usize = 64 << 10;

/// Blobs in a bucket. A request of which nothing moves is given up, so no caller waits for ever.
pub struct CloudStore {
    remote: Arc<Remote>,
    /// For a store that is a folder: what remains there of uploads that were cut short.
    leftovers: Option<directory::FolderStore>,
    /// Its threads, unless it uses a neighbour's.
    runtime: Option<Runtime>,
    handle: Handle,
    fence: Option<Fence>,
    /// What uploads hold in memory.
    memory: Arc<StoreMemory>,
    limiter: Option<Arc<Limiter>>,
    /// The same bucket, asked for no longer than whoever opens the volume waits.
    opening: Option<Arc<Remote>>,
    /// For S3: uploads that an earlier daemon left unfinished.
    unfinished: Option<Arc<Unfinished>>,
    /// What it said where it did not answer whoever opened the volume, who then lists its content.
    silent: Mutex<Option<String>>,
}

/// A bucket with a prefix, as requests see it.
struct Remote {
    objects: Arc<dyn object_store::ObjectStore>,
    /// Stores an object in one request for less.
    light: Option<Arc<dyn object_store::ObjectStore>>,
    /// The service took from `objects` what it had refused from `light`.
    is_light_refused: AtomicBool,
    /// As messages call it.
    name: String,
    prefix: String,
    /// Whether all of it is gone at each start, and what is not found was lost then.
    is_volatile: bool,
    deletes_at_once: usize,
    counters: Arc<Counters>,
    /// Of the threads that its requests run on.
    moderation: Arc<Moderation>,
}

impl CloudStore {
    /// A store to read from. Asks nothing yet.
    pub fn open(url: &StoreUrl, options: &CloudOptions) -> Result<CloudStore> {
        CloudStore::limited(url, options, Limiter::new(StoreLimits::default()))
    }

    /// The same with its part of a limit of memory, which other stores share.
    pub fn within(mut self, memory: Arc<StoreMemory>) -> CloudStore {
        self.memory = memory;
        self
    }

    /// The same, under limits.
    pub fn limited(url: &StoreUrl, options: &CloudOptions, limiter: Arc<Limiter>) -> Result<CloudStore> {
        let (counters, moderation) = (Arc::<Counters>::default(), Arc::<Moderation>::default());
        let remote = |options: &CloudOptions| -> Result<Remote> {
            let clients = connect::connect(url, options, &counters.failed_tries)?;
            let limited =
                |client| Arc::new(Limited::new(client, limiter.clone())) as Arc<dyn object_store::ObjectStore>;
            Ok(Remote {
                objects: limited(clients.objects),
                light: clients.light.map(limited),
                is_light_refused: AtomicBool::new(false),
                name: url.to_string(),
                prefix: url.prefix.clone(),
                is_volatile: url.is_volatile(),
                deletes_at_once: url.deletes_at_once(),
                counters: counters.clone(),
                moderation: moderation.clone(),
            })
        };
        let mut store = CloudStore::over_remote(remote(options)?)?;
        if url.is_bucket() {
            let patience = OPENING.min(options.deadline);
            // A service that throttles is reachable, and worth the full wait.
            let throttled_deadline = options.throttled_deadline.or(Some(options.deadline));
            let options = CloudOptions { silence: patience, deadline: patience, throttled_deadline, ..options.clone() };
            store.opening = Some(Arc::new(remote(&options)?));
            if let Some((s3, region)) = connect::connect_parts(url, &options, &counters.failed_tries)?.s3 {
                store.unfinished = Some(Arc::new(Unfinished::new(s3, region, url, &options)?));
            }
        }
        store.leftovers = url.folder().map(directory::FolderStore::new);
        store.limiter = Some(limiter);
        Ok(store)
    }

    #[cfg(test)]
    fn over(objects: Arc<dyn object_store::ObjectStore>, name: String, prefix: String) -> Result<CloudStore> {
        CloudStore::over_remote(Remote::plain(objects, name, prefix))
    }

    fn over_remote(remote: Remote) -> Result<CloudStore> {
        let moderation = remote.moderation.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .on_thread_park(move || moderation.nap())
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
            memory: StoreMemory::alone(),
            limiter: None,
            opening: None,
            unfinished: None,
            silent: Mutex::default(),
        }
    }

    /// Claims the prefix for the volume that `claimant` speaks for, so that it may be changed.
    /// [`Error::Unavailable`] if the store does not answer, which leaves the claim to the first
    /// change; [`Error::Corrupt`] if the prefix is somebody else's.
    pub fn claim(&mut self, claimant: Claimant) -> Result<()> {
        self.claim_if(claimant, None)
    }

    /// The same, if something more holds.
    pub fn claim_if(&mut self, claimant: Claimant, precondition: Option<Precondition>) -> Result<()> {
        let fence = Fence::new(claimant, precondition);
        let claimed = self.run(fence.clone().claim(self.opening()));
        *self.silent.get_mut() = match &claimed {
            Err(Error::Unavailable(why)) => Some(why.clone()),
            _ => None,
        };
        match claimed {
            Ok(()) | Err(Error::Unavailable(_)) => self.fence = Some(fence),
            Err(_) => {}
        }
        // Whoever had the folder before stores nothing there any more.
        if let (Ok(()), Some(folder)) = (&claimed, &self.leftovers) {
            folder.sweep();
        }
        if claimed.is_ok() {
            self.give_up_unfinished();
        }
        claimed
    }

    /// Whoever had the prefix before ends no upload any more, so what is unfinished there is given up. Listed
    /// before this daemon begins any; a service that can't list them is asked for nothing more.
    fn give_up_unfinished(&self) {
        let Some(unfinished) = self.unfinished.clone() else { return };
        let (theirs, counters, name) = (unfinished.clone(), self.remote.counters.clone(), self.remote.name.clone());
        counters.lists.fetch_add(1, Ordering::Relaxed);
        let begun = match self.run(async move { theirs.list().await }) {
            Ok(begun) if begun.is_empty() => return,
            Ok(begun) => begun,
            Err(error) => return tracing::debug!("{error}"),
        };
        tracing::info!("{name}: {} uploads that were cut short are given up", begun.len());
        self.handle.spawn(async move {
            for begun in begun {
                counters.deletes.fetch_add(1, Ordering::Relaxed);
                if let Err(error) = unfinished.abort(&begun).await {
                    tracing::warn!("{error}");
                }
            }
        });
    }

    /// Whose the prefix is; `None` if nobody has claimed it.
    pub fn owner(&self) -> Result<Option<String>> {
        let remote = self.opening();
        self.run(async move { Ok(fence::read(&remote).await?.map(|mark| mark.volume().to_owned())) })
    }

    fn opening(&self) -> Arc<Remote> {
        self.opening.as_ref().unwrap_or(&self.remote).clone()
    }

    /// Runs a request on the store's own threads, and waits for it on this one.
    fn run<T: Send + 'static>(&self, request: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        nexus_kernel::block_on(self.spawn(request))
    }

    fn spawn<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let prompt = self.remote.moderation.prompt();
        self.spawn_bulk(async move {
            let _prompt = prompt;
            request.await
        })
    }

    /// For a request that a millisecond more or less makes no difference to.
    fn spawn_bulk<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T>> {
        let task = self.handle.spawn(request);
        Box::pin(async move {
            task.await.unwrap_or_else(|error| Err(Error::Io(format!("a request was cut short: {error}"))))
        })
    }

    fn fetch(&self, id: BlobId, range: Range<u64>, urgency: Urgency) -> BoxFuture<'static, Result<Bytes>> {
        let (remote, len) = (self.remote.clone(), range.end.saturating_sub(range.start));
        let get = async move { remote.get(id, range, urgency).await };
        if len > BULK { self.spawn_bulk(get) } else { self.spawn(get) }
    }

    /// Refuses unless this volume may change what is there.
    async fn may_change(remote: Arc<Remote>, fence: Option<Fence>) -> Result<()> {
        match fence {
            Some(fence) => fence.check(remote).await,
            None => Err(Error::ReadOnly),
        }
    }
}

/// All of an answer. A large one begins at a page in memory, so that a disk takes it as it is.
async fn collect(answer: GetResult, wanted: u64, moderation: &Moderation) -> object_store::Result<Bytes> {
    use futures_util::StreamExt;
    let room = usize::try_from(wanted).unwrap_or(usize::MAX).saturating_add(PAGE);
    if room < LARGE {
        return answer.bytes().await;
    }
    let mut all: Vec<u8> = Vec::with_capacity(room);
    let skip = all.as_ptr().align_offset(PAGE).min(PAGE);
    all.resize(skip, 0);
    let mut stream = answer.into_stream();
    while let Some(chunk) = stream.next().await {
        let chunk = chunk?;
        all.extend_from_slice(&chunk);
        moderation.came(chunk.len() as u64, wanted.saturating_sub((all.len() - skip) as u64));
    }
    Ok(Bytes::from(all).slice(skip..))
}

impl Remote {
    /// With one client, and counters of its own.
    fn plain(objects: Arc<dyn object_store::ObjectStore>, name: String, prefix: String) -> Remote {
        let (is_light_refused, counters, moderation) = Default::default();
        Remote {
            objects,
            light: None,
            is_light_refused,
            name,
            prefix,
            is_volatile: false,
            deletes_at_once: 1,
            counters,
            moderation,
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

    /// The kernel's error, counted where it is one for the person who looks at the numbers.
    fn failed(&self, error: &object_store::Error) -> Error {
        let error = explain(&self.name, error);
        if !matches!(error, Error::NotFound | Error::Exists | Error::Conflict) {
            self.counters.failures.fetch_add(1, Ordering::Relaxed);
        }
        error
    }

    /// "Not found" holds only of a store that is the one it should be: not of an empty bucket,
    /// or another one, under the same name.
    async fn if_here(&self, error: Error) -> Error {
        if error != Error::NotFound || self.is_volatile {
            return error;
        }
        match fence::read(self).await {
            Ok(Some(_)) => Error::NotFound,
            Ok(None) => Error::Unavailable(format!(
                "{} has lost what says whose it is, so nothing else that is missing there counts as deleted",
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
            Ok(answer) => collect(answer, wanted, &self.moderation).await,
            Err(error) => Err(error),
        };
        match got {
            Ok(bytes) if bytes.len() as u64 == wanted => {
                self.counters.bytes_down.fetch_add(wanted, Ordering::Relaxed);
                Ok(bytes)
            }
            Err(object_store::Error::NotFound { path, source }) => {
                let error = self.failed(&object_store::Error::NotFound { path, source });
                Err(self.if_here(error).await)
            }
            // Its retries have used up the deadline; asking for the length would double the wait.
            Err(error) if Fault::behind(&error).is_some_and(|fault| fault.cause != Cause::BadRange) => {
                Err(self.failed(&error))
            }
            // A range that is not there whole, or an answer that is cut short: the length tells.
            other => match (self.len(id).await?, other) {
                (len, _) if range.end > len => Err(Error::Invalid),
                (_, Ok(bytes)) => Err(Error::Unavailable(format!(
                    "{} answered {} bytes of blob {:016x} for {}..{}",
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
            Err(error) => Err(self.if_here(self.failed(&error)).await),
        }
    }

    async fn delete_all(&self, ids: Vec<BlobId>) -> Result<()> {
        use futures_util::StreamExt;
        let requests = ids.len().div_ceil(self.deletes_at_once);
        self.counters.deletes.fetch_add(requests as u64, Ordering::Relaxed);
        let keys: Vec<_> = ids.into_iter().map(|id| Ok(self.blob(id))).collect();
        let mut gone = self.objects.delete_stream(futures_util::stream::iter(keys).boxed());
        let mut outcome = Ok(());
        // To the end, so that one that can't be deleted keeps no others.
        while let Some(one) = gone.next().await {
            let Err(error) = one else { continue };
            match self.if_here(self.failed(&error)).await {
                Error::NotFound => {}
                error => outcome = outcome.and(Err(error)),
            }
        }
        outcome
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
            // What else lies there, or below, is nobody's blob.
            let mut parts = meta.location.prefix_match(&blobs).into_iter().flatten();
            let name = parts.next().filter(|name| name.as_ref().len() == 16 && parts.next().is_none());
            // Not every service knows where to begin.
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

    fn get_ahead<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.fetch(id, range, Urgency::Ahead)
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
            Self::may_change(remote.clone(), fence).await?;
            remote.delete_all(ids).await
        })
    }

    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>> {
        // Whoever opens the volume has waited for it, and goes on without. It may be back for all others.
        if after == BlobId::BEFORE_CONTENT
            && let Some(why) = self.silent.lock().take()
        {
            return Box::pin(std::future::ready(Err(Error::Unavailable(why))));
        }
        let remote = self.remote.clone();
        self.spawn(async move {
            // As for what is not found: an empty bucket lists nothing of what this volume has.
            if after > BlobId::BEFORE_CONTENT {
                return remote.list(after, limit).await;
            }
            match futures_util::future::join(remote.if_here(Error::NotFound), remote.list(after, limit)).await {
                (Error::NotFound, listed) => listed,
                (error, _) => Err(error),
            }
        })
    }

    fn release<'a>(&'a self) -> BoxFuture<'a, Result<()>> {
        let (remote, fence) = (self.remote.clone(), self.fence.clone());
        self.spawn(async move {
            Self::may_change(remote.clone(), fence).await?;
            if !remote.list(BlobId::NONE, 1).await?.is_empty() {
                return Err(Error::Conflict);
            }
            fence::remove(&remote).await
        })
    }

    fn address(&self) -> Option<String> {
        self.remote.name.parse().ok().filter(StoreUrl::is_bucket).map(|url| url.to_string())
    }

    fn neighbour(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        let (own, other): (StoreUrl, StoreUrl) = (self.address()?.parse().ok()?, address.parse().ok()?);
        // Behind `#` stands how it is coded.
        if (own.provider, &own.bucket) != (other.provider, &other.bucket) || address.contains('#') {
            return None;
        }
        let remote = Remote::plain(self.remote.objects.clone(), other.to_string(), other.prefix);
        let remote =
            Remote { counters: self.remote.counters.clone(), moderation: self.remote.moderation.clone(), ..remote };
        Some(Arc::new(CloudStore::on(self.handle.clone(), remote)))
    }

    fn grain(&self) -> u64 {
        GRAIN
    }

    fn is_local(&self) -> bool {
        false
    }

    fn traffic(&self) -> Option<Traffic> {
        Some(self.remote.counters.traffic(self.limiter.as_deref()))
    }
}

impl Drop for CloudStore {
    fn drop(&mut self) {
        // A request that still runs need not be waited for: nobody asks for its answer.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests;
