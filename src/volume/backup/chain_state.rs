//! What is remembered of backups while nobody has the volume open, so that the next one has only what changed: file
//! `backup` of the data folder, which counts once. A crash leaves none, and the next backup has everything.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use nexus_kernel::model::{decode, encode};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Error, Lsn, Metastore, Result, Table, Timestamp, model::keys};
use nexus_zone::backup::Changes;
use serde::{Deserialize, Serialize};

/// Backups that build on each other.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Chain {
    /// The newest one, and when its state was taken.
    pub newest: Option<(u64, Timestamp)>,
    /// Bytes of the first one, which has everything.
    pub full_bytes: u64,
    /// Bytes of those after it.
    pub more_bytes: u64,
    /// How many those are.
    pub more: u32,
    /// Tells the small files in the newest one from others.
    pub files: u64,
}

/// A chain ends when what was added to its first backup is as long as that, but not below this many bytes...
const LEAST_MORE_BYTES: u64 = 1 << 20;
/// ...or after so many backups; where the first one is long, after one for each so many bytes of it.
const MOST_MORE: u64 = 500;
const BYTES_FOR_MORE: u64 = 64 << 10;

impl Chain {
    /// The number of the backup that the next one builds on; `None` if that is to have everything.
    pub fn base(&self) -> Option<u64> {
        let most = MOST_MORE.max(self.full_bytes / BYTES_FOR_MORE);
        let is_long = u64::from(self.more) >= most || self.more_bytes > self.full_bytes.max(LEAST_MORE_BYTES);
        self.newest.map(|(number, _)| number).filter(|_| !is_long)
    }

    /// With one more, which builds on [`Chain::base`] if `is_more`, and of which `files` tells the small files.
    pub fn with(self, newest: (u64, Timestamp), bytes: u64, files: u64, is_more: bool) -> Chain {
        let newest = Some(newest);
        match is_more {
            true => Chain { newest, files, more_bytes: self.more_bytes + bytes, more: self.more + 1, ..self },
            false => Chain { newest, files, full_bytes: bytes, ..Chain::default() },
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Remembered {
    chain: Chain,
    /// What the metastore had then.
    applied: Option<Lsn>,
    changes: Vec<u8>,
}

fn applied(metastore: &dyn Metastore) -> Result<Option<Lsn>> {
    let value = metastore.snapshot()?.get(Table::Sys, &keys::sys(APPLIED_KEY))?;
    value.map(|bytes| decode("applied", &bytes)).transpose()
}

/// The number of the last backup that this data folder knows of; 0 before the first one.
pub fn last_known(path: &Path) -> Result<u64> {
    match fs::read_to_string(path) {
        Ok(text) => text.trim().parse().map_err(|_| Error::Corrupt(format!("{} has no number in it", path.display()))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(Error::from_io(format!("read {}", path.display()), &error)),
    }
}

/// Notes that number, durably, before the backup is stored: whoever finds a newer one there has an old copy of the
/// folder.
pub fn know_last(path: &Path, number: u64) -> Result<()> {
    write_whole(path, format!("{number}\n").as_bytes())
}

/// Writes a file durably, whole or not at all.
pub fn write_whole(path: &Path, bytes: &[u8]) -> Result<()> {
    let temporary = path.with_extension("tmp");
    let write = || -> std::io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(path.parent().unwrap_or(path))?.sync_all()
    };
    write().map_err(|error| Error::from_io(format!("write {}", path.display()), &error))
}

/// Writes it down; nothing changes after that.
pub fn remember(path: &Path, metastore: &dyn Metastore, chain: Chain, changes: &Changes) -> Result<()> {
    let remembered = Remembered { chain, applied: applied(metastore)?, changes: changes.encode()? };
    write_whole(path, &encode(&remembered)?)
}

/// Forgets it, durably: the next backup has everything.
pub fn forget(path: &Path) -> Result<()> {
    let removed = match fs::remove_file(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(()) => File::open(path.parent().unwrap_or(path)).and_then(|folder| folder.sync_all()),
    };
    removed.map_err(|error| Error::from_io(format!("remove {}", path.display()), &error))
}

/// What was remembered, and is forgotten by this.
pub fn recall(path: &Path, metastore: &dyn Metastore) -> Result<(Chain, Changes)> {
    let remembered = look_up(path, metastore)?;
    forget(path)?;
    Ok(remembered)
}

/// What was remembered: the backups so far, and where the metastore has changed since. No backups, and everything, where
/// that is not known, as after a crash: the metastore has more of the log then.
pub fn look_up(path: &Path, metastore: &dyn Metastore) -> Result<(Chain, Changes)> {
    let remembered: Option<Remembered> =
        fs::read(path).ok().and_then(|bytes| decode("what is known of backups", &bytes).ok());
    if let Some(Remembered { chain, applied: then, changes }) = remembered
        && then == applied(metastore)?
        && let Ok(changes) = Changes::decode(&changes)
    {
        return Ok((chain, changes));
    }
    Ok((Chain::default(), Changes::all()))
}
