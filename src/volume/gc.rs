//! [`GarbageCollector`]: a volume's garbage collection and scrubbing, in the background and on demand.

use std::sync::Arc;

use nexus_content::{Garbage, ReclaimConfig, ReclaimHandle, Reclaimer, Scrubbed};
use nexus_history::catalog::Catalog;
use nexus_history::maintenance;
use nexus_kernel::BlobId;
use parking_lot::Mutex;

use super::backup::BackupManager;
use super::backup::remote::full_store::Expiry;
use super::engine::Engine;
use super::scrub::{Scrubber, VerifyPolicy};
use super::tuning;
use super::zones::ZoneManager;
use crate::error::Result;

/// The maximum number of GC passes in one round of `reclaim`.
const MAX_PASSES: usize = 10_000;

/// Frees content that no file refers to, and verifies the rest.
pub struct GarbageCollector {
    thread: Mutex<Option<ReclaimHandle>>,
    scrubber: Scrubber,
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
        let scrubber = Scrubber::new(engine.clone(), zones.clone());
        GarbageCollector { thread: Mutex::new(None), scrubber, backups, catalog, zones, engine }
    }

    /// Starts the background threads.
    pub(super) fn start(&self) -> nexus_kernel::Result<()> {
        *self.thread.lock() = Some(self.engine.reclaimer(self.config()).spawn()?);
        self.scrubber.start(self.backups.shared_remote())
    }

    /// Adds backups that have just begun to the background scrub.
    pub(super) fn scrub_backups(&self) -> Result<()> {
        self.scrubber.start_on_backups(self.backups.shared_remote()).map_err(|error| self.engine.error("scrub", error))
    }

    /// Stops the background threads and waits for them.
    pub(super) fn stop(&self) {
        self.scrubber.stop();
        if let Some(thread) = self.thread.lock().take() {
            thread.stop();
        }
    }

    /// Frees all unreferenced content now, without a grace period, and drops the earlier backups unless a time to
    /// keep them is set. Returns the size of the blobs that were deleted.
    pub(super) fn reclaim(&self) -> Result<u64> {
        // This disk comes first, since a zone's store may be down.
        let own = self.reclaim_own_with(Expiry::All)?;
        let in_zone_stores =
            self.zones.collect_stores().map_err(|error| self.engine.error("collect garbage of", error))?;
        Ok(own.saturating_add(in_zone_stores))
    }

    /// Frees what is on this disk and in the volume's own stores, unless a kept backup needs it.
    pub(super) fn reclaim_own(&self) -> Result<u64> {
        self.reclaim_own_with(Expiry::Oldest)
    }

    fn reclaim_own_with(&self, expiry: Expiry) -> Result<u64> {
        let engine = &self.engine;
        // These steps wake the background collector, which may then be the one that deletes.
        let freed_before = engine.content.gc_totals().freed_bytes;
        engine.fs.reap_now().map_err(|error| engine.error("free the unlinked files of", error))?;
        maintenance::collect(&self.catalog)?;
        engine.checkpoint()?;
        let reclaimer = engine.reclaimer(ReclaimConfig { drop_grace_ms: 0, idle_seal_ms: 0, ..self.config() });
        let replicas = self.zones.free_dead_replicas().map_err(|error| engine.error("free the replicas of", error))?;
        self.run_passes(&reclaimer, expiry)?;
        let has_retired = self.backups.remote().is_some_and(|backups| backups.summary().retained_bytes > 0);
        if has_retired || !engine.content.retained().is_empty() {
            // A new backup releases the content that only the previous one refers to.
            match expiry {
                Expiry::All => self.backups.back_up_and_drop_default()?,
                Expiry::Oldest => self.backups.back_up()?,
            }
            self.run_passes(&reclaimer, expiry)?;
        }
        Ok(replicas.saturating_add(engine.content.gc_totals().freed_bytes.saturating_sub(freed_before)))
    }

    /// Reports what [`reclaim`](Self::reclaim) would free.
    pub fn dry_run(&self) -> Result<Garbage> {
        let garbage = self.engine.reclaimer(self.config()).estimate_garbage();
        garbage.map_err(|error| self.engine.error("look for garbage in", error))
    }

    /// Estimates the deleted content in the volume's stores, apart from the objects that backups have retired.
    pub fn dead_bytes_in_stores(&self) -> Result<u64> {
        let recorded = self.engine.reclaimer(self.config()).dead_remote_bytes();
        let recorded = recorded.map_err(|error| self.engine.error("look for garbage in", error))?;
        Ok(recorded.saturating_add(self.backups.remote().map_or(0, |backups| backups.unretired_bytes())))
    }

    /// Reads back and verifies the next batch of blobs with ids above `after`: this node's own, sealed or not, and its
    /// copies of other members' blobs.
    ///
    /// The backups in the default store have the lowest ids. They are not counted, and are made again if they are damaged.
    pub fn scrub(&self, after: BlobId) -> Result<Scrubbed> {
        let backups = match self.backups.remote() {
            Some(backups) if after < BlobId::BEFORE_CONTENT => backups,
            _ => return self.scrub_content(after),
        };
        let step = backups.scrub(after.0).map_err(|error| self.engine.error("scrub the backups of", error))?;
        let mut scrubbed = match step.after {
            Some(number) => Scrubbed { after: Some(BlobId(number)), ..Scrubbed::default() },
            None => self.scrub_content(BlobId::NONE)?,
        };
        scrubbed.damage.extend(step.damage);
        Ok(scrubbed)
    }

    fn scrub_content(&self, after: BlobId) -> Result<Scrubbed> {
        self.scrubber.step(after, self.backups.shared_remote()).map_err(|error| self.engine.error("scrub", error))
    }

    /// How content is verified, on reads and in the background.
    pub fn verify_policy(&self) -> VerifyPolicy {
        self.scrubber.policy()
    }

    /// Sets how content is verified. It also applies to a background scrub in progress.
    pub fn set_verify_policy(&self, policy: VerifyPolicy) {
        self.scrubber.set_policy(policy);
    }

    fn run_passes(&self, reclaimer: &Reclaimer, expiry: Expiry) -> Result<()> {
        for _ in 0..MAX_PASSES {
            let progress = self.backups.with_room(expiry, || reclaimer.collect_all());
            let progress = progress.map_err(|error| self.engine.error("collect garbage in", error))?;
            if !progress.more {
                break;
            }
        }
        Ok(())
    }

    fn config(&self) -> ReclaimConfig {
        tuning::reclaim_config_for(self.engine.dir.identity().drivers)
    }
}
