//! [`Parts`]: the setup of remote backups that precedes opening the root zone.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_kernel::util::state_file;
use nexus_kernel::{Metastore, StoreId};
use nexus_zone::backup::Recorder;

use super::delete_in_background;
use super::history::{self, History, KEEP_FILE, Keep};
use crate::config::{BackupTimes, Config};
use crate::error::{Error, Result};
use crate::volume::backup::chain_state::{Chain, forget, record_time, take_state};
use crate::volume::backup::client::Connection;
use crate::volume::backup::policy::KeepPolicy;
use crate::volume::backup::repository::BackupRepository;
use crate::volume::data_dir::{DataDir, Layout};

/// The file with the id of the added store that holds the backups of a volume whose default store is local.
pub(crate) const STORE_FILE: &str = "backup.store";
/// The file that lists the stores which a volume restored from a copy only reads.
pub(crate) const UNCLAIMED_FILE: &str = "stores.unclaimed";

/// The store that holds the backups of the volume in `data`, if that store is remote.
pub(crate) fn backup_store(data: &Path) -> Result<StoreId> {
    let id = state_file::read(&data.join(STORE_FILE), |bytes| String::from_utf8_lossy(bytes).trim().parse());
    Ok(StoreId(id.map_err(|error| Error::io("find the store of the backups", error))?.unwrap_or(0)))
}

/// The parts of the remote backups that are set up before the root zone opens.
pub(crate) struct Parts {
    pub store: Connection,
    pub repository: BackupRepository,
    pub recorder: Arc<Recorder>,
    pub chain: Chain,
    pub dir: PathBuf,
    pub volume: [u8; 16],
}

impl Parts {
    /// The parts of backups that start with a full one.
    pub(crate) fn new(dir: &DataDir, store: Connection, recorder: Arc<Recorder>) -> Result<Parts> {
        let scratch = Layout::of(dir.path()).cache_of(store.id);
        let repository = BackupRepository::new(store.objects.clone(), store.is_plain, &scratch);
        let repository = repository.map_err(|why| Error::refused("store_backup", why))?;
        let volume = dir.identity().id;
        Ok(Parts { store, repository, recorder, chain: Chain::default(), dir: dir.path().to_owned(), volume })
    }

    /// Loads the chain state and wraps `metastore` in a change recorder. If backups are turned off, deletes the
    /// existing ones and returns `None`.
    pub(crate) fn open(
        dir: &DataDir,
        config: &Config,
        store: Connection,
        metastore: &mut Arc<dyn Metastore>,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Parts>> {
        let path = dir.path();
        let layout = Layout::of(dir.path());
        let failed = |error| Error::kernel(path, format!("load the state of the backups in {}", path.display()), error);
        match config.keep_backups().and_then(KeepPolicy::decode).map(Keep::Chosen) {
            Some(keep) if Keep::read(path).ok().flatten().as_ref() != Some(&keep) => {
                keep.write(path).map_err(failed)?
            }
            None if !dir.is_finished() && !path.join(KEEP_FILE).exists() => {
                Keep::Default.write(path).map_err(failed)?
            }
            _ => {}
        }
        if config.store_backup == BackupTimes::Never {
            // This may refuse, so it comes before the saved state is taken, which deletes it.
            warnings.extend(check_deletion(path)?);
        }
        let (chain, changes) = take_state(&layout.backup, &**metastore).map_err(failed)?;
        let parts = Parts::new(dir, store, Arc::new(Recorder::new(metastore.clone(), changes)))?;
        if config.store_backup == BackupTimes::Never {
            forget(&path.join(history::FILE)).map_err(failed)?;
            forget(&path.join(super::checks::FILE)).map_err(failed)?;
            record_time(&layout, None);
            delete_in_background(parts.repository);
            return Ok(None);
        }
        *metastore = parts.recorder.clone();
        Ok(Some(Parts { chain, ..parts }))
    }
}

/// Refuses to delete backups that the user has asked to keep. Otherwise returns warnings about what is deleted.
fn check_deletion(data: &std::path::Path) -> Result<Vec<String>> {
    let (may_have_backups, takeover) = match History::read(data) {
        Ok(history) => (!history.retention.backups.is_empty(), history.retention.takeover),
        Err(error) => {
            tracing::warn!("{error}; assuming that the store has backups");
            (true, None)
        }
    };
    let mut warnings = Vec::new();
    if may_have_backups {
        if !Keep::read(data).is_ok_and(|keep| keep.is_none_or(|keep| keep == Keep::Default || keep == Keep::NEWEST)) {
            let why =
                "`none` would delete the backups that are kept for a set time: add `--keep-backups 0s` to allow that";
            return Err(Error::refused("store_backup", nexus_errors::error!(Conflict, "{why}")));
        }
        warnings.push("--store-backup none deletes all of the volume's backups".to_owned());
    }
    if takeover.is_some_and(|takeover| takeover.is_reversible) {
        warnings.push("without backups, nothing is kept for the store's previous owner any more".to_owned());
    }
    Ok(warnings)
}
