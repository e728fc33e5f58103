//! The state of a backup chain, and the file that preserves it while the volume is closed, so that the next backup can
//! be incremental. The saved state is valid for one start only: after a crash, the next backup is a full one.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use nexus_kernel::model::{decode, encode};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Error, Lsn, Metastore, Result, Table, Timestamp, model::keys};
use nexus_zone::backup::Changes;
use serde::{Deserialize, Serialize};

use crate::volume::atomic_file::write_atomically;
use crate::volume::data_dir::Layout;

/// A full backup and the incremental backups that build on it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Chain {
    /// The number of the newest backup, and the time of its state.
    pub newest: Option<(u64, Timestamp)>,
    /// The size of the full backup.
    pub full_bytes: u64,
    /// The total size of the incremental backups.
    pub increments_bytes: u64,
    /// The number of incremental backups.
    pub increments: u32,
    /// A hash of the configuration files in the newest backup.
    pub files: u64,
}

/// A chain ends when its incremental backups are larger than both its full backup and this.
const MIN_INCREMENTS_BYTES: u64 = 1 << 20;
/// A chain also ends after this many incremental backups, or after one per `FULL_BYTES_PER_INCREMENT` of the full
/// backup if that is more.
const MAX_INCREMENTS: u64 = 500;
const FULL_BYTES_PER_INCREMENT: u64 = 64 << 10;

impl Chain {
    /// The number of the backup that the next one builds on; `None` if the next one must be full.
    pub(super) fn base(&self) -> Option<u64> {
        let most = MAX_INCREMENTS.max(self.full_bytes / FULL_BYTES_PER_INCREMENT);
        let is_long =
            u64::from(self.increments) >= most || self.increments_bytes > self.full_bytes.max(MIN_INCREMENTS_BYTES);
        self.newest.map(|(number, _)| number).filter(|_| !is_long)
    }

    /// Returns the chain with one more backup. A full backup starts a new chain. `files` is the hash of its
    /// configuration files.
    pub(super) fn with(self, newest: (u64, Timestamp), bytes: u64, files: u64, is_incremental: bool) -> Chain {
        let newest = Some(newest);
        match is_incremental {
            true => Chain {
                newest,
                files,
                increments_bytes: self.increments_bytes + bytes,
                increments: self.increments + 1,
                ..self
            },
            false => Chain { newest, files, full_bytes: bytes, ..Chain::default() },
        }
    }
}

#[derive(Serialize, Deserialize)]
struct SavedState {
    chain: Chain,
    /// The last LSN that the metastore had applied.
    applied: Option<Lsn>,
    changes: Vec<u8>,
}

fn applied(metastore: &dyn Metastore) -> Result<Option<Lsn>> {
    let value = metastore.snapshot()?.get(Table::Sys, &keys::sys(APPLIED_KEY))?;
    value.map(|bytes| decode("applied", &bytes)).transpose()
}

/// The number of the last backup that this data directory knows of; 0 before the first.
pub(crate) fn last_number(path: &Path) -> Result<u64> {
    match fs::read_to_string(path) {
        Ok(text) => {
            text.trim().parse().map_err(|_| Error::Corrupt(format!("{} does not contain a number", path.display())))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(Error::from_io(format!("read {}", path.display()), &error)),
    }
}

/// Durably records a backup's number, before the backup is stored. A data directory that finds a higher number in the
/// store is therefore an outdated copy.
pub(crate) fn record_last_number(path: &Path, number: u64) -> Result<()> {
    write_atomically(path, format!("{number}\n").as_bytes())
}

/// The file with the time of the newest backup's state. A crash loses the chain, but not this.
fn time_path(layout: &Layout) -> PathBuf {
    layout.backup.with_extension("time")
}

/// The time that [`record_time`] has kept.
pub(super) fn recorded_time(layout: &Layout) -> Option<Timestamp> {
    decode("backup time", &fs::read(time_path(layout)).ok()?).ok().flatten()
}

/// Keeps the time of the newest backup's state, or that there is none. It is only reported, so it is not synced.
pub(crate) fn record_time(layout: &Layout, taken: Option<Timestamp>) {
    let write = |bytes| fs::write(time_path(layout), bytes).map_err(|error| Error::from_io("write a file", &error));
    if let Err(error) = encode(&taken).and_then(write) {
        tracing::warn!("cannot record the time of the backup: {error}");
    }
}

/// Saves the chain and the changes since its newest backup. The metastore must not change afterwards.
pub(super) fn save_state(path: &Path, metastore: &dyn Metastore, chain: Chain, changes: &Changes) -> Result<()> {
    let saved = SavedState { chain, applied: applied(metastore)?, changes: changes.encode()? };
    write_atomically(path, &encode(&saved)?)
}

/// Durably deletes the saved state, so that the next backup is a full one.
pub(crate) fn forget(path: &Path) -> Result<()> {
    let removed = match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => File::open(path.parent().unwrap_or(path)).and_then(|dir| dir.sync_all()),
    };
    removed.map_err(|error| Error::from_io(format!("remove {}", path.display()), &error))
}

/// Loads the saved state and deletes it.
pub(super) fn take_state(path: &Path, metastore: &dyn Metastore) -> Result<(Chain, Changes)> {
    let saved = load_state(path, metastore)?;
    // From now on changes are tracked only in memory, so after a crash the saved ones would be incomplete.
    forget(path)?;
    Ok(saved)
}

/// Loads the chain and the changes since its newest backup. Returns an empty chain and "everything changed" if there is
/// no saved state, or if the metastore has applied more of the WAL since, as after a crash.
pub(super) fn load_state(path: &Path, metastore: &dyn Metastore) -> Result<(Chain, Changes)> {
    let saved: Option<SavedState> = fs::read(path).ok().and_then(|bytes| decode("backup chain state", &bytes).ok());
    if let Some(SavedState { chain, applied: then, changes }) = saved
        && then == applied(metastore)?
        && let Ok(changes) = Changes::decode(&changes)
    {
        return Ok((chain, changes));
    }
    Ok((Chain::default(), Changes::all()))
}
