//! Checks a volume that is not open.

use crate::config::{Config, MetastoreKind};
use crate::error::{Error, Result};
use crate::volume::Volume;
use crate::volume::backup::local;
use crate::volume::check::CheckReport;
use crate::volume::data_dir::{DataDir, Layout};

/// Checks the volume at `config.data`, including changes that are only in its WAL, without changing content or
/// metadata. A `deep` check reads everything. Damage that prevents opening the volume is returned as
/// [`Error::Damaged`].
pub fn offline(config: &Config, deep: bool) -> Result<CheckReport> {
    let dir = DataDir::open(&config.data)?;
    if dir.identity().is_ephemeral() {
        let checked = "it was in memory, so nothing of it is left".to_owned();
        return Ok(CheckReport { findings: Vec::new(), checked });
    }
    if deep && dir.is_finished() && dir.identity().drivers.metastore == MetastoreKind::Redb {
        let path = dir.path();
        let found = local::problem(&Layout::of(path));
        if let Some(problem) = found.map_err(|error| Error::kernel(path, "check the metadata", error))? {
            return Err(Error::Damaged { path: path.to_owned(), problem });
        }
    }
    Volume::open_to_check(dir, config)?.check(deep)
}
