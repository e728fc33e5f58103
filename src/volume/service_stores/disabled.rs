//! Stands in for the services' stores in a build without the `services` feature.
#![allow(dead_code, reason = "such a build has no service that uses a store")]

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::ports::cache_store::{CacheStore, NullCacheStore};
use nexus_kernel::ports::record_store::RecordStore;
use nexus_kernel::{Error, Result};

use super::data_dir::{DataDir, Layout};
use crate::config::ServiceStoreConfig;

/// No record store and no cache.
pub(crate) struct ServiceStores {
    layout: Layout,
}

impl ServiceStores {
    pub(super) fn new(dir: &DataDir, _: &ServiceStoreConfig) -> Result<ServiceStores> {
        Ok(ServiceStores { layout: Layout::of(dir.path()) })
    }

    pub(crate) fn records(&self) -> Result<Arc<dyn RecordStore>> {
        Err(missing_feature())
    }

    pub(crate) fn cache(&self) -> Arc<dyn CacheStore> {
        Arc::new(NullCacheStore)
    }

    pub(crate) fn state_dir(&self) -> Option<PathBuf> {
        None
    }

    pub(super) fn embedded_version(&self) -> u64 {
        0
    }

    pub(super) fn copy_embedded<T>(&self, read: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
        if self.layout.records().exists() { Err(missing_feature()) } else { read(&mut io::empty()) }
    }
}

fn missing_feature() -> Error {
    Error::Unavailable("this build has no record store: rebuild with the `services` feature of the nexus crate".into())
}
