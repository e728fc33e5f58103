//! [`Resources`]: the cache, memory, threads and local store that the stores of all zones of a node share.
//!
//! Each is set up at its first use, so a volume without such zones pays nothing.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use nexus_content::SegmentStore;
use nexus_drivers::disk::RealDisk;
use nexus_drivers::object_store::{CacheLimits, CachedStore, StoreMemory, TransferMemory};
use nexus_kernel::{BlobId, Clock, ContentStore, Error, ObjectStore, Result, StoreId};
use nexus_zone::cluster::store::records::MAX_OBJECT_BYTES;
use parking_lot::{Condvar, Mutex};

use crate::config::Config;
use crate::volume::stores::staging;

/// The cache takes at most the disk's size divided by this, and leaves as much free, up to [`MAX_KEPT_FREE_BYTES`].
const CACHE_DISK_DIVISOR: u64 = 4;
const MAX_KEPT_FREE_BYTES: u64 = 10 << 30;
/// The memory limit that pays for one object in memory, and the most such objects.
const MEMORY_PER_BUFFER: u64 = 8 * MAX_OBJECT_BYTES;
const MAX_BUFFERS: u64 = 12;

/// What the stores of all zones share.
pub(crate) struct Resources {
    /// The data directory.
    pub dir: PathBuf,
    pub content: Arc<SegmentStore>,
    pub clock: Arc<dyn Clock>,
    /// The endpoint in the volume's settings.
    pub endpoint: Option<String>,
    /// Where the requests to all stores run.
    #[cfg(feature = "cloud")]
    pub threads: nexus_drivers::object_store::SharedThreads,
    /// What the cache fetches from.
    origin: Arc<dyn ObjectStore>,
    cache: Mutex<Option<Arc<dyn ObjectStore>>>,
    cache_bytes: u64,
    all_transfers: Arc<TransferMemory>,
    transfers: OnceLock<Arc<StoreMemory>>,
    staging: OnceLock<Option<StoreId>>,
    is_scratch_ready: Mutex<bool>,
    scratch_files: AtomicU64,
    max_buffers: usize,
    buffers: Mutex<usize>,
    buffer_freed: Condvar,
}

/// The parts of a volume that [`Resources`] builds on.
pub(crate) struct VolumeParts<'a> {
    pub dir: &'a Path,
    pub config: &'a Config,
    pub content: Arc<SegmentStore>,
    pub clock: Arc<dyn Clock>,
    pub transfers: Arc<TransferMemory>,
}

impl Resources {
    pub(crate) fn new(parts: VolumeParts<'_>, origin: Arc<dyn ObjectStore>) -> Resources {
        Resources {
            dir: parts.dir.to_owned(),
            content: parts.content,
            clock: parts.clock,
            endpoint: parts.config.endpoint.clone(),
            #[cfg(feature = "cloud")]
            threads: Default::default(),
            origin,
            cache: Mutex::default(),
            cache_bytes: parts.config.store_cache,
            all_transfers: parts.transfers,
            transfers: OnceLock::new(),
            staging: OnceLock::new(),
            is_scratch_ready: Mutex::default(),
            scratch_files: AtomicU64::new(0),
            max_buffers: (parts.config.memory / MEMORY_PER_BUFFER).clamp(1, MAX_BUFFERS) as usize,
            buffers: Mutex::default(),
            buffer_freed: Condvar::new(),
        }
    }

    /// The objects of all zones, behind the cache on this disk. Its bytes are not verified.
    pub(crate) fn cache(&self) -> Result<Arc<dyn ObjectStore>> {
        let mut slot = self.cache.lock();
        if let Some(cache) = &*slot {
            return Ok(cache.clone());
        }
        let share = self.content.space()?.total / CACHE_DISK_DIVISOR;
        let limits = CacheLimits { bytes: self.cache_bytes.min(share), keep_free: share.min(MAX_KEPT_FREE_BYTES) };
        let cache: Arc<dyn ObjectStore> =
            Arc::new(CachedStore::within(self.origin.clone(), &self.cache_dir(), limits, self.transfer_memory())?);
        self.content.set_zone_cache(&cache);
        Ok(slot.insert(cache).clone())
    }

    /// Creates the cache's directory ahead of its first use, when the disk may be full. Uploads and reads both need it.
    pub(super) fn prepare_cache(&self) {
        // The first use tries again, and reports the error.
        let _ = std::fs::create_dir(self.cache_dir());
    }

    /// The size limit of the cache, if it is in use.
    pub(crate) fn cache_limit(&self) -> Option<u64> {
        self.cache.lock().as_ref()?.cache_limit()
    }

    /// Evicts the objects that `is_unused` selects.
    pub(super) fn evict_all(&self, is_unused: impl Fn(BlobId) -> bool) -> Result<()> {
        for entry in std::fs::read_dir(self.cache_dir()).into_iter().flatten().flatten() {
            if let Ok(id) = u64::from_str_radix(&entry.file_name().to_string_lossy(), 16)
                && is_unused(BlobId(id))
            {
                self.cache()?.evict(BlobId(id));
            }
        }
        Ok(())
    }

    fn cache_dir(&self) -> PathBuf {
        self.dir.join("zone-cache")
    }

    pub(super) fn transfer_memory(&self) -> Arc<StoreMemory> {
        self.transfers.get_or_init(|| self.all_transfers.share()).clone()
    }

    /// The local store in which new content waits for its upload, if the volume can have one.
    pub(super) fn staging(&self) -> Result<Option<StoreId>> {
        if let Some(known) = self.staging.get() {
            return Ok(*known);
        }
        let mounted = staging::mount(&self.dir, Arc::new(RealDisk::new()), &self.content)?;
        Ok(*self.staging.get_or_init(|| mounted))
    }

    /// A directory for temporary files, without those of an earlier process.
    pub(super) fn scratch(&self) -> Result<PathBuf> {
        let dir = self.dir.join("zone-scratch");
        let mut is_ready = self.is_scratch_ready.lock();
        if !*is_ready {
            let _ = std::fs::remove_dir_all(&dir);
            std::fs::create_dir_all(&dir)
                .map_err(|error| Error::from_io(format!("create {}", dir.display()), &error))?;
            *is_ready = true;
        }
        Ok(dir)
    }

    /// An unused path in that directory.
    pub(super) fn scratch_file(&self) -> Result<PathBuf> {
        Ok(self.scratch()?.join(self.scratch_files.fetch_add(1, Ordering::Relaxed).to_string()))
    }

    /// Calls `work` for the items in parallel, until one call fails. Each call may hold one object in memory.
    pub(super) fn for_each_object<T: Sync>(&self, items: &[T], work: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
        let next = AtomicUsize::new(0);
        let failure = OnceLock::new();
        let run = || {
            while failure.get().is_none()
                && let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed))
            {
                let mut buffers = self.buffers.lock();
                self.buffer_freed.wait_while(&mut buffers, |used| *used >= self.max_buffers);
                *buffers += 1;
                drop(buffers);
                if let Err(error) = work(item) {
                    failure.get_or_init(|| error);
                }
                *self.buffers.lock() -= 1;
                self.buffer_freed.notify_one();
            }
        };
        std::thread::scope(|scope| {
            for _ in 1..self.max_buffers.min(items.len()) {
                // Without further threads, this one does all the work.
                let _ = std::thread::Builder::new().name("nexus-object".into()).spawn_scoped(scope, run);
            }
            run();
        });
        failure.into_inner().map_or(Ok(()), Err)
    }
}
