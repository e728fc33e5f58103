//! The `cloud` module of a build without that feature: every attempt to use a remote store fails with a clear error.

use std::sync::Arc;

use nexus_drivers::object_store::TransferMemory;
use nexus_kernel::StoreId;

use super::list::{DEFAULT_STORE, NamedStore, StoreList};
use super::opened::{Access, OpenedStore, check_local};
use crate::config::{Config, StoreLimits, StoreLocation};
use crate::error::{Error, Result};
use crate::volume::backup::client::Connection;
use crate::volume::data_dir::DataDir;

fn unsupported(store: impl std::fmt::Display) -> Error {
    Error::missing_feature(format!("store {store}"), "a store outside the data directory", "cloud")
}

/// Refuses a configuration that names a store.
pub(crate) fn prepare_new_volume(config: &Config) -> Result<Option<StoreLocation>> {
    match &config.cloud {
        Some(location) => Err(unsupported(&location.url)),
        None => check_local(config).map(|()| None),
    }
}

/// A connector that has no stores.
pub(in crate::volume) struct Connector;

impl Connector {
    pub(crate) fn new(_: &Config, _: Arc<TransferMemory>) -> Connector {
        Connector
    }

    pub(crate) fn open_default(&self, _: &DataDir, _: StoreLimits, _: Access) -> Result<OpenedStore> {
        Err(unsupported(DEFAULT_STORE))
    }

    pub(crate) fn open_added(&self, _: &DataDir, store: &NamedStore, _: Access) -> Result<OpenedStore> {
        Err(unsupported(&store.name))
    }

    pub(crate) fn add(&self, _: &DataDir, _: &mut StoreList, store: &NamedStore, _: bool) -> Result<OpenedStore> {
        Err(unsupported(&store.name))
    }

    pub(crate) fn connection(&self, _: StoreId) -> Option<Connection> {
        None
    }

    pub(crate) fn remove(&self, _: StoreId) {}

    pub(crate) fn limits(&self, _: StoreId) -> Option<StoreLimits> {
        None
    }

    pub(crate) fn set_limits(&self, _: StoreId, _: StoreLimits) {}

    pub(crate) fn begin_closing(&self) {}
}
