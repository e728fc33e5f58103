//! Checks and makes up the names of snapshots and branches, which share one name space in a volume.

use std::hash::{BuildHasher, RandomState};

use chrono::DateTime;
use nexus_kernel::Timestamp;
use nexus_kernel::util::text::printable;

use super::catalog::Catalog;
use crate::error::{Error, Result};

/// A snapshot's name is a file name in `.snapshots`.
const MAX_NAME_BYTES: usize = 255;

/// The subject of a message about a snapshot or branch.
pub(super) fn subject(kind: &str, name: &str) -> String {
    format!("{kind} \"{}\"", printable(name))
}

/// Fails unless `name` is valid and unused.
pub(super) fn check_free(catalog: &Catalog, name: &str) -> Result<()> {
    let problem = if name.is_empty() || name.len() > MAX_NAME_BYTES {
        "a name must have 1 to 255 bytes"
    } else if name.contains('/') || printable(name).to_string() != name {
        "a name cannot contain a slash or control characters"
    } else if name == "." || name == ".." || name.starts_with('-') {
        "a name cannot be . or .., or start with a hyphen"
    } else if catalog.branch_named(name)?.is_some() {
        "a branch of that name already exists"
    } else if !catalog.snapshots_named(name)?.is_empty() {
        "a snapshot of that name already exists"
    } else {
        return Ok(());
    };
    Err(Error::setting(subject("name", name), problem))
}

/// Returns an unused name made of a prefix and a time in UTC. It has no colons, which many programs take for separators.
pub(super) fn from_time(catalog: &Catalog, prefix: &str, now: Timestamp) -> Result<String> {
    let time = DateTime::from_timestamp(now.sec, 0).unwrap_or_default();
    let stem = format!("{prefix}{}", time.format("%FT%H-%M-%SZ"));
    let (mut name, mut number) = (stem.clone(), 1u32);
    while catalog.branch_named(&name)?.is_some() || !catalog.snapshots_named(&name)?.is_empty() {
        number += 1;
        name = format!("{stem}-{number}");
    }
    Ok(name)
}

/// A random number for an id.
pub(super) fn random() -> u64 {
    RandomState::new().hash_one(0)
}
