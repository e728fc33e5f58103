//! [`Index`]: the last section of a volume's backup, which lists the kept backups.
//!
//! It is `NXSKEEP1`, a length, the index in postcard, its XXH3 hash, and the length again, so that it can be read from
//! the end. The integers around it have 8 bytes and are big-endian.

use std::io::Read;

use nexus_kernel::model::{decode, encode};
use nexus_kernel::{Error, Result};
use nexus_zone::backup::Header;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::listing::ListedBackup;
use super::repository::BackupRepository;
use super::retention::Retention;
use crate::volume::data_dir::{FORMAT, keeps_earlier_backups};

pub(super) const MAGIC: &[u8; 8] = b"NXSKEEP1";
/// The longest index that a reader accepts.
const MAX_BYTES: u64 = 16 << 20;

/// The kept backups of a volume, as of one of them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Index {
    /// The URL and the resolved endpoint that it was written to.
    pub origin: String,
    /// Whether a fenced owner can still take the store back.
    pub is_takeover_reversible: bool,
    /// Each number and time is the difference from the one before, which takes fewer bytes.
    steps: Vec<ListedBackup>,
}

impl Index {
    pub(crate) fn of(retention: &Retention, origin: &str) -> Index {
        let mut steps = Vec::new();
        let mut last_number = 0;
        let mut last_ms = 0;
        for backup in &retention.backups {
            let number = backup.number.wrapping_sub(last_number);
            let time_ms = backup.time_ms.wrapping_sub(last_ms);
            steps.push(ListedBackup { number, time_ms, is_complete: backup.is_complete });
            last_number = backup.number;
            last_ms = backup.time_ms;
        }
        let is_takeover_reversible = retention.takeover.is_some_and(|takeover| takeover.is_reversible);
        Index { origin: origin.to_owned(), is_takeover_reversible, steps }
    }

    /// Whether the backup with this header has an index.
    pub(super) fn follows(header: &Header) -> bool {
        header.files.iter().any(|(name, text)| name == FORMAT && keeps_earlier_backups(text))
    }

    /// The backups, oldest first.
    pub(super) fn backups(&self) -> Vec<ListedBackup> {
        let mut backups = Vec::<ListedBackup>::new();
        for mut backup in self.steps.iter().copied() {
            if let Some(last) = backups.last() {
                backup.number = backup.number.wrapping_add(last.number);
                backup.time_ms = backup.time_ms.wrapping_add(last.time_ms);
            }
            backups.push(backup);
        }
        backups
    }

    pub(super) fn to_section(&self) -> Result<Vec<u8>> {
        let body = encode_hashed(self)?;
        let len = (body.len() as u64).to_be_bytes();
        Ok([&MAGIC[..], &len, &body, &len].concat())
    }

    /// Reads a section from after its magic.
    pub(crate) fn read_section(section: &mut dyn Read) -> Result<Index> {
        let len = read_length(section)?;
        let mut body = vec![0; len as usize];
        section.read_exact(&mut body).map_err(|_| damaged())?;
        if read_length(section)? != len {
            return Err(damaged());
        }
        decode_hashed(&body)
    }

    /// Reads the index at the end of a backup.
    pub(super) fn read(repository: &BackupRepository, number: u64) -> Result<Index> {
        let size = repository.size(number)?;
        let tail = |bytes: u64| repository.get(number, size.saturating_sub(bytes)..size);
        let len = read_length(&mut &*tail(8)?)?;
        Index::read_section(&mut &*tail(len + 16)?)
    }
}

fn read_length(from: &mut dyn Read) -> Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes).map_err(|_| damaged())?;
    Some(u64::from_be_bytes(bytes)).filter(|len| *len <= MAX_BYTES).ok_or_else(damaged)
}

/// Encodes a list of backups, followed by its hash.
pub(super) fn encode_hashed(value: &impl Serialize) -> Result<Vec<u8>> {
    let bytes = encode(value)?;
    Ok([&bytes[..], &xxh3_64(&bytes).to_be_bytes()].concat())
}

/// Verifies and decodes the result of [`encode_hashed`].
pub(super) fn decode_hashed<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    match bytes.split_last_chunk() {
        Some((body, hash)) if xxh3_64(body).to_be_bytes() == *hash => decode("list of backups", body),
        _ => Err(damaged()),
    }
}

fn damaged() -> Error {
    Error::Corrupt("the list of the kept backups is damaged".to_owned())
}
