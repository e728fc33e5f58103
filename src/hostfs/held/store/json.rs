//! Reads and replaces the JSON files of held changes.

use std::path::Path;

use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::{Error, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::disk::{OrError, unless_absent};

pub const RECORD: &str = "held.json";

pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let Some(bytes) = unless_absent(std::fs::read(path).or_error())? else { return Ok(None) };
    // A power cut has come before its first sync.
    if bytes.is_empty() {
        return Ok(None);
    }
    serde_json::from_slice(&bytes).map_err(|error| Error::Io(format!("{} is damaged: {error}", path.display())))
}

pub fn write(path: &Path, value: &impl Serialize, sync: SyncScope) -> Result<()> {
    let bytes = serde_json::to_vec(value).map_err(|error| Error::Io(error.to_string()))?;
    AtomicFile::new(path).mode(0o600).write(&bytes, sync).map(drop).or_error()
}
