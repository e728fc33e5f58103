//! [`CacheManager`]: controls which content is on this disk, for content whose home is a store or another node.

use std::sync::Arc;
use std::time::Duration;

use nexus_content::{Cursor, DiskFullPolicy, OthersContent, ReclaimConfig, Reclaimer, Residency, Unsealed};
use nexus_kernel::{FileId, Ino, Zone, ZoneIndex};
use parking_lot::Mutex;

use super::backup::BackupManager;
use super::backup::remote::full_store::Expiry;
use super::backup_view::UncachedCopies;
use super::engine::Engine;
use super::scrub::from_cache;
use super::store_manager::StoreManager;
use super::zones::ZoneManager;
use crate::error::Result;

/// The approximate number of bytes that one flush step uploads: enough to keep two segments in flight.
const FLUSH_STEP_BYTES: u64 = 128 << 20;
/// The pause after a flush step that could seal nothing, because writes to its segments are still in flight.
const FLUSH_PAUSE: Duration = Duration::from_millis(10);
/// The approximate number of bytes that one warm-up step covers.
const WARM_STEP_BYTES: u64 = 32 << 20;

/// The progress of a flush.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flushed {
    /// Bytes that were written before the flush began and are still only on this disk.
    pub left_bytes: u64,
    /// The newest segment when the flush began. Pass it to the next step, so that later writes are not waited for.
    pub mark: u64,
}

/// Uploads content that is only on this disk, and fetches or evicts content that is stored elsewhere.
///
/// The files passed to one call must all be in the same zone, snapshot or branch.
pub struct CacheManager {
    stores: Arc<StoreManager>,
    backups: Arc<BackupManager>,
    engine: Arc<Engine>,
    zones: Arc<ZoneManager>,
    /// Whether the volume only shows a backup.
    is_view: bool,
    /// What sealed the segments in the last step of a flush.
    last_sealer: Mutex<Option<Reclaimer>>,
}

impl CacheManager {
    pub(super) fn new(
        engine: Arc<Engine>,
        stores: Arc<StoreManager>,
        backups: Arc<BackupManager>,
        zones: Arc<ZoneManager>,
        is_view: bool,
    ) -> CacheManager {
        CacheManager { stores, backups, engine, zones, is_view, last_sealer: Mutex::default() }
    }

    /// Seals a batch of open segments, which uploads them if their store is remote. Call it with no `mark` first, then
    /// with the returned one until no bytes are left. The last step also syncs and backs up the metadata.
    pub(super) fn flush(&self, mark: Option<u64>) -> Result<Flushed> {
        let engine = &self.engine;
        if mark.is_none() {
            // Before the mark is set, since repairs write new content. The backup would otherwise refer to the damage.
            from_cache::repair_all(engine);
        }
        let mark = mark.unwrap_or_else(|| engine.content.newest_segment());
        let config =
            ReclaimConfig { idle_seal_ms: 0, idle_seal_bytes: 1, pass_bytes: FLUSH_STEP_BYTES, ..Default::default() };
        let reclaimer = engine.reclaimer(config).continuing(self.last_sealer.lock().take());
        let failed = |error| engine.error("flush", error);
        let progress = self.backups.with_room(Expiry::Oldest, || reclaimer.seal_once()).map_err(failed)?;
        let Unsealed { bytes: left_bytes, obstacle } = Unsealed::of(&reclaimer, mark).map_err(failed)?;
        *self.last_sealer.lock() = Some(reclaimer);
        if let Some(obstacle) = obstacle {
            return Err(failed(nexus_kernel::Error::Unavailable(format!("{obstacle}: see `nexus-fuse status`"))));
        }
        if left_bytes > 0 && progress.sealed == 0 {
            std::thread::sleep(FLUSH_PAUSE);
        }
        if left_bytes == 0 {
            // Syncing last avoids writing uploaded content to this disk first.
            engine.sync()?;
            self.backups.check_and_back_up()?;
            self.zones.flush_stores().map_err(failed)?;
        }
        Ok(Flushed { left_bytes, mark })
    }

    /// Counts the bytes of `files` that are waiting for upload; with `upload`, uploads a batch of them first. Call it
    /// with no `mark` first, then with the returned one until no bytes are left.
    pub fn flush_files(&self, files: &[FileId], mark: Option<u64>, upload: bool) -> Result<Flushed> {
        let mark = mark.unwrap_or_else(|| self.engine.content.newest_segment());
        let zone = self.zone_of(files)?;
        let flush = || self.engine.content.flush_files(&*zone, &inos(files), mark, upload);
        let left = self.backups.with_room(Expiry::Oldest, flush);
        let failed = |error| self.engine.error("flush content of", error);
        let mut left_bytes = left.map_err(failed)?;
        if left_bytes == 0 {
            left_bytes = self.zones.flush_files(zone_index(files), &inos(files), upload).map_err(failed)?;
        }
        if upload && left_bytes == 0 {
            // Syncing last avoids writing uploaded content to this disk first.
            self.engine.sync()?;
        }
        Ok(Flushed { left_bytes, mark })
    }

    /// Reports how much of the content of `files` is on this disk.
    pub fn residency(&self, files: &[FileId]) -> Result<Residency> {
        let mut replicas = self.replicas_of(files)?;
        let residency = self.engine.content.residency(&*self.zone_of(files)?, &mut *replicas, &inos(files));
        residency.map_err(|error| self.engine.error("locate content of", error))
    }

    /// Fetches a batch of the content of `files` to this disk. Returns the bytes covered, and the cursor for the next
    /// step if there is more.
    pub fn warm(&self, files: &[FileId], from: Cursor) -> Result<(u64, Option<Cursor>)> {
        let replicas = self.replicas_of(files)?;
        let warmed = self.engine.content.warm(&*self.zone_of(files)?, &*replicas, &inos(files), from, WARM_STEP_BYTES);
        warmed.map_err(|error| self.engine.error("fetch content of", error))
    }

    /// Evicts the blobs of `files` from the cache, except those with pinned content. Returns the bytes evicted.
    pub fn evict(&self, files: &[FileId]) -> Result<u64> {
        let (zone, pinned) = (self.zone_of(files)?, self.zones.pinned_blobs(self.origin_of(files)?));
        let origin = self.origin_of(files)?;
        let evicted = pinned.and_then(|pinned| {
            let blobs = &self.engine.content.blobs_of(&*zone, &inos(files))? - &pinned;
            Ok(self.zones.evict_objects(origin, &blobs)? + self.engine.content.evict(&*zone, &inos(files), &pinned)?)
        });
        evicted.map_err(|error| self.engine.error("evict content of", error))
    }

    /// The combined cache limit of all stores, in bytes; `None` if no store has a cache.
    pub fn limit_bytes(&self) -> Option<u64> {
        let ids = self.stores.list().ids();
        ids.into_iter()
            .filter_map(|id| self.engine.content.cache_limit(id))
            .chain(self.zones.cache_limit())
            .reduce(u64::saturating_add)
    }

    /// What writes do when this disk is full, and how much content may wait for upload.
    pub fn disk_full_policy(&self) -> DiskFullPolicy {
        self.engine.content.disk_full_policy()
    }

    /// Changes the disk-full policy, including for writes that are already waiting.
    pub fn set_disk_full_policy(&self, policy: DiskFullPolicy) {
        self.engine.content.set_disk_full_policy(policy);
    }

    fn replicas_of(&self, files: &[FileId]) -> Result<Box<dyn OthersContent + '_>> {
        Ok(if self.is_view { Box::new(UncachedCopies) } else { Box::new(self.zones.replicas(self.origin_of(files)?)) })
    }

    /// Returns the zone that the files are in, or that their snapshot or branch was made from.
    fn origin_of(&self, files: &[FileId]) -> Result<ZoneIndex> {
        let id = self.zone_of(files)?.info().id;
        let origin = self.engine.fs.router().zones().into_iter().find(|(_, zone)| zone.info().id == id);
        Ok(origin.map_or(ZoneIndex(0), |(index, _)| index))
    }

    fn zone_of(&self, files: &[FileId]) -> Result<Arc<dyn Zone>> {
        self.engine.fs.router().zone(zone_index(files)).map_err(|error| self.engine.error("find a zone of", error))
    }
}

fn zone_index(files: &[FileId]) -> ZoneIndex {
    files.first().map_or(ZoneIndex(0), |file| file.zone())
}

fn inos(files: &[FileId]) -> Vec<Ino> {
    files.iter().map(|file| file.ino()).collect()
}
