//! [`Parts`]: the setup of remote backups that precedes opening the root zone.

use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::{Metastore, ObjectStore};
use nexus_zone::backup::Recorder;

use super::delete_in_background;
use crate::config::{BackupTimes, Config};
use crate::error::{Error, Result};
use crate::volume::backup::chain_state::{Chain, record_time, take_state};
use crate::volume::backup::repository::BackupRepository;
use crate::volume::data_dir::{DataDir, Layout};

/// A store without its cache.
pub struct UncachedStore {
    /// The store.
    pub objects: Arc<dyn ObjectStore>,
    /// Whether it stores blobs without compression or encryption.
    pub is_plain: bool,
    /// Whether it is known to hold no backup that is newer than the data directory.
    pub is_newest: bool,
}

/// The parts of the remote backups that are set up before the root zone opens.
pub(crate) struct Parts {
    pub repository: BackupRepository,
    pub recorder: Arc<Recorder>,
    pub chain: Chain,
    pub dir: PathBuf,
    pub volume: [u8; 16],
    /// Whether the store is known to hold no backup that is newer than the data directory.
    pub is_newest: bool,
}

impl Parts {
    /// Loads the chain state and wraps `metastore` in a change recorder. If backups are turned off, deletes the
    /// existing ones and returns `None`.
    pub fn open(
        dir: &DataDir,
        config: &Config,
        UncachedStore { objects, is_plain, is_newest }: UncachedStore,
        metastore: &mut Arc<dyn Metastore>,
    ) -> Result<Option<Parts>> {
        let (path, layout) = (dir.path(), Layout::of(dir.path()));
        let failed = |error| Error::kernel(path, format!("read {}", layout.backup.display()), error);
        let repository = BackupRepository::new(objects, is_plain, &layout.cache);
        let repository = repository.map_err(|why| Error::refused("store_backup", why))?;
        let (chain, changes) = take_state(&layout.backup, &**metastore).map_err(failed)?;
        if config.store_backup == BackupTimes::Never {
            record_time(&layout, None);
            delete_in_background(repository);
            return Ok(None);
        }
        let recorder = Arc::new(Recorder::new(metastore.clone(), changes));
        *metastore = recorder.clone();
        let (dir, volume) = (path.to_owned(), dir.identity().id);
        Ok(Some(Parts { repository, recorder, chain, dir, volume, is_newest }))
    }
}
