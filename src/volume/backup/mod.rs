//! [`BackupManager`]: the two kinds of metadata backup that an open volume maintains.
//!
//! [`remote`] backups go to the default store and survive the loss of this machine. [`local`] backups stay in the data
//! directory and survive damage to the metastore. Both are chains of one full and several incremental backups
//! ([`chain_state`]), kept in a [`repository`].

pub(super) mod chain_state;
pub(super) mod local;
pub(crate) mod lost_files;
pub(crate) mod remote;
pub(super) mod repository;

use std::sync::{Arc, Weak};
use std::time::Duration;

use nexus_kernel::util::interrupt::run_detached;
use nexus_kernel::util::worker::{Stop, Worker};
use parking_lot::Mutex;

use self::local::LocalBackups;
use self::remote::Backups;
use self::remote::zones::SharedZones;
use super::data_dir::Layout;
use super::engine::Engine;
use super::service_stores::ServiceStores;
use crate::config::BackupTimes;
use crate::error::Result;

/// How long an explicit request for a backup waits.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Owns a volume's metadata backups and the threads that make them.
pub(super) struct BackupManager {
    workers: Mutex<Vec<Worker>>,
    remote: Option<Arc<Backups>>,
    local: Option<Arc<LocalBackups>>,
    engine: Arc<Engine>,
}

impl BackupManager {
    /// Starts the backup threads. Must be called before the garbage collector starts, so that it deletes nothing that
    /// the newest remote backup refers to.
    pub fn start(
        engine: Arc<Engine>,
        remote: Option<remote::Parts>,
        local: Option<Arc<LocalBackups>>,
        services: Arc<ServiceStores>,
        shared: Option<Weak<dyn SharedZones>>,
        schedule: BackupTimes,
    ) -> Result<BackupManager> {
        let remote = remote.map(|parts| Arc::new(Backups::new(parts, &engine, services, shared)));
        let mut workers = Vec::new();
        if let Some(remote) = &remote {
            if schedule == BackupTimes::Fsync {
                let remote = remote.clone();
                engine.fs.back_up_with(Box::new(move || {
                    let remote = remote.clone();
                    // The backup continues if the caller is killed, because other callers may share it.
                    run_detached(move || remote.ensure()).unwrap_or(Err(nexus_kernel::Error::Interrupted))
                }));
            }
            if let Some(interval) = schedule.every() {
                workers.push(remote.start(interval).map_err(|error| engine.error("back up the metadata of", error))?);
            }
        }
        if let Some(local) = &local {
            local::keep_format(engine.path());
            workers.push(local.start().map_err(|error| engine.error("back up the metadata of", error))?);
        }
        Ok(BackupManager { workers: Mutex::new(workers), remote, local, engine })
    }

    /// The remote backups, if the volume makes any.
    pub fn remote(&self) -> Option<&Backups> {
        self.remote.as_deref()
    }

    /// The remote backups, for another thread.
    pub fn shared_remote(&self) -> Option<Arc<Backups>> {
        self.remote.clone()
    }

    /// Makes a remote backup of the current metadata, if the volume makes any.
    pub fn back_up(&self) -> Result<()> {
        let Some(remote) = &self.remote else { return Ok(()) };
        remote.make(&Stop::after(REQUEST_TIMEOUT)).map_err(|error| self.engine.error("back up the metadata of", error))
    }

    /// Uploads all pending content and backs it up, if the volume makes remote backups.
    pub fn finish(&self, timeout: Duration) -> Result<()> {
        let Some(remote) = &self.remote else { return Ok(()) };
        // A periodic backup that still waits would only be superseded.
        self.stop();
        tracing::info!("waiting up to {} s for the last uploads and their backup", timeout.as_secs());
        remote.finish(timeout).map_err(|error| self.engine.error("back up", error))
    }

    /// Reads the local backups. Returns a description of the damage, if there is any.
    pub fn verify_local(&self) -> Option<String> {
        let (layout, problem) = (Layout::of(self.engine.path()), "the second copy of the metadata cannot be read");
        match &self.local {
            Some(local) => local.verify().err().map(|error| format!("{problem} ({error}); it is being recreated")),
            None if layout.rescue.exists() => local::verify(&layout).err().map(|error| {
                format!("{problem} ({error}); remove {}, and the next mount recreates it", layout.rescue.display())
            }),
            None => None,
        }
    }

    /// Stops the backup threads.
    pub fn stop(&self) {
        self.workers.lock().clear();
    }

    /// Makes the final backups and saves the chain state. The root zone must be closed, and the WAL still open.
    pub fn close(&self) -> Result<()> {
        if let Some(remote) = &self.remote {
            remote.close().map_err(|error| self.engine.error("save the backup state of", error))?;
        }
        if let Some(local) = &self.local {
            local.close();
        }
        Ok(())
    }
}
