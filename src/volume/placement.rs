//! [`PlacementManager`]: chooses the store for new content, and migrates existing content between stores.

use std::sync::Arc;

use nexus_content::{Migrated, ReclaimConfig};
use nexus_errors::combinations::{self, Operation, Situation};
use nexus_errors::{CodedError, error};
use nexus_kernel::model::{FsyncLevel, Placement};
use nexus_kernel::{FileId, Ino, Zone, ZoneIndex};

use super::engine::Engine;
use super::gc::GarbageCollector;
use super::store_manager::StoreManager;
use super::tuning;
use crate::config::fsync_name;
use crate::error::{Error, Result};

/// The maximum number of bytes that one migration step moves.
const MIGRATE_STEP_BYTES: u64 = 32 << 20;
/// Backpressure: a migration first uploads while more than this many bytes are waiting for the target store.
const MAX_PENDING_BYTES: u64 = 256 << 20;

/// Assigns files and directories to stores.
pub struct PlacementManager {
    stores: Arc<StoreManager>,
    gc: Arc<GarbageCollector>,
    engine: Arc<Engine>,
}

impl PlacementManager {
    pub(super) fn new(engine: Arc<Engine>, stores: Arc<StoreManager>, gc: Arc<GarbageCollector>) -> PlacementManager {
        PlacementManager { stores, gc, engine }
    }

    /// Returns the name of the store for new content of a file or directory, and the name of its fsync level.
    pub fn get(&self, file: FileId) -> Result<(String, &'static str)> {
        let placement =
            self.engine.fs.placement(file).map_err(|error| self.engine.error("look up a file in", error))?;
        let name = self.stores.list().name(placement.store).unwrap_or("a store that is gone").to_owned();
        Ok((name, fsync_name(placement.fsync)))
    }

    /// Sets the store and the fsync level for new content of `files`; `None` leaves a value unchanged. New entries of a
    /// directory inherit its placement. Returns the number of files that changed.
    pub fn set(&self, files: &[FileId], store: Option<&str>, fsync: Option<FsyncLevel>) -> Result<u64> {
        let engine = &self.engine;
        engine.check_writable()?;
        if files.iter().any(|file| engine.fs.router().zone(file.zone()).is_ok_and(|zone| zone.is_read_only())) {
            return Err(Error::refused(
                "cannot place",
                error!(ReadOnly, "the path is in a snapshot, which never changes"),
            ));
        }
        // The lock keeps the store from being removed meanwhile.
        let stores = self.stores.list();
        let store = store.map(|name| stores.require(name)).transpose()?;
        let set = |file| -> nexus_kernel::Result<bool> {
            let before = engine.fs.placement(file)?;
            let after = Placement { store: store.unwrap_or(before.store), fsync: fsync.unwrap_or(before.fsync) };
            engine.fs.place(file, after).map(|()| after != before)
        };
        let mut changed = 0;
        for file in files {
            match set(*file) {
                Ok(has_changed) => changed += u64::from(has_changed),
                // The file was deleted after the caller listed it.
                Err(nexus_kernel::Error::Stale) => {}
                Err(error) => return Err(engine.error("place content of", error)),
            }
        }
        Ok(changed)
    }

    /// Moves a batch of the content of `files` to `store`. Call it again with the same files while more is left.
    pub fn migrate(&self, files: &[FileId], store: &str) -> Result<Migrated> {
        let engine = &self.engine;
        engine.check_writable()?;
        if files.iter().any(|file| engine.fs.router().is_view(file.zone())) {
            let problem = error!(InvalidState, "the path is in a snapshot or branch").hint(
                "migrate the directory that it was made from, which also moves the content that they share; \
                 `nexus-fuse store rm` moves the rest",
            );
            return Err(Error::refused("cannot migrate", problem));
        }
        if files.iter().any(|file| file.zone() != ZoneIndex(0)) {
            let refused = |error: CodedError| Error::refused("cannot migrate", error.context("the path is in a zone"));
            combinations::check(Operation::Migrate, Situation::InZone).map_err(refused)?;
        }
        let failed = |error| engine.error("migrate content of", error);
        let target = self.stores.list().require(store)?;
        if engine.content.target(target) != target {
            let problem =
                error!(InvalidState, "store {store} takes no content, which goes to the store of the backups");
            return Err(Error::refused("cannot migrate", problem));
        }
        let reclaimer =
            engine.reclaimer(ReclaimConfig { idle_seal_ms: 0, idle_seal_bytes: 1, ..tuning::reclaim_config() });
        // Content that waits for upload takes space on this disk.
        while engine.content.unsealed_bytes_of(target) > MAX_PENDING_BYTES {
            if reclaimer.seal_once().map_err(failed)?.sealed == 0 {
                break;
            }
        }
        let zone: Arc<dyn Zone> = engine.root.clone();
        let inos: Vec<Ino> = files.iter().map(|file| file.ino()).collect();
        let mut migrated = reclaimer.migrate(&zone, &inos, target, MIGRATE_STEP_BYTES);
        // Deleting the old copies of what was already moved frees space on a full disk.
        if migrated == Err(nexus_kernel::Error::NoSpace) && self.gc.reclaim_own()? > 0 {
            migrated = reclaimer.migrate(&zone, &inos, target, MIGRATE_STEP_BYTES);
        }
        migrated.map_err(failed)
    }
}
