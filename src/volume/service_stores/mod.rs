//! [`ServiceStores`]: the record store and the cache store of a volume's services.
//!
//! Nothing is created or connected to before a service asks for it.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_drivers::cache_store::{MemoryCacheStore, RedisCacheStore};
use nexus_drivers::record_store::{PostgresRecordStore, SqliteRecordStore};
use nexus_kernel::ports::cache_store::{CacheStore, NullCacheStore};
use nexus_kernel::ports::record_store::RecordStore;
use nexus_kernel::{Error, Result, SystemClock};
use parking_lot::Mutex;

use super::atomic_file::create_private_dir;
use super::data_dir::{DataDir, Layout};
use crate::config::{CacheStoreLocation, RecordStoreLocation, ServiceStoreConfig};

/// The size limit of the cache store `memory`.
const MEMORY_CACHE_BYTES: usize = 16 << 20;

/// The stores of one volume's services.
pub(crate) struct ServiceStores {
    /// `None` for a volume that is empty at each mount, whose services must forget everything too.
    layout: Option<Layout>,
    /// The record store, unless that is the embedded database.
    server: Option<Arc<dyn RecordStore>>,
    embedded: Mutex<Option<Arc<SqliteRecordStore>>>,
    cache: Arc<dyn CacheStore>,
    /// Whether the cache store is a server, which other nodes may share.
    pub(super) has_cache_server: bool,
}

impl ServiceStores {
    /// Fails if a URL or a file that it names is invalid, but not if a server is unreachable.
    pub(super) fn new(dir: &DataDir, config: &ServiceStoreConfig) -> Result<ServiceStores> {
        let server: Option<Arc<dyn RecordStore>> = match &config.record_store {
            RecordStoreLocation::Sqlite => None,
            RecordStoreLocation::Postgres(url) => Some(Arc::new(PostgresRecordStore::new(url)?)),
        };
        let cache: Arc<dyn CacheStore> = match &config.cache_store {
            CacheStoreLocation::None => Arc::new(NullCacheStore),
            CacheStoreLocation::Memory => Arc::new(MemoryCacheStore::new(MEMORY_CACHE_BYTES, Arc::new(SystemClock))),
            CacheStoreLocation::Redis(url) => Arc::new(RedisCacheStore::new(url)?),
        };
        let identity = dir.identity();
        let is_ephemeral =
            identity.drivers.are_ephemeral() || identity.cloud.as_ref().is_some_and(|store| store.url.is_volatile());
        let layout = (!is_ephemeral).then(|| Layout::of(dir.path()));
        let has_cache_server = matches!(config.cache_store, CacheStoreLocation::Redis(_));
        Ok(ServiceStores { layout, server, embedded: Mutex::default(), cache, has_cache_server })
    }

    /// Whether the record store is a server, which other nodes may share.
    #[cfg(feature = "services")]
    pub(super) fn has_server(&self) -> bool {
        self.server.is_some()
    }

    /// The record store. The first call creates or opens the embedded database, if that is the record store.
    pub(crate) fn records(&self) -> Result<Arc<dyn RecordStore>> {
        match &self.server {
            Some(server) => Ok(server.clone()),
            None => Ok(self.embedded()?),
        }
    }

    /// The cache store.
    pub(crate) fn cache(&self) -> Arc<dyn CacheStore> {
        self.cache.clone()
    }

    /// The directory for the services' files, which may not exist yet and must be created with mode 0700. `None` for a
    /// volume that is empty at each mount.
    pub(crate) fn state_dir(&self) -> Option<PathBuf> {
        self.layout.as_ref().map(Layout::services)
    }

    /// A number that changes whenever the embedded database may have, for as long as the volume is open.
    pub(super) fn embedded_version(&self) -> u64 {
        self.embedded.lock().as_ref().map_or(0, |store| store.commits())
    }

    /// Lets `read` read a consistent copy of the embedded database, which is empty if there is none. A database that is
    /// left from before the volume used a server is copied too.
    pub(super) fn copy_embedded<T>(&self, read: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
        match self.layout.as_ref().is_some_and(|layout| layout.records().exists()) {
            true => self.embedded()?.copy(read),
            false => read(&mut io::empty()),
        }
    }

    fn embedded(&self) -> Result<Arc<SqliteRecordStore>> {
        let mut slot = self.embedded.lock();
        let store = match (slot.take(), &self.layout) {
            (Some(store), _) => store,
            (None, None) => Arc::new(SqliteRecordStore::open_in_memory()?),
            (None, Some(layout)) => {
                let dir = layout.services();
                create_private_dir(&dir)
                    .map_err(|error| Error::from_io(format!("create {}", dir.display()), &error))?;
                Arc::new(SqliteRecordStore::open(&layout.records())?)
            }
        };
        Ok(slot.insert(store).clone())
    }
}

#[cfg(test)]
mod tests;
