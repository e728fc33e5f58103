//! [`StoreManager`]: lists, adds, removes and limits the stores of an open volume.

mod claim;
mod usage;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nexus_drivers::object_store::TransferMemory;
use nexus_errors::{CodedError, error};
use nexus_history::catalog::Catalog;
use nexus_kernel::StoreId;
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::ports::object_store::StoreStats;
use parking_lot::{Mutex, MutexGuard};

use self::usage::StoreUsage;
use super::stores::cloud::Connector;
use super::stores::{NamedStore, StoreList, StoreOpener, resolve_symlinks};
use crate::config::{ByteSize, LimitsChange, StoreLimits, StoreLocation};
use crate::error::{Error, Result};
use crate::volume::backup::BackupManager;
use crate::volume::backup::remote::backup_store;
use crate::volume::data_dir::Layout;
use crate::volume::engine::Engine;
use crate::volume::gc::GarbageCollector;
use crate::volume::tuning;

/// A store counts as lagging once content has waited this long for it.
const LAGGING_AFTER: Duration = Duration::from_secs(60);

/// An added store and its current state.
#[derive(Clone, Debug)]
pub struct StoreState {
    /// The store's entry in the store list.
    pub store: NamedStore,
    /// Bytes that are waiting for upload to it.
    pub waiting_bytes: u64,
    /// Its request and bandwidth limits.
    pub limits: StoreLimits,
    /// Its request counters since the volume was opened.
    pub traffic: StoreStats,
}

/// Manages the object stores of an open volume.
pub struct StoreManager {
    list: Mutex<StoreList>,
    connector: Connector,
    memory: Arc<TransferMemory>,
    startup_warnings: Vec<String>,
    gc: Arc<GarbageCollector>,
    backups: Arc<BackupManager>,
    catalog: Arc<Catalog>,
    engine: Arc<Engine>,
}

impl StoreManager {
    pub(in crate::volume) fn new(
        opener: StoreOpener,
        engine: Arc<Engine>,
        gc: Arc<GarbageCollector>,
        backups: Arc<BackupManager>,
        catalog: Arc<Catalog>,
    ) -> StoreManager {
        let StoreOpener { list, connector, memory, warnings, .. } = opener;
        StoreManager {
            list: Mutex::new(list),
            connector,
            memory,
            startup_warnings: warnings,
            gc,
            backups,
            catalog,
            engine,
        }
    }

    /// The stores other than the default store.
    pub fn added(&self) -> Vec<StoreState> {
        let state = |store: &NamedStore| StoreState {
            waiting_bytes: self.engine.content.unsealed_bytes_of(store.id),
            limits: self.limits(store.id),
            traffic: self.engine.content.traffic(store.id).unwrap_or_default(),
            store: store.clone(),
        };
        self.list().stores().iter().map(state).collect()
    }

    /// The request counters of the default store; `None` if it is in the data directory.
    pub fn default_traffic(&self) -> Option<StoreStats> {
        self.engine.content.traffic(StoreId(0))
    }

    /// Bytes that are waiting for upload to the default store.
    pub fn default_waiting_bytes(&self) -> u64 {
        self.engine.content.unsealed_bytes_of(StoreId(0))
    }

    /// The memory budget for uploads and downloads in flight.
    pub fn transfer_memory(&self) -> &Arc<TransferMemory> {
        &self.memory
    }

    /// One message for each store that did not respond when the volume was opened.
    pub fn startup_warnings(&self) -> &[String] {
        &self.startup_warnings
    }

    /// The name of a store that a metadata backup has been waiting for for over a minute. Backups keep waiting for the
    /// default store, but go ahead without the content of an added store.
    pub fn lagging_store(&self) -> Option<String> {
        self.lagging_for(LAGGING_AFTER)
    }

    /// The directories of the volume's `file://` stores, with symlinks resolved.
    pub fn directories(&self) -> Vec<PathBuf> {
        let list = self.list();
        let locations = list.stores().iter().map(|store| &store.place).chain(&self.engine.dir.identity().cloud);
        locations.filter_map(|location| resolve_symlinks(location.url.folder()?).ok()).collect()
    }

    /// The names of added `memory://` stores that files have content in. After a restart, that content is lost.
    pub fn volatile_in_use(&self) -> Vec<String> {
        let stores = self.list().stores().to_vec();
        let is_used = |store: &NamedStore| self.usage(store.id).is_ok_and(|usage| usage.blob_bytes > 0);
        let volatile = stores.into_iter().filter(|store| store.place.url.is_volatile());
        volatile.filter(is_used).map(|store| store.name).collect()
    }

    /// The limits of a store. A store in the data directory has none.
    pub fn limits(&self, id: StoreId) -> StoreLimits {
        self.connector.limits(id).unwrap_or_default()
    }

    /// Changes a store's limits, now and for later mounts. Returns the resulting limits.
    pub fn set_limits(&self, name: &str, change: LimitsChange) -> Result<StoreLimits> {
        let mut list = self.list();
        let id = list.require(name)?;
        let Some(current) = self.connector.limits(id) else {
            return Err(refused(
                name,
                error!(InvalidState, "its content is in the data directory, so there is nothing to limit"),
            ));
        };
        let limits = change.apply_to(current);
        list.set_limits(id, limits)?;
        self.connector.set_limits(id, limits);
        Ok(limits)
    }

    /// Adds a store, now and for later mounts. It must be reachable and must not belong to another volume. Without
    /// `fencing`, the service need not support conditional writes.
    pub fn add(
        &self,
        name: &str,
        location: StoreLocation,
        fsync: FsyncLevel,
        limits: StoreLimits,
        fencing: bool,
    ) -> Result<()> {
        let engine = &self.engine;
        engine.check_writable()?;
        let mut list = self.list();
        let store = list.new_store(name, location.with_key_fingerprint()?, fsync, limits);
        let store = store.map_err(|problem| refused(name, problem))?;
        // The store is durably in the list before any content can go there.
        let opened = self.connector.add(&engine.dir, &mut list, &store, fencing)?;
        let mounted = engine.content.mount_store(store.id, opened.objects, tuning::shape(store.fsync, &store.place));
        mounted.map_err(|error| engine.error("mount a store of", error))
    }

    /// Removes a store that holds no content of the volume and that no placement names, and deletes the volume's
    /// ownership marker in it. Content that only snapshots and branches have is first moved to the default
    /// store. Returns a warning if backups were dropped, or the marker had to stay.
    pub fn remove(&self, name: &str) -> Result<Option<String>> {
        let engine = &self.engine;
        engine.check_writable()?;
        let id = match self.list().id(name) {
            Some(StoreId(0)) => {
                return Err(refused(
                    name,
                    error!(InvalidState, "the volume was made with it, so it cannot be removed"),
                ));
            }
            Some(id) if id == backup_store(engine.path())? => {
                return Err(refused(
                    name,
                    error!(InvalidState, "it has the volume's backups, so it cannot be removed"),
                ));
            }
            Some(id) => id,
            None => return Err(refused(name, error!(NotFound, "there is no such store"))),
        };
        if engine.zones.holds_everything() {
            return Err(refused(
                name,
                error!(Busy, "a zone that can't be opened may have content there").hint("see `nexus-fuse status`"),
            ));
        }
        usage::evacuate_zones(engine, id).map_err(|error| engine.error("move content of the zones of", error))?;
        // Garbage must not count as content.
        self.gc.reclaim_own()?;
        if self.usage(id)?.placed_inodes == 0 {
            if let Some((branch, path)) = usage::placed_in_branch(&self.catalog, engine, id)? {
                let problem = error!(Busy, "branch {branch:?} has files that are placed there, such as {path:?}")
                    .hint("place them elsewhere with `nexus-fuse place`, or remove the branch");
                return Err(refused(name, problem));
            }
            if usage::evacuate_history(engine, id)
                .map_err(|error| engine.error("move content of the snapshots of", error))?
            {
                self.gc.reclaim_own()?;
            }
        }
        self.check_unused(name, id)?;
        let dropped = self.drop_backups_in(name, id)?;
        let is_claimed = !self.is_unclaimed(id);
        let mut list = self.list();
        // Check again once no new content can go there.
        let unmounted = engine.content.unmount_store(id);
        let usage = self.usage(id);
        if !usage.as_ref().is_ok_and(|usage| *usage == StoreUsage::default())
            && let Some((objects, shape)) = unmounted
        {
            engine.content.mount_store(id, objects, shape).map_err(|error| engine.error("mount a store of", error))?;
            usage?;
            return Err(refused(name, error!(Busy, "something was written there just now").hint("try again")));
        }
        let url = list.stores().iter().find(|store| store.id == id).map(|store| store.place.url.to_string());
        // The list changes first, so that a later start never looks for a claim that is gone.
        list.remove(id)?;
        drop(list);
        // Another volume may use the location from now on, so a restore must not look for this store there.
        if let Err(error) = self.backups.back_up() {
            tracing::warn!("the metadata backups still name store {name}: {error}");
        }
        let released = match unmounted {
            Some((objects, _)) if is_claimed => nexus_kernel::block_on(objects.release()),
            _ => Ok(()),
        };
        self.connector.remove(id);
        self.remove_local_files(name, id);
        let unreleased = released.err().map(|error| release_warning(&url.unwrap_or_default(), &error));
        Ok(dropped.into_iter().chain(unreleased).reduce(|first, second| format!("{first}; {second}")))
    }

    /// Drops the earlier backups that have content in a store, and says so.
    fn drop_backups_in(&self, name: &str, id: StoreId) -> Result<Option<String>> {
        let Some(backups) = self.backups.remote() else { return Ok(None) };
        match backups.expire_users_of(id).map_err(|error| self.engine.error("expire backups of", error))? {
            Some(0) => Ok(None),
            Some(count) => {
                self.gc.reclaim_own()?;
                Ok(Some(format!("the oldest backups ({count}) needed it, and were dropped")))
            }
            None => {
                let problem = error!(Busy, "kept backups have content there")
                    .hint("wait until they expire, or shorten --keep-backups with `nexus-fuse store set`");
                Err(refused(name, problem))
            }
        }
    }

    /// Locks the store list. No store can be added or removed while the guard is held.
    pub(in crate::volume) fn list(&self) -> MutexGuard<'_, StoreList> {
        self.list.lock()
    }

    /// The name of a store that a metadata backup has been waiting for for longer than `delay`.
    pub(in crate::volume) fn lagging_for(&self, delay: Duration) -> Option<String> {
        let store = *self.backups.remote()?.late(delay).first()?;
        self.list().name(store).map(str::to_owned)
    }

    /// Shortens retries from now on, so that an outage does not delay closing the volume.
    pub(in crate::volume) fn begin_closing(&self) {
        self.connector.begin_closing();
    }

    fn usage(&self, id: StoreId) -> Result<StoreUsage> {
        usage::measure(&self.engine, id).map_err(|error| self.engine.error("look for content in", error))
    }

    fn check_unused(&self, name: &str, id: StoreId) -> Result<()> {
        let problem = match self.usage(id)? {
            StoreUsage { blob_bytes: 0, placed_inodes: 0 } => return Ok(()),
            StoreUsage { blob_bytes: 0, placed_inodes } => {
                error!(Busy, "{placed_inodes} files and directories are placed there")
                    .hint("place them elsewhere with `nexus-fuse place` first")
            }
            StoreUsage { blob_bytes, .. } => error!(Busy, "{} of content are there", ByteSize(blob_bytes))
                .hint("move them with `nexus-fuse migrate` first"),
        };
        Err(refused(name, problem))
    }

    /// Deletes the claim file and the cache of a removed store.
    fn remove_local_files(&self, name: &str, id: StoreId) {
        let layout = Layout::of(self.engine.path());
        let claim = std::fs::remove_file(layout.claim_of(id));
        let cache = std::fs::remove_dir_all(layout.cache_of(id));
        for (what, removed) in [("claim file", claim), ("cache", cache)] {
            if let Err(error) = removed
                && error.kind() != ErrorKind::NotFound
            {
                tracing::warn!("cannot remove the {what} of store {name}: {error}");
            }
        }
    }
}

fn refused(store: &str, why: CodedError) -> Error {
    Error::refused(format!("store {store}"), why)
}

/// Explains why the ownership marker at `url` was not deleted, and what to do about it.
fn release_warning(url: &str, error: &nexus_kernel::Error) -> String {
    match error {
        nexus_kernel::Error::Conflict => format!(
            "{url} still has objects that no file refers to, so it stays marked as this volume's: delete everything \
             under {url} before another volume uses it"
        ),
        error => format!(
            "{url} stays marked as this volume's, because the marker could not be deleted ({error}): delete the object \
             NEXUS in {url} before another volume uses it"
        ),
    }
}
