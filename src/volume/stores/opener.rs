//! [`StoreOpener`]: opens a volume's stores during startup.

use std::sync::Arc;

use nexus_content::SegmentStore;
use nexus_drivers::object_store::{LocalDiskStore, MemoryStore, TransferMemory};
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{ObjectStore, StoreId};

use super::cloud::Connector;
use super::list::StoreList;
use super::opened::{Access, check_local};
use super::unclaimed;
use crate::config::compression_name;
use crate::config::last_mount::{LastMount, StoreFlag};
use crate::config::{ByteSize, Config, DEFAULT_STORE_CACHE, ObjectStoreKind, fsync_name};
use crate::error::{Error, Result};
use crate::volume::backup::remote::backup_store;
use crate::volume::data_dir::{DataDir, Layout};
use crate::volume::tuning;

/// The stores of a volume that is being opened. They pass to the store manager once the file system is up.
pub(in crate::volume) struct StoreOpener {
    pub list: StoreList,
    pub connector: Connector,
    pub memory: Arc<TransferMemory>,
    /// One message for each store that did not respond, and for each setting that was dropped.
    pub warnings: Vec<String>,
    is_writable: bool,
}

impl StoreOpener {
    /// Loads the store list. Transfers of all stores share `memory_bytes` of buffers. Stores are claimed only if
    /// `is_writable`.
    pub(crate) fn new(dir: &DataDir, config: &Config, memory_bytes: u64, is_writable: bool) -> Result<StoreOpener> {
        if dir.identity().drivers.object_store != ObjectStoreKind::Cloud {
            check_local(config)?;
        }
        let (list, memory) = (StoreList::load(dir.path())?, TransferMemory::new(memory_bytes));
        let connector = Connector::new(config, memory.clone());
        Ok(StoreOpener { list, connector, memory, warnings: Vec::new(), is_writable })
    }

    /// Opens the default store.
    pub(crate) fn open_default(
        &mut self,
        dir: &DataDir,
        config: &Config,
        disk: Arc<dyn Disk>,
    ) -> Result<Arc<dyn ObjectStore>> {
        match dir.identity().drivers.object_store {
            ObjectStoreKind::Local => {
                let store = LocalDiskStore::open(disk, &Layout::of(dir.path()).blobs);
                Ok(Arc::new(store.map_err(|error| failed(dir, "open the object store", error))?))
            }
            ObjectStoreKind::Memory => Ok(Arc::new(MemoryStore::new())),
            ObjectStoreKind::Cloud => {
                let limits = config.store_limits.apply_to(self.list.default_limits());
                if self.is_writable {
                    self.list.set_limits(StoreId(0), limits)?;
                }
                let opened = self.connector.open_default(dir, limits, self.access(!dir.is_finished()))?;
                if self.is_writable && dir.is_finished() {
                    self.warnings.extend(record_service(dir, config, opened.away.is_none()));
                }
                self.warnings.extend(opened.away);
                Ok(opened.objects)
            }
        }
    }

    /// Opens the added stores and registers them with the content store.
    pub(crate) fn mount_added(&mut self, dir: &DataDir, config: &Config, content: &SegmentStore) -> Result<()> {
        let of_backups = backup_store(dir.path())?;
        let unclaimed = unclaimed::read(dir.path()).map_err(|error| failed(dir, "open the stores", error))?;
        let redirect = |from| content.redirect(from, of_backups).map_err(|error| failed(dir, "mount a store", error));
        for store in self.list.stores() {
            let opened = match self.connector.open_added(dir, store, self.access(false)) {
                Err(error) if store.id != of_backups && Layout::of(dir.path()).view().exists() => {
                    self.warnings.push(format!("content in store {} cannot be read: {error}", store.name));
                    continue;
                }
                opened => opened?,
            };
            self.warnings.extend(opened.away);
            let mounted = content.mount_store(store.id, opened.objects, tuning::shape(store.fsync, &store.place));
            mounted.map_err(|error| failed(dir, "mount a store", error))?;
            if self.is_writable && unclaimed.contains(&store.id) {
                redirect(store.id)?;
                self.warnings.push(unclaimed::warning(&store.name));
            }
        }
        if self.connector.connection(of_backups).is_some() && self.is_writable {
            redirect(StoreId(0))?;
            self.warnings.extend(record_settings(dir, config)?);
        } else if config.keep_backups().is_some() && self.is_writable {
            self.warnings.push("--keep-backups has no effect, because this volume has no store for backups".to_owned());
        }
        Ok(())
    }

    fn access(&self, new: bool) -> Access {
        if self.is_writable { Access::Change { new } } else { Access::Look }
    }
}

/// Saves a new endpoint or region of the default store if it `is_claimed` there, and says what the next mount will use.
fn record_service(dir: &DataDir, config: &Config, is_claimed: bool) -> Option<String> {
    let recorded = dir.identity().cloud.as_ref()?;
    let endpoint = config.endpoint.clone().or_else(|| recorded.endpoint.clone());
    let region = config.region.clone().or_else(|| recorded.region.clone());
    let what = match (endpoint != recorded.endpoint, region != recorded.region) {
        (true, _) => "--endpoint",
        (false, true) => "--region",
        (false, false) => return None,
    };
    let why = match is_claimed.then(|| dir.format().set_service(endpoint, region)) {
        Some(Ok(())) => return Some(format!("the new {what} is saved, and later mounts use it too")),
        Some(Err(error)) => error.to_string(),
        None => "the store could not be claimed there".to_owned(),
    };
    Some(format!("the new {what} is not saved, so give it to the next mount too: {why}"))
}

/// Records the default store's settings for the next mount, and returns a warning for each that this one has dropped.
fn record_settings(dir: &DataDir, config: &Config) -> Result<Vec<String>> {
    let fsync = if config.store_fsync == FsyncLevel::Local { FsyncLevel::Local } else { FsyncLevel::Remote };
    let mut flags = vec![
        StoreFlag::backup(config.store_backup),
        StoreFlag {
            name: "--store-fsync",
            value: fsync_name(fsync).to_owned(),
            default: fsync_name(FsyncLevel::Remote).to_owned(),
        },
        StoreFlag {
            name: "--store-cache",
            value: ByteSize(config.store_cache).to_string(),
            default: ByteSize(DEFAULT_STORE_CACHE).to_string(),
        },
    ];
    if let Some(coding) = dir.identity().cloud.as_ref().map(|location| &location.coding) {
        let value = compression_name(config.store_compression.unwrap_or(coding.compression));
        flags.push(StoreFlag { name: "--store-compression", value, default: compression_name(coding.compression) });
        if let Some(key) = &coding.key {
            let value = config.store_key.as_ref().unwrap_or(&key.source).to_string();
            flags.push(StoreFlag { name: "--store-key", value, default: key.source.to_string() });
        }
    }
    let last = LastMount::read(dir.path()).map_err(|error| Error::io("load the store's settings", error))?;
    // A volume on a full disk must still mount.
    let unsaved =
        |error| vec![format!("cannot save the store's settings, so give them to the next mount too: {error}")];
    Ok(last.replace(dir.path(), &flags).unwrap_or_else(unsaved))
}

fn failed(dir: &DataDir, step: &str, error: nexus_kernel::Error) -> Error {
    Error::kernel(dir.path(), format!("{step} in {}", dir.path().display()), error)
}
