//! [`Connector`]: opens a volume's remote stores and owns their rate limiters.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_drivers::object_store::{Limiter, TransferMemory};
use nexus_errors::error;
use nexus_kernel::StoreId;
use parking_lot::Mutex;

use super::{TransferBudget, dir_store};
use crate::config::{Config, FENCING, NO_FENCING, StoreLimits, StoreLocation};
use crate::error::{Error, Result};
use crate::volume::backup::client::Connection;
use crate::volume::data_dir::{DataDir, Layout, id_text};
use crate::volume::stores::list::{DEFAULT_STORE, NamedStore, StoreList, check_no_overlap};
use crate::volume::stores::opened::{Access, OpenedStore};

/// Everything that the store manager needs from the `cloud` feature.
pub(in crate::volume) struct Connector {
    config: Config,
    memory: Arc<TransferMemory>,
    limiters: Mutex<BTreeMap<StoreId, Arc<Limiter>>>,
    connections: Mutex<BTreeMap<StoreId, Connection>>,
}

impl Connector {
    pub(crate) fn new(config: &Config, memory: Arc<TransferMemory>) -> Connector {
        Connector { config: config.clone(), memory, limiters: Mutex::default(), connections: Mutex::default() }
    }

    /// Opens the volume's default store.
    pub(crate) fn open_default(&self, dir: &DataDir, limits: StoreLimits, access: Access) -> Result<OpenedStore> {
        let share = self.share(limits);
        self.limiters.lock().insert(StoreId(0), share.limiter.clone());
        let location = super::default_location(dir, &self.config)?;
        self.open(dir, &self.config, (StoreId(0), &location), access, share)
    }

    /// Opens a store that is in the volume's list.
    pub(crate) fn open_added(&self, dir: &DataDir, store: &NamedStore, access: Access) -> Result<OpenedStore> {
        let share = self.share(store.limits);
        self.limiters.lock().insert(store.id, share.limiter.clone());
        self.open(dir, &self.config, (store.id, &store.place), access, share)
    }

    fn open(
        &self,
        dir: &DataDir,
        config: &Config,
        store: (StoreId, &StoreLocation),
        access: Access,
        share: TransferBudget,
    ) -> Result<OpenedStore> {
        let (opened, connection) = super::connect(dir, config, store, &Layout::of(dir.path()), access, share)?;
        self.connections.lock().insert(connection.id, connection);
        Ok(opened)
    }

    /// An open store without its cache; `None` for one in the data directory.
    pub(crate) fn connection(&self, id: StoreId) -> Option<Connection> {
        self.connections.lock().get(&id).cloned()
    }

    /// Validates and claims a new store, and records it in `list`.
    pub(crate) fn add(
        &self,
        dir: &DataDir,
        list: &mut StoreList,
        store: &NamedStore,
        fencing: bool,
    ) -> Result<OpenedStore> {
        let refused = |why| Error::refused(format!("store {}", store.name), why);
        let (layout, url) = (Layout::of(dir.path()), &store.place.url);
        if let Some(default) = &dir.identity().cloud {
            let endpoint = self.config.endpoint.clone().or_else(|| default.endpoint.clone());
            check_no_overlap(&store.place, DEFAULT_STORE, &StoreLocation { endpoint, ..default.clone() })
                .map_err(refused)?;
        }
        let created = dir_store::prepare(&store.place, dir.path())?;
        let owner = super::owner(dir.path(), &store.place)?;
        super::check_not_of_zone(&store.place, owner.as_deref())?;
        match owner {
            Some(owner) if owner != id_text(&dir.identity().id) => {
                return Err(refused(
                    error!(AlreadyExists, "volume {owner} has its content in {url}").hint("choose a separate prefix"),
                ));
            }
            // A claim file means that an earlier attempt to add this same store was interrupted.
            Some(_) if !layout.claim_of(store.id).exists() => {
                return Err(refused(
                    error!(
                        AlreadyExists,
                        "{url} is marked as this volume's, but by a store that was removed, or added after the \
                         restored backup"
                    )
                    .hint(format!(
                        "choose another prefix, or delete the object NEXUS in {url} if its content is not needed"
                    )),
                ));
            }
            Some(_) => {}
            None => super::try_changes(dir.path(), &store.place, fencing)?,
        }
        // The volume's own fencing option applies only to its default store.
        let config = Config { options: if fencing { FENCING } else { NO_FENCING }.to_owned(), ..self.config.clone() };
        let (share, access) = (self.share(store.limits), Access::Change { new: true });
        let opened = self.open(dir, &config, (store.id, &store.place), access, share.clone())?;
        list.add(store.clone())?;
        created.keep();
        self.limiters.lock().insert(store.id, share.limiter);
        Ok(opened)
    }

    /// Drops the limiter and the client of a store that was removed.
    pub(crate) fn remove(&self, id: StoreId) {
        self.limiters.lock().remove(&id);
        self.connections.lock().remove(&id);
    }

    /// The limits in force for a store; `None` for one in the data directory.
    pub(crate) fn limits(&self, id: StoreId) -> Option<StoreLimits> {
        self.limiters.lock().get(&id).map(|limiter| limiter.limits())
    }

    /// Applies new limits to a store.
    pub(crate) fn set_limits(&self, id: StoreId, limits: StoreLimits) {
        if let Some(limiter) = self.limiters.lock().get(&id) {
            limiter.set(limits);
        }
    }

    /// Shortens retries from now on, so that an outage does not delay closing the volume.
    pub(crate) fn begin_closing(&self) {
        self.limiters.lock().values().for_each(|limiter| limiter.begin_closing());
    }

    fn share(&self, limits: StoreLimits) -> TransferBudget {
        TransferBudget { limiter: Limiter::new(limits), memory: self.memory.share() }
    }
}
