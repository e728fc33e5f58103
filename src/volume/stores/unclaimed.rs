//! The stores that a volume only reads, because it was restored from a copy of its backups and they are the original's.

use std::collections::BTreeSet;
use std::path::Path;

use nexus_kernel::util::state_file;
use nexus_kernel::{Error, Result, StoreId};

use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::remote::UNCLAIMED_FILE;

pub(crate) fn read(data: &Path) -> Result<BTreeSet<StoreId>> {
    let parse = |bytes: &[u8]| String::from_utf8_lossy(bytes).lines().map(|id| id.parse().map(StoreId)).collect();
    let ids = state_file::read(&data.join(UNCLAIMED_FILE), parse);
    Ok(ids.map_err(|error| Error::from_io("list the unclaimed stores", &error))?.unwrap_or_default())
}

pub(crate) fn write(data: &Path, ids: &BTreeSet<StoreId>) -> Result<()> {
    let text: String = ids.iter().map(|id| format!("{id}\n")).collect();
    write_atomically(&data.join(UNCLAIMED_FILE), text.as_bytes())
}

pub(crate) fn remove(data: &Path, id: StoreId) -> Result<()> {
    let mut ids = read(data)?;
    if ids.remove(&id) { write(data, &ids) } else { Ok(()) }
}

/// What the user should know about such a store.
pub(crate) fn warning(name: &str) -> String {
    format!(
        "store {name} is only read, because this volume was restored from a copy and the original may still use it. \
         Content placed there goes to the default store until `nexus-fuse store claim {name}`"
    )
}
