//! Read-only, offline access to a replicated zone: its metastore plus the Raft log entries known to be committed.

use std::path::Path;
use std::sync::Arc;

use nexus_kernel::{Error, MetaRead, Metastore, Result, ZoneIndex};

use super::zone_dirs::{ZoneDirs, ZoneFiles};
use crate::cluster::raft::{Flusher, GroupLog, Metastores, NoopListener, Replica, ReplicaConfig};
use crate::wal::Wal;

/// A replicated zone read from disk without starting its Raft group.
pub struct StoredZone {
    replica: Replica,
}

/// Refuses to replace the metastore.
pub(crate) struct NoReplacement;

impl Metastores for NoReplacement {
    fn stage(&self) -> Result<Arc<dyn Metastore>> {
        Err(Error::ReadOnly)
    }

    fn promote(&self, _staged: &Arc<dyn Metastore>) -> Result<()> {
        Err(Error::ReadOnly)
    }
}

/// Lists the zones under `dir`: each one's index, its display name, and its files or the error from reading them.
pub fn stored_zones(dir: &Path) -> Result<Vec<(ZoneIndex, String, Result<ZoneFiles>)>> {
    let zone_dirs = ZoneDirs::new(dir.to_owned());
    let titled = |(index, files): (ZoneIndex, Result<ZoneFiles>)| {
        let (id, name) = zone_dirs.hints(index);
        let title = name.or_else(|| id.map(|id| id.to_string())).unwrap_or_else(|| format!("number {index}"));
        (index, title, files)
    };
    Ok(zone_dirs.list()?.into_iter().map(titled).collect())
}

impl StoredZone {
    /// Loads a zone from `metastore` and `log` without modifying either.
    pub fn open(
        index: ZoneIndex,
        files: &ZoneFiles,
        log: Arc<Wal>,
        metastore: Arc<dyn Metastore>,
    ) -> Result<StoredZone> {
        // The memtable cannot be flushed, so it must be unbounded.
        let config = ReplicaConfig { memtable_bytes: u64::MAX / 4, cache_bytes: 1 << 20 };
        let replica =
            Replica::open(files.record.member, 0, metastore, Arc::new(NoReplacement), Arc::new(NoopListener), config)?;
        let replica = if files.record.about.witness { replica.of_witness() } else { replica };
        let flusher = Flusher::start(log)?;
        let group = GroupLog::open(flusher.clone(), index);
        flusher.stop();
        let group = group?;
        let (state, applied) = (group.state(), replica.applied_state().applied);
        if applied < state.purged {
            return Err(Error::Corrupt("the metastore is missing, or older than the log".into()));
        }
        let from = applied.map_or(0, |at| at.index + 1);
        let to = state.committed.map_or(0, |at| at.index + 1);
        for entry in group.entries(from..to) {
            replica.apply(&entry)?;
        }
        Ok(StoredZone { replica })
    }

    /// Runs `read` on the zone's metadata.
    pub fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.replica.state().read(read)
    }
}
