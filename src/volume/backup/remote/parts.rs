//! [`Parts`]: what backups of a volume are made of, brought together when it is opened.

use std::path::PathBuf;
use std::sync::Arc;

use nexus_kernel::Metastore;
use nexus_zone::backup::Recorder;

use super::{Chain, Shelf, forget_all, recall};
use crate::cloud::Below;
use crate::config::{BackupTimes, Config};
use crate::error::{Error, Result};
use crate::folder::{DataFolder, Layout};

/// What backups are made of, beside the volume's own parts.
pub(crate) struct Parts {
    pub shelf: Shelf,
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
        folder: &DataFolder,
        config: &Config,
        Below { objects, is_plain, is_newest }: Below,
        metastore: &mut Arc<dyn Metastore>,
    ) -> Result<Option<Parts>> {
        let (path, layout) = (folder.path(), Layout::of(folder.path()));
        let failed = |error| Error::kernel(path, format!("read {}", layout.backup.display()), error);
        let shelf = Shelf::over(objects, is_plain, &layout.cache);
        let shelf = shelf.map_err(|problem| Error::Setting { place: "store_backup".to_owned(), problem })?;
        let (chain, changes) = recall(&layout.backup, &**metastore).map_err(failed)?;
        if config.store_backup == BackupTimes::Never {
            forget_all(shelf);
            return Ok(None);
        }
        let recorder = Arc::new(Recorder::new(metastore.clone(), changes));
        *metastore = recorder.clone();
        let (folder, volume) = (path.to_owned(), folder.identity().id);
        Ok(Some(Parts { shelf, recorder, chain, folder, volume, is_newest }))
    }
}
