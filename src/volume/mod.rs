//! [`Volume`]: an open volume, as a facade over the managers that do the work.
//!
//! The managers share one [`Engine`], and each depends only on those below it:
//!
//! ```text
//! PlacementManager   CacheManager     where content goes; what is kept on this disk
//! StoreManager                        the object stores and their limits
//! GarbageCollector                    compaction, deletion and scrubbing
//! SnapshotManager    QuotaManager     snapshots, branches and merges; quotas
//! BackupManager      ZoneManager      metadata backups; replicated zones
//! Engine                              file system, root zone, WAL, content store
//! DataDir                             the locked data directory
//! ```
//!
//! [`recovery`] and [`open`] build them. [`repair`] and `restore` work on volumes that are not open.

mod affected;
mod atomic_file;
pub(crate) mod backup;
pub(crate) mod backup_view;
pub(crate) mod cache;
pub(crate) mod check;
pub mod data_dir;
mod engine;
mod full_disk;
pub(crate) mod gc;
pub(crate) mod health;
mod open;
pub(crate) mod placement;
mod recovery;
pub(crate) mod repair;
#[cfg(feature = "cloud")]
pub(crate) mod restore;
mod root_zone;
pub(crate) mod scrub;
#[cfg(feature = "services")]
mod service_host;
#[cfg_attr(not(feature = "services"), path = "service_stores/disabled.rs")]
pub(crate) mod service_stores;
pub(crate) mod simulation;
mod stalls;
pub(crate) mod state;
pub(crate) mod store_manager;
pub(crate) mod stores;
pub(crate) mod tuning;
#[cfg_attr(not(feature = "cluster"), path = "zones/disabled.rs")]
pub(crate) mod zones;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_history::{QuotaManager, SnapshotManager};
use nexus_kernel::NexusFs;
use nexus_services::ServiceRegistry;

use self::backup::BackupManager;
use self::backup::remote::Backups;
use self::backup_view::{BackupView, ShownBackup};
use self::cache::{CacheManager, Flushed};
use self::check::{CheckReport, Checker};
use self::data_dir::{DataDir, Identity};
use self::engine::Engine;
use self::gc::GarbageCollector;
use self::placement::PlacementManager;
use self::state::VolumeState;
use self::store_manager::StoreManager;
use self::zones::ZoneManager;
use crate::error::Result;

/// An open volume: a file system and the managers that administer it.
///
/// Call [`close`](Self::close) when done. Dropping a volume without closing it is like a crash: nothing that was
/// acknowledged is lost, and the next start replays the WAL.
pub struct Volume {
    // Fields drop in this order: threads stop before the storage closes, the file system before the zones that it
    // uses, and the directory is unlocked last.
    #[cfg(feature = "services")]
    service_manager: nexus_services::Services,
    services: Arc<ServiceRegistry>,
    snapshots: Arc<SnapshotManager>,
    placement: PlacementManager,
    cache: CacheManager,
    stores: Arc<StoreManager>,
    gc: Arc<GarbageCollector>,
    backups: Arc<BackupManager>,
    view: Option<Arc<BackupView>>,
    #[cfg(test)]
    service_stores: Arc<service_stores::ServiceStores>,
    engine: Arc<Engine>,
    zones: Arc<ZoneManager>,
    dir: Arc<DataDir>,
}

impl Volume {
    /// The file system.
    pub fn fs(&self) -> &Arc<NexusFs> {
        &self.engine.fs
    }

    /// The background services.
    pub fn services(&self) -> &ServiceRegistry {
        &self.services
    }

    /// Users, grants, agents, views and the audit log.
    #[cfg(feature = "services")]
    pub fn service_manager(&self) -> &nexus_services::Services {
        &self.service_manager
    }

    /// Takes snapshots and creates branches, and compares, merges and restores them.
    pub fn snapshots(&self) -> &SnapshotManager {
        &self.snapshots
    }

    /// Sets, lists and removes quotas.
    pub fn quotas(&self) -> QuotaManager<'_> {
        QuotaManager::new(&self.snapshots.catalog)
    }

    /// Lists, adds, removes and limits object stores.
    pub fn store_manager(&self) -> &StoreManager {
        &self.stores
    }

    /// Chooses the store for a file's content, and migrates content between stores.
    pub fn placement_manager(&self) -> &PlacementManager {
        &self.placement
    }

    /// Uploads, prefetches and evicts the content on this disk.
    pub fn cache_manager(&self) -> &CacheManager {
        &self.cache
    }

    /// Reclaims space and scrubs content.
    pub fn gc(&self) -> &GarbageCollector {
        &self.gc
    }

    /// Creates, shares, joins and leaves replicated zones.
    #[cfg(feature = "cluster")]
    pub fn zone_manager(&self) -> &ZoneManager {
        &self.zones
    }

    /// The metadata backups in the default store, if the volume makes any.
    pub fn backups(&self) -> Option<&Backups> {
        self.backups.remote()
    }

    /// The backup that this volume shows, if it was mounted with `--from`.
    pub fn shown_backup(&self) -> Option<&ShownBackup> {
        self.view.as_ref().map(|view| &view.record.shown)
    }

    /// The path of the data directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The volume's id and drivers.
    pub fn identity(&self) -> &Identity {
        self.dir.identity()
    }

    /// Records the volume's mount points in the lock file, where other processes can read them.
    pub fn record_mounts(&self, mounts: &[PathBuf]) -> Result<()> {
        self.dir.record_mounts(mounts)
    }

    /// Duplicates the lock of the data directory, for [`DataDir::inherit`].
    pub fn clone_lock(&self) -> Result<std::fs::File> {
        self.dir.clone_lock()
    }

    /// Makes all changes to the root zone durable on this disk.
    pub fn sync(&self) -> Result<()> {
        self.engine.sync()
    }

    /// Flushes the root zone's changes from the WAL to the metastore.
    pub fn checkpoint(&self) -> Result<()> {
        self.engine.checkpoint()
    }

    /// Uploads a batch of the content that is only on this disk; see `CacheManager::flush`.
    pub fn flush(&self, mark: Option<u64>) -> Result<Flushed> {
        self.cache.flush(mark)
    }

    /// Frees unreferenced content now; see `GarbageCollector::reclaim`.
    pub fn reclaim(&self) -> Result<u64> {
        self.gc.reclaim()
    }

    /// Backs up the current metadata to the default store, if the volume makes backups there.
    pub fn back_up(&self) -> Result<()> {
        self.backups.back_up()
    }

    /// Ends the periodic backups with one that has all content, before [`close`](Self::close) on a machine whose disk may
    /// be discarded.
    pub fn finish_backups(&self, timeout: std::time::Duration) -> Result<()> {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let zones = self.zones.clone();
                if backup::remote::run_with_timeout(timeout, move || zones.finish_backups()).is_none() {
                    tracing::error!("timed out backing up the zones: their stores lack the latest changes");
                }
            });
            self.backups.finish(timeout)
        })
    }

    /// Returns the volume's usage and health. Does not wait for stores or other nodes.
    pub fn state(&self) -> VolumeState {
        let mut state = state::collect(&self.engine, &self.stores, &self.backups, &self.zones);
        if let Some(view) = &self.view {
            state.conditions = view.conditions();
            state.problems = health::problems(&state.conditions);
        }
        state
    }

    /// Checks the volume and its zones for damage. A `deep` check also reads all content and the local backups.
    pub fn check(&self, deep: bool) -> Result<CheckReport> {
        if let Some(view) = &self.view {
            return view.check(&self.engine, deep).map_err(|error| self.engine.error("check", error));
        }
        let mut checker = Checker::new(deep);
        let checked = checker.check_root(&self.engine).and_then(|()| self.zones.check(&mut checker));
        checked.map_err(|error| self.engine.error("check", error))?;
        if deep && let Some(problem) = self.backups.verify_local() {
            checker.add_damage(&problem);
        }
        if let Some(backups) = self.backups.remote() {
            checker.check_backups(backups, deep).map_err(|error| self.engine.error("check the backups of", error))?;
        }
        Ok(checker.into_report())
    }

    /// Stops all background work, makes the file system read-only, and flushes the WAL to the metastore, so that the
    /// next start has nothing to recover.
    pub fn close(&self) -> Result<()> {
        let engine = &self.engine;
        engine.fs.set_hard(false);
        self.stores.begin_closing();
        self.backups.stop();
        self.zones.begin_closing();
        self.snapshots.stop();
        // After those, which end what a service may be waiting for: a quorum, or the name index.
        self.services.unload_all();
        self.gc.stop();
        if !engine.fs.is_read_only()
            && let Err(error) = engine.fs.reap_now()
        {
            tracing::warn!("unlinked files will be freed at the next start: {error}");
        }
        engine.fs.set_read_only(true).map_err(|error| engine.error("close", error))?;
        self.zones.close().map_err(|error| engine.error("close the zones of", error))?;
        engine.root.close().map_err(|error| engine.error("close the root zone of", error))?;
        self.backups.close()?;
        engine.wal.close().map_err(|error| engine.error("close the WAL of", error))
    }
}

impl Drop for Volume {
    /// The threads of services use the other managers, so they stop first.
    fn drop(&mut self) {
        self.zones.stop();
        self.snapshots.stop();
        self.services.unload_all();
    }
}

#[cfg(test)]
mod tests;
