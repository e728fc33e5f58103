//! [`Parts`]: what backups of a volume are made of, brought together when it is opened.

use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::{Metastore, ObjectStore};
use nexus_zone::backup::Recorder;

use super::forget_all;
use crate::config::{BackupTimes, Config};
use crate::error::{Error, Result};
use crate::volume::backup::chain_state::{Chain, recall};
use crate::volume::backup::repository::BackupRepository;
use crate::volume::data_dir::{DataDir, Layout};

/// A store without its cache.
pub struct UncachedStore {
    /// It.
    pub objects: Arc<dyn ObjectStore>,
    /// Whether it stores blobs as they are.
    pub is_plain: bool,
    /// Whether it has answered that no backup there is newer than the data folder.
    pub is_newest: bool,
}

/// What backups are made of, beside the volume's own parts.
pub(crate) struct Parts {
    pub repository: BackupRepository,
    pub recorder: Arc<Recorder>,
    pub chain: Chain,
    pub folder: PathBuf,
    pub volume: [u8; 16],
    /// The store has answered already that it has no newer ones than the folder knows of.
    pub is_newest: bool,
}

impl Parts {
    /// Of a volume that has its backups in `below`, if it is to have any. The metastore notes its changes from then on.
    pub fn open(
        folder: &DataDir,
        config: &Config,
        UncachedStore { objects, is_plain, is_newest }: UncachedStore,
        metastore: &mut Arc<dyn Metastore>,
    ) -> Result<Option<Parts>> {
        let (path, layout) = (folder.path(), Layout::of(folder.path()));
        let failed = |error| Error::kernel(path, format!("read {}", layout.backup.display()), error);
        let repository = BackupRepository::new(objects, is_plain, &layout.cache);
        let repository = repository.map_err(|problem| Error::Setting { place: "store_backup".to_owned(), problem })?;
        let (chain, changes) = recall(&layout.backup, &**metastore).map_err(failed)?;
        if config.store_backup == BackupTimes::Never {
            forget_all(repository);
            return Ok(None);
        }
        let recorder = Arc::new(Recorder::new(metastore.clone(), changes));
        *metastore = recorder.clone();
        let (folder, volume) = (path.to_owned(), folder.identity().id);
        Ok(Some(Parts { repository, recorder, chain, folder, volume, is_newest }))
    }
}
