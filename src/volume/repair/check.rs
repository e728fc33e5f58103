//! Checking a volume that no daemon has open.

use crate::config::{Config, MetastoreKind};
use crate::error::{Error, Result};
use crate::volume::Volume;
use crate::volume::backup::local;
use crate::volume::check::CheckReport;
use crate::volume::data_dir::{DataDir, Layout};

/// Checks the volume at `config.data`, with what its log is ahead of its metastore, and
/// changes no content and no metadata; `deep` reads everything. Damage that keeps the volume from being opened is
/// [`Error::Damaged`].
pub fn offline(config: &Config, deep: bool) -> Result<CheckReport> {
    let folder = DataDir::open(&config.data)?;
    if folder.identity().is_ephemeral() {
        let checked = "it was in memory, so nothing of it is left".to_owned();
        return Ok(CheckReport { findings: Vec::new(), checked });
    }
    if deep && folder.is_finished() && folder.identity().drivers.metastore == MetastoreKind::Redb {
        let path = folder.path();
        let found = local::problem(&Layout::of(path));
        if let Some(problem) = found.map_err(|error| Error::kernel(path, "check the metadata", error))? {
            return Err(Error::Damaged { path: path.to_owned(), problem });
        }
    }
    Volume::open_to_check(folder, config)?.check(deep)
}
