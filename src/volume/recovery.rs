//! The first half of opening a volume: opens its stores, metastore and WAL, and replays the WAL into the root zone.
//! Mounting, checking and repairing all start here.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use nexus_content::checksum_transfer::{self, Nesting};
use nexus_content::{ContentConfig, SegmentStore};
use nexus_drivers::disk::RealDisk;
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::{Clock, Metastore, SystemClock, ZoneIndex};
use nexus_zone::backup::{Changes, Recorder};
use nexus_zone::{Access, LocalZone, Truncation, Wal, ZoneConfig, ZoneParts};

use super::backup::remote::history::{KEEP_FILE, Keep};
use super::backup::{local, remote};
use super::data_dir::{DataDir, Layout, has_zones};
use super::simulation::Simulation;
use super::stores::{StoreList, StoreOpener, staging};
use super::{root_zone, tuning};
use crate::config::{Config, MetastoreKind};
use crate::error::{Error, Result};

/// What a volume is opened for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// Normal use.
    Serve,
    /// A read-only check, or the view of a backup.
    Check,
    /// Reading a volume whose disk has no room to open it for writing.
    OutOfSpace,
    /// Planning a repair: a damaged WAL is read up to the damage.
    PlanRepair,
    /// Applying a repair: the WAL is flushed to the metastore, and no requests are served.
    Repair,
}

/// A volume's storage after recovery.
pub(super) struct Storage {
    pub clock: Arc<dyn Clock>,
    pub content: Arc<SegmentStore>,
    pub stores: StoreOpener,
    pub metastore: Arc<dyn Metastore>,
    pub wal: Arc<Wal>,
    /// What a repair cuts off a damaged WAL.
    pub truncation: Option<Truncation>,
    pub root: Arc<LocalZone>,
    pub remote_backup: Option<remote::Parts>,
    /// In a volume without remote backups, so that it can begin them.
    pub recorder: Option<Arc<Recorder>>,
    pub local_backup: Option<local::Parts>,
}

/// Refuses a volume that needs a feature that this build lacks. Such a volume must not be opened in part: content
/// that only a missing zone refers to would be deleted as garbage, and content in a missing store reported as lost.
pub(super) fn check_features(dir: &DataDir) -> Result<()> {
    let missing = |need, feature| Err(Error::missing_feature(dir.path().display().to_string(), need, feature));
    if !cfg!(feature = "cluster") && has_zones(dir.path()) {
        return missing("replicated zones", "cluster");
    }
    if !cfg!(feature = "cloud") && (dir.identity().cloud.is_some() || !StoreList::load(dir.path())?.stores().is_empty())
    {
        return missing("a store outside the data directory", "cloud");
    }
    Ok(())
}

/// Opens the storage of the volume in `dir`, creating what a new volume lacks.
pub(super) fn recover(
    dir: &DataDir,
    config: &Config,
    purpose: Purpose,
    simulation: Option<&Simulation>,
) -> Result<Storage> {
    check_features(dir)?;
    let (path, identity, layout) = (dir.path(), dir.identity(), Layout::of(dir.path()));
    let (is_serving, is_durable) = (purpose == Purpose::Serve, !identity.is_ephemeral());
    let is_view = layout.view().exists();
    if is_view && purpose != Purpose::Check {
        return Err(Error::ReadOnly(path.to_owned()));
    }
    if !is_durable {
        root_zone::clear(&layout)?;
    }
    let memory = tuning::memory_plan(config);
    let real = || Simulation {
        disk: Arc::new(RealDisk::new()),
        clock: Arc::new(SystemClock),
        content: tuning::content_config_for(identity.drivers, config),
        wal: tuning::wal_config(config),
        zone: ZoneConfig {
            memtable_bytes: tuning::memtable_bytes(memory.pending / 3),
            cache_bytes: memory.inode_cache,
            ..ZoneConfig::default()
        },
    };
    let Simulation { disk, clock, content, wal: wal_config, zone } = simulation.cloned().unwrap_or_else(real);

    let mut stores = StoreOpener::new(dir, config, memory.content, is_serving)?;
    let objects = stores.open_default(dir, config, disk.clone())?;
    let content_config = ContentConfig {
        writer: identity.writer,
        restored_below: layout.restored_below()?,
        look_only: !is_serving,
        fsync_uploads: config.store_fsync != FsyncLevel::Local,
        ..content
    };
    let content = SegmentStore::open(disk.clone(), objects.clone(), clock.clone(), path, content_config)
        .map_err(failed(path, "open the content store"))?;
    if is_serving && is_durable {
        allow_nested_checksums(dir, &content);
    }
    stores.mount_added(dir, config, &content)?;
    if let Some(location) = &identity.cloud
        && is_view
        && stores.list.stores().is_empty()
    {
        // The objects of a zone's store have this store's id.
        let mounted = content.mount_store(staging::ID, objects, tuning::shape(FsyncLevel::Store, location));
        mounted.map_err(failed(path, "open the store"))?;
    }
    if staging::path(path).exists() {
        staging::mount(path, disk.clone(), &content).map_err(failed(path, "open the staging store"))?;
    }

    let metastore_access = if purpose == Purpose::OutOfSpace { Access::ReadOnly } else { Access::ReadWrite };
    let mut metastore = root_zone::open_metastore(dir, &layout, &disk, &memory, metastore_access)?;
    let has_local_backup = is_durable && identity.drivers.metastore == MetastoreKind::Redb && simulation.is_none();
    let local_backup = match has_local_backup && is_serving {
        true => local::Parts::open(&layout, identity.id, &mut metastore, tuning::is_small(config))
            .inspect_err(|error| tracing::warn!("local metadata backups are off until the next start: {error}"))
            .ok(),
        false => None,
    };
    let mut remote_backup = None;
    let mut recorder = None;
    if is_serving && is_durable {
        match stores.connector.connection(remote::backup_store(path)?) {
            Some(store) => {
                remote_backup = remote::Parts::open(dir, config, store, &mut metastore, &mut stores.warnings)?
            }
            None => metastore = recorder.insert(Arc::new(Recorder::new(metastore, Changes::all()))).clone(),
        }
    }

    let (wal, truncation) = match purpose {
        // A WAL that zones share is never truncated: other members rely on the entries that this node acknowledged.
        Purpose::PlanRepair | Purpose::Repair if !has_zones(path) => LocalZone::applied(&*metastore)
            .and_then(|applied| Wal::open_damaged(disk, &layout.log, content.clone(), wal_config, applied)),
        _ => Wal::open(disk, &layout.log, content.clone(), wal_config).map(|wal| (wal, None)),
    }
    .map_err(failed(path, "open the WAL"))?;
    if purpose == Purpose::Repair && truncation.is_some() {
        copy_damaged_wal(&layout.log)?;
    }
    let is_writable = matches!(purpose, Purpose::Serve | Purpose::Repair);
    if has_local_backup && is_writable {
        local::keep(&layout, &wal).map_err(failed(path, "read the local metadata backups"))?;
    }

    let zone_config = ZoneConfig { access: if is_writable { Access::ReadWrite } else { Access::ReadOnly }, ..zone };
    let parts = ZoneParts { zone: ZoneIndex(0), log: wal.clone(), metastore: metastore.clone(), clock: clock.clone() };
    let root = Arc::new(root_zone::open_zone(dir, parts, zone_config)?);
    Ok(Storage { clock, content, stores, metastore, wal, truncation, root, remote_backup, recorder, local_backup })
}

/// Lets the content store nest its checksum files once it has many, which raises the volume's format.
fn allow_nested_checksums(dir: &DataDir, content: &SegmentStore) {
    let path = dir.path().to_owned();
    let format = dir.format().clone();
    let has_remote_store = dir.identity().cloud.is_some();
    let prepare = move || {
        // From format 3 on, a volume with backups must say how long it keeps them. So far it has kept the newest.
        if !format.allows_earlier_backups() && has_remote_store && !path.join(KEEP_FILE).exists() {
            Keep::NEWEST.write(&path)?;
        }
        format.allow_nested_checksums()
    };
    let nesting = Nesting { flat_files: tuning::flat_checksum_files(), prepare: Box::new(prepare) };
    checksum_transfer::allow_nesting(content, nesting);
}

/// Returns a function that wraps the error of a step of opening the volume at `path`.
pub(super) fn failed(path: &Path, step: &str) -> impl FnOnce(nexus_kernel::Error) -> Error {
    move |error| Error::kernel(path, format!("{step} in {}", path.display()), error)
}

/// Copies a damaged log beside itself, before it is cut.
fn copy_damaged_wal(log: &Path) -> Result<()> {
    let copy = unused_name(log);
    let copied = || -> std::io::Result<()> {
        fs::create_dir(&copy)?;
        for entry in fs::read_dir(log)? {
            let entry = entry?;
            if entry.path().extension().is_some_and(|extension| extension == "log") {
                fs::copy(entry.path(), copy.join(entry.file_name()))?;
            }
        }
        Ok(())
    };
    match copied() {
        // All of it may be missing.
        Err(error) if log.exists() => {
            let _ = fs::remove_dir_all(&copy);
            Err(Error::io(format!("copy {} before the repair; nothing was changed", log.display()), error))
        }
        _ => Ok(()),
    }
}

/// Where the copy of what is to be repaired goes.
pub(super) fn unused_name(original: &Path) -> PathBuf {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let base = format!("{}.before-repair-{seconds}", original.display());
    let names = (1u32..).map(|number| PathBuf::from(format!("{base}.{number}")));
    let free = std::iter::once(PathBuf::from(&base)).chain(names).find(|path| !path.exists());
    free.unwrap_or_else(|| PathBuf::from(&base))
}
