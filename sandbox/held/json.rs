//! Reads and replaces the JSON files of held changes.

use std::path::Path;

use nexus_hostfs::parts::OrError;
use nexus_kernel::util::atomic_file::{AtomicFile, SyncScope};
use nexus_kernel::util::state_file;
use nexus_kernel::{Error, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) const RECORD: &str = "held.json";

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    // It is blank if a power cut has come before its first sync.
    let parse = |json: &[u8]| if json.iter().all(|byte| *byte == 0) { Ok(None) } else { serde_json::from_slice(json) };
    match state_file::read(path, parse) {
        Ok(value) => Ok(value.flatten()),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => Ok(None),
        Err(error) => Err(Error::Io(error.to_string())),
    }
}

pub(crate) fn write(path: &Path, value: &impl Serialize, sync: SyncScope) -> Result<()> {
    let bytes = serde_json::to_vec(value).map_err(|error| Error::Io(error.to_string()))?;
    AtomicFile::new(path).mode(0o600).write(&bytes, sync).map(drop).or_error()
}
