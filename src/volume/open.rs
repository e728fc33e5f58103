//! The second half of opening a volume: builds the file system and the managers on the recovered storage.

use std::sync::Arc;
use std::time::Duration;

use nexus_content::{ReclaimConfig, Reclaimer};
use nexus_history::SnapshotManager;
use nexus_history::catalog::Catalog;
use nexus_kernel::fs::{FsOptions, SavedFs, finish_interrupted_patches};
use nexus_kernel::query::history::{head, read};
use nexus_kernel::{NexusFs, Zone, ZoneIndex};
use nexus_services::{Context, ServiceRegistry, UsageLog};

use super::backup::BackupManager;
use super::backup::local::LocalBackups;
use super::backup::remote::backup_store;
use super::backup::repository::BackupRepository;
use super::backup_view::BackupView;
use super::cache::CacheManager;
use super::data_dir::{DataDir, Layout};
use super::engine::Engine;
use super::gc::GarbageCollector;
use super::placement::PlacementManager;
use super::recovery::{Purpose, Storage, failed};
use super::service_stores::ServiceStores;
use super::simulation::Simulation;
use super::store_manager::StoreManager;
use super::zones::ZoneStartup;
use super::{Volume, full_disk, tuning};
use crate::config::{Config, ServiceStoreConfig};
use crate::error::Result;

/// How often the usage log reports.
const USAGE_INTERVAL: Duration = Duration::from_secs(600);

impl Volume {
    /// Opens the volume in `dir`, and finishes creating it if it is new. Most programs use
    /// [`VolumeBuilder`](crate::VolumeBuilder), which also locks or creates the directory.
    /// With `stores`, it loads the services that it last had, on those.
    pub fn open(
        dir: DataDir,
        config: &Config,
        stores: Option<&ServiceStoreConfig>,
        options: FsOptions,
    ) -> Result<Volume> {
        open(dir, config, stores, options, Purpose::Serve, None, None)
    }

    /// Opens the volume in `dir` as [`Volume::open`] does, to go on serving the clients of the process that has
    /// just closed it; see [`NexusFs::resume`].
    pub fn resume(
        dir: DataDir,
        config: &Config,
        stores: &ServiceStoreConfig,
        options: FsOptions,
        saved: &SavedFs,
    ) -> Result<Volume> {
        open(dir, config, Some(stores), options, Purpose::Serve, None, Some(saved))
    }

    /// Opens the volume in `dir` read-only. Changes that are only in the WAL are visible, but nothing is written.
    pub(super) fn open_to_check(dir: DataDir, config: &Config) -> Result<Volume> {
        let options = FsOptions { read_only: true, ..FsOptions::default() };
        open(dir, config, None, options, Purpose::Check, None, None)
    }
}

impl Simulation {
    /// Opens or creates the volume.
    pub fn open(&self, config: &Config, options: FsOptions) -> Result<Volume> {
        self.open_with(config, None, options)
    }

    /// Opens or creates the volume. With `stores`, it loads the services that it last had, on those.
    pub(super) fn open_with(
        &self,
        config: &Config,
        stores: Option<&ServiceStoreConfig>,
        options: FsOptions,
    ) -> Result<Volume> {
        let dir = DataDir::open_or_create(&config.data, config.drivers, None)?;
        open(dir, config, stores, options, Purpose::Serve, Some(self), None)
    }

    /// Returns a reclaimer, whose passes take the place of the background garbage collector.
    pub fn reclaimer(volume: &Volume, config: ReclaimConfig) -> Reclaimer {
        volume.engine.reclaimer(config)
    }
}

fn open(
    mut dir: DataDir,
    config: &Config,
    service_stores: Option<&ServiceStoreConfig>,
    options: FsOptions,
    purpose: Purpose,
    simulation: Option<&Simulation>,
    saved: Option<&SavedFs>,
) -> Result<Volume> {
    let is_view = Layout::of(dir.path()).view().exists();
    let purpose = if is_view { Purpose::Check } else { purpose };
    let path = &dir.path().to_owned();
    let _loan = if purpose == Purpose::Serve { dir.borrow_space() } else { None };
    #[cfg(feature = "services")]
    let resumes_services = service_stores.is_some();
    let service_stores = ServiceStores::new(&dir, service_stores.unwrap_or(&ServiceStoreConfig::default()))
        .map_err(failed(path, "set up the services' stores"))?;
    let service_stores = Arc::new(service_stores);
    let (storage, purpose) = full_disk::recover_or_read(&dir, config, purpose, simulation)?;
    let Storage { clock, content, stores, wal, root, remote_backup, recorder, local_backup, .. } = storage;
    let is_serving = purpose == Purpose::Serve;
    let is_out_of_space = purpose == Purpose::OutOfSpace;
    let options = FsOptions { read_only: options.read_only || is_view || is_out_of_space, ..options };

    let mut startup = ZoneStartup::new(&dir, config, &wal, &content, &clock, &stores);
    if is_serving {
        startup.open_zones(saved.is_some()).map_err(failed(path, "open the replicated zones"))?;
    }
    let (zones, mut all_content) = (startup.zone_set(root.clone()), startup.content());
    let mut view = None;
    match stores.connector.connection(backup_store(path)?) {
        Some(store) if is_view => {
            let repository = BackupRepository::new(store.objects, store.is_plain, &Layout::of(path).cache_of(store.id));
            let repository = repository.map_err(|why| crate::error::Error::refused("the backup", why))?;
            let opened =
                BackupView::open(path, content.clone(), repository).map_err(failed(path, "open the backup"))?;
            all_content = view.insert(Arc::new(opened)).clone();
        }
        _ => content.recover_zone_set(&zones).map_err(failed(path, "recover the content store"))?,
    }
    if is_serving {
        finish_interrupted_patches(&*root).map_err(failed(path, "finish an interrupted merge, restore or undo"))?;
    }
    let fs = NexusFs::resume(root.clone(), all_content.clone(), options, saved);
    let fs = Arc::new(fs.map_err(failed(path, "start the file system"))?);
    startup.connect(&fs);
    if let Some(view) = &view {
        view.attach_zones(&fs).map_err(failed(path, "open the zones of the backup"))?;
    }
    if is_serving
        && !fs.is_read_only()
        && let Err(error) = fs.empty_detached(ZoneIndex(0))
    {
        tracing::warn!("cannot yet remove the old copy of a directory that became a zone: {error}");
    }

    let local_backup = local_backup.map(|parts| Arc::new(LocalBackups::new(parts, root.clone(), wal.clone())));
    if is_serving && !dir.is_finished() {
        root.checkpoint().map_err(failed(path, "write the new volume"))?;
        local_backup.as_ref().map_or(Ok(()), |backup| backup.make()).map_err(failed(path, "back up the metadata"))?;
        dir.finish()?;
    }

    // A restored volume starts in the first format, and a crash can keep a member of a zone from raising it.
    if is_serving && zones.all().iter().any(|zone| matches!(read(&**zone, head), Ok(Some(_)))) {
        dir.format().allow_history().map_err(failed(path, "raise the volume format"))?;
    }

    let dir = Arc::new(dir);
    let engine =
        Arc::new(Engine { fs, root, all_content, wal, content, zones, clock, is_out_of_space, dir: dir.clone() });
    // Branches get half as much cache as the volume's own zone, out of the share of the process.
    let catalog =
        Arc::new(Catalog::new(engine.history_parts(), tuning::memory_plan(config).inode_cache / 2, config.memory));
    let zones = Arc::new(startup.finish(engine.clone(), catalog.clone()).map_err(failed(path, "mount a zone"))?);
    // Opening a branch finishes its interrupted patch, whose content the clean-up of other branches might free.
    if is_serving
        && saved.is_none()
        && let Err(error) = catalog.timelines()
    {
        tracing::warn!("{error}");
    }
    let backups = BackupManager::start(
        engine.clone(),
        remote_backup,
        recorder,
        local_backup,
        service_stores.clone(),
        zones.backups(),
        config.store_backup,
    );
    let backups = Arc::new(backups?);
    let snapshots = Arc::new(SnapshotManager::new(catalog.clone()));
    let gc = Arc::new(GarbageCollector::new(engine.clone(), backups.clone(), catalog.clone(), zones.clone()));
    let stores = Arc::new(StoreManager::new(stores, engine.clone(), gc.clone(), backups.clone(), catalog));
    let services = Arc::new(ServiceRegistry::new(Context { router: engine.fs.router().clone() }));
    let usage_log = Arc::new(UsageLog::new(USAGE_INTERVAL));
    services.offer(usage_log.clone()).map_err(failed(path, "offer the usage log"))?;
    if is_serving && simulation.is_none() {
        gc.start().map_err(failed(path, "start the garbage collector"))?;
        snapshots.start()?;
        zones.start().map_err(failed(path, "start the zones' threads"))?;
        services.load(usage_log).map_err(failed(path, "start the usage log"))?;
    }
    #[cfg(feature = "services")]
    let service_manager = {
        let parts = (engine.clone(), snapshots.clone(), service_stores.clone());
        let started = super::service_host::VolumeHost::start(
            parts,
            Arc::downgrade(&zones),
            services.clone(),
            is_serving && resumes_services,
        );
        started.map_err(|error| crate::error::Error::refused("the services", error.into()))?
    };
    Ok(Volume {
        #[cfg(feature = "services")]
        service_manager,
        services,
        snapshots,
        placement: PlacementManager::new(engine.clone(), stores.clone(), gc.clone()),
        cache: CacheManager::new(engine.clone(), stores.clone(), backups.clone(), zones.clone(), is_view),
        stores,
        gc,
        backups,
        view,
        #[cfg(test)]
        service_stores,
        engine,
        zones,
        dir,
    })
}
