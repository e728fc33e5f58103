//! [`GarbageCollector`]: a volume's background GC thread, and GC and scrubbing on demand.

use std::sync::Arc;

use nexus_content::{Garbage, ReclaimConfig, ReclaimHandle, Reclaimer, Scrubbed};
use nexus_history::catalog::Catalog;
use nexus_history::maintenance;
use nexus_kernel::BlobId;
use parking_lot::Mutex;

use super::backup::BackupManager;
use super::engine::Engine;
use super::tuning;
use super::zones::ZoneManager;
use crate::error::Result;

/// The maximum number of GC passes in one round of `reclaim`.
const MAX_PASSES: usize = 10_000;
/// The approximate number of bytes that one scrub step reads.
const SCRUB_STEP_BYTES: u64 = 64 << 20;

/// Frees content that no file refers to, and verifies the rest.
pub struct GarbageCollector {
    thread: Mutex<Option<ReclaimHandle>>,
    backups: Arc<BackupManager>,
    catalog: Arc<Catalog>,
    zones: Arc<ZoneManager>,
    engine: Arc<Engine>,
}

impl GarbageCollector {
    pub(super) fn new(
        engine: Arc<Engine>,
        backups: Arc<BackupManager>,
        catalog: Arc<Catalog>,
        zones: Arc<ZoneManager>,
    ) -> GarbageCollector {
        GarbageCollector { thread: Mutex::new(None), backups, catalog, zones, engine }
    }

    /// Starts the background thread.
    pub(super) fn start(&self) -> nexus_kernel::Result<()> {
        *self.thread.lock() = Some(self.engine.reclaimer(self.config()).spawn()?);
        Ok(())
    }

    /// Stops the background thread and waits for it.
    pub(super) fn stop(&self) {
        if let Some(thread) = self.thread.lock().take() {
            thread.stop();
        }
    }

    /// Frees all unreferenced content now, without a grace period. Returns the bytes of disk space freed.
    pub fn reclaim(&self) -> Result<u64> {
        let engine = &self.engine;
        engine.fs.reap_now().map_err(|error| engine.error("free the unlinked files of", error))?;
        maintenance::collect(&self.catalog)?;
        engine.checkpoint()?;
        let reclaimer = engine.reclaimer(ReclaimConfig { drop_grace_ms: 0, idle_seal_ms: 0, ..self.config() });
        let replicas = self.zones.free_dead_replicas().map_err(|error| engine.error("free the replicas of", error))?;
        let freed = replicas.saturating_add(self.run_passes(&reclaimer)?);
        if engine.content.retained().is_empty() {
            return Ok(freed);
        }
        // A new backup releases the content that only the previous one refers to.
        self.backups.back_up()?;
        Ok(freed.saturating_add(self.run_passes(&reclaimer)?))
    }

    /// Reports what [`reclaim`](Self::reclaim) would free.
    pub fn dry_run(&self) -> Result<Garbage> {
        let garbage = self.engine.reclaimer(ReclaimConfig::default()).estimate_garbage();
        garbage.map_err(|error| self.engine.error("look for garbage in", error))
    }

    /// Reads the next batch of sealed blobs with ids above `after` back from their stores, and verifies them.
    pub fn scrub(&self, after: BlobId) -> Result<Scrubbed> {
        let scrubbed = self.engine.reclaimer(ReclaimConfig::default()).scrub(after, SCRUB_STEP_BYTES);
        scrubbed.map_err(|error| self.engine.error("scrub", error))
    }

    fn run_passes(&self, reclaimer: &Reclaimer) -> Result<u64> {
        let mut freed = 0u64;
        for _ in 0..MAX_PASSES {
            let progress = reclaimer.collect_all().map_err(|error| self.engine.error("collect garbage in", error))?;
            freed = freed.saturating_add(progress.freed_bytes);
            if !progress.more {
                break;
            }
        }
        Ok(freed)
    }

    fn config(&self) -> ReclaimConfig {
        tuning::reclaim_config_for(self.engine.dir.identity().drivers)
    }
}
