//! Backups: the rules that volumes and zones share, and [`BackupManager`], which makes those of an open volume.
//!
//! ```text
//! volume | zone -> take a state -> upload its content -> store it -> expire earlier ones -> delete objects
//!                     (clock)                          (repository)         (retention)
//!                                                            |-> listing -> mount --from, restore
//!                                                            '-> chains  -> verdict -> status, expiry, --list
//! ```
//!
//! A volume's [`remote`] backups go to a store and survive the loss of this machine. Its [`local`] backups stay in the
//! data directory and survive damage to the metastore. All are chains of one full and several incremental backups.
//!
//! For example, backup 1 is full, and 2 and 3 hold the changes since the one before. A file is deleted between 2 and 3.
//! Its content stays in the store until 1 and 2 have expired, and a stored backup says so. The objects of 1 and 2
//! themselves stay longer, because restoring 3 replays all three. They go once no kept backup builds on them.
//!
//! The code uses these terms:
//!
//! | Term | Meaning |
//! |---|---|
//! | kept | A backup that has not expired, and so can be restored |
//! | retained | A blob that no zone refers to, and that the collector may not delete until it is released |
//! | retired | An unused object for which the history has noted the last backup that may need it |
//! | released | A blob that no kept backup needs, so that the collector deletes it |
//! | copy | An object with content that another member of a zone wrote |
//! | held back | A zone whose state a backup could not take, so that it stays as an earlier backup has it |
//! | note | A backup without changes, which only records that others have expired |
//!
//! Backups, copies and content share one range of blob ids, in that order. Copies begin at
//! [`FIRST_COPY`](repository::FIRST_COPY), and content after `BlobId::BEFORE_CONTENT`.

#![cfg_attr(
    not(all(feature = "cloud", feature = "cluster")),
    allow(dead_code, reason = "some of the shared rules serve only stores or zones")
)]

pub(super) mod chain_state;
pub(super) mod chains;
pub(crate) mod client;
pub(crate) mod clock;
pub(crate) mod flaw;
pub(crate) mod index;
pub(crate) mod listing;
pub(super) mod local;
pub(crate) mod lost_files;
#[cfg(feature = "cluster")]
pub(super) mod manifest;
pub(crate) mod policy;
pub(crate) mod preload;
pub(crate) mod remote;
pub(super) mod repository;
pub(crate) mod retention;
pub(crate) mod verdict;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use nexus_errors::error;
use nexus_kernel::util::interrupt::run_detached;
use nexus_kernel::util::worker::{Stop, Worker};
use nexus_zone::backup::Recorder;
use parking_lot::Mutex;

use self::chains::Depth;
use self::client::Connection;
use self::local::LocalBackups;
use self::remote::Backups;
use self::remote::full_store::Expiry;
use self::remote::history::{KEEP_FILE, Keep};
use self::remote::zones::SharedZones;
use super::atomic_file::write_atomically;
use super::data_dir::Layout;
use super::engine::Engine;
use super::service_stores::ServiceStores;
use crate::config::BackupTimes;
use crate::error::{Error, Result};

/// How long an explicit request for a backup waits.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Owns a volume's metadata backups and the threads that make them.
pub(super) struct BackupManager {
    workers: Mutex<Vec<Worker>>,
    remote: OnceLock<Arc<Backups>>,
    /// For backups that begin while the volume is open.
    recorder: Option<Arc<Recorder>>,
    services: Arc<ServiceStores>,
    shared: Option<Weak<dyn SharedZones>>,
    schedule: BackupTimes,
    local: Option<Arc<LocalBackups>>,
    engine: Arc<Engine>,
}

impl BackupManager {
    /// Starts the backup threads. Must be called before the garbage collector starts, so that it deletes nothing that
    /// the newest remote backup refers to.
    pub(super) fn start(
        engine: Arc<Engine>,
        remote: Option<remote::Parts>,
        recorder: Option<Arc<Recorder>>,
        local: Option<Arc<LocalBackups>>,
        services: Arc<ServiceStores>,
        shared: Option<Weak<dyn SharedZones>>,
        schedule: BackupTimes,
    ) -> Result<BackupManager> {
        let mut workers = Vec::new();
        if let Some(local) = &local {
            local::keep_format(engine.path());
            workers.push(local.start().map_err(|error| engine.error("back up the metadata of", error))?);
        }
        let workers = Mutex::new(workers);
        let this =
            BackupManager { workers, remote: OnceLock::new(), recorder, services, shared, schedule, local, engine };
        if let Some(parts) = remote {
            this.start_remote(parts)?;
        }
        Ok(this)
    }

    fn start_remote(&self, parts: remote::Parts) -> Result<()> {
        let failed = |error| self.engine.error("back up the metadata of", error);
        let backups = Backups::new(parts, &self.engine, self.services.clone(), self.shared.clone()).map_err(failed)?;
        let remote = self.remote.get_or_init(|| Arc::new(backups));
        if self.schedule == BackupTimes::Fsync {
            let remote = remote.clone();
            self.engine.fs.back_up_with(Box::new(move || {
                let remote = remote.clone();
                // The backup continues if the caller is killed, because other callers may share it.
                run_detached(move || remote.ensure()).unwrap_or(Err(nexus_kernel::Error::Interrupted))
            }));
        }
        if let Some(interval) = self.schedule.every() {
            self.workers.lock().push(remote::schedule::start(remote.clone(), interval).map_err(failed)?);
        }
        Ok(())
    }

    /// Begins the backups of a volume that has made none, in an added store. That gets the local content too.
    pub(super) fn begin_in(&self, store: Connection) -> Result<()> {
        let engine = &self.engine;
        let failed = |error| engine.error("begin the backups of", error);
        let Some(recorder) = self.recorder.clone().filter(|_| self.schedule != BackupTimes::Never) else {
            let problem = error!(InvalidState, "the volume is in memory, or is mounted with `--store-backup none`");
            return Err(Error::refused("backups", problem));
        };
        let parts = remote::Parts::new(&engine.dir, store, recorder)?;
        if !engine.path().join(KEEP_FILE).exists() {
            Keep::Default.write(engine.path()).map_err(failed)?;
        }
        let id = parts.store.id;
        write_atomically(&engine.path().join(remote::STORE_FILE), format!("{id}\n").as_bytes()).map_err(failed)?;
        engine.content.redirect(nexus_kernel::StoreId(0), id).map_err(failed)?;
        self.start_remote(parts)
    }

    /// The remote backups, if the volume makes any.
    pub(super) fn remote(&self) -> Option<&Backups> {
        self.remote.get().map(|remote| &**remote)
    }

    /// The remote backups, for another thread.
    pub(super) fn shared_remote(&self) -> Option<Arc<Backups>> {
        self.remote.get().cloned()
    }

    /// Makes a remote backup of the current metadata, if the volume makes any.
    pub(super) fn back_up(&self) -> Result<()> {
        let Some(remote) = self.remote.get() else { return Ok(()) };
        let made = remote.hurry(|| remote.make(&Stop::after(REQUEST_TIMEOUT)));
        made.map_err(|error| self.engine.error("back up the metadata of", error))
    }

    /// Does as [`BackupManager::back_up`], after checking what that backup will depend on.
    pub(super) fn check_and_back_up(&self) -> Result<()> {
        let Some(remote) = self.remote.get() else { return Ok(()) };
        remote.check(Depth::Unread).map_err(|error| self.engine.error("check the backups of", error))?;
        self.back_up()?;
        let Some(loss) = remote.newest_loss() else { return Ok(()) };
        Err(self.engine.error("back up the metadata of", nexus_kernel::Error::Unavailable(loss)))
    }

    /// Runs `upload`, and again whenever it has failed on a full store that expiring backups could free.
    pub(super) fn with_room<T>(
        &self,
        expiry: Expiry,
        upload: impl Fn() -> nexus_kernel::Result<T>,
    ) -> nexus_kernel::Result<T> {
        self.remote.get().map_or_else(&upload, |remote| remote.with_room(expiry, &upload))
    }

    /// Makes a remote backup, and drops the earlier ones unless the user has set a time to keep them.
    pub(super) fn back_up_and_drop_default(&self) -> Result<()> {
        let Some(remote) = self.remote.get() else { return Ok(()) };
        remote
            .hurry(|| remote.make_and_drop_default())
            .map_err(|error| self.engine.error("back up the metadata of", error))
    }

    /// Uploads all pending content and backs it up, if the volume makes remote backups.
    pub(super) fn finish(&self, timeout: Duration) -> Result<()> {
        let Some(remote) = self.remote.get() else { return Ok(()) };
        // A periodic backup that still waits would only be superseded.
        self.stop();
        tracing::info!("waiting up to {} s for the last uploads and their backup", timeout.as_secs());
        remote.finish(timeout).map_err(|error| self.engine.error("back up", error))
    }

    /// Reads the local backups. Returns a description of the damage, if there is any.
    pub(super) fn verify_local(&self) -> Option<String> {
        let layout = Layout::of(self.engine.path());
        let problem = "the second copy of the metadata cannot be read";
        match &self.local {
            Some(local) => local.verify().err().map(|error| format!("{problem} ({error}); it is being recreated")),
            None if layout.rescue.exists() => local::verify(&layout).err().map(|error| {
                format!("{problem} ({error}); remove {}, and the next mount recreates it", layout.rescue.display())
            }),
            None => None,
        }
    }

    /// Stops the backup threads.
    pub(super) fn stop(&self) {
        self.workers.lock().clear();
    }

    /// Makes the final backups and saves the chain state. The root zone must be closed, and the WAL still open.
    pub(super) fn close(&self) -> Result<()> {
        if let Some(remote) = self.remote.get() {
            remote.close().map_err(|error| self.engine.error("save the backup state of", error))?;
        }
        if let Some(local) = &self.local {
            local.close();
        }
        Ok(())
    }
}
