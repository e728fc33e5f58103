//! Checks and makes up the names of snapshots and branches, which share one name space in a volume.

use std::hash::{BuildHasher, RandomState};

use nexus_errors::error;
use nexus_kernel::Timestamp;
use nexus_kernel::util::date;

use super::catalog::Catalog;
pub(super) use super::catalog::subject;
use crate::error::{Error, Result};

/// Fails unless `name` is valid and unused.
pub(super) fn check_free(catalog: &Catalog, name: &str) -> Result<()> {
    let problem = if let Err(problem) = crate::rules::names::check(name) {
        problem
    } else if catalog.branch_named(name)?.is_some() {
        error!(AlreadyExists, "a branch of that name already exists")
    } else if !catalog.snapshots_named(name)?.is_empty() {
        error!(AlreadyExists, "a snapshot of that name already exists")
    } else {
        return Ok(());
    };
    Err(Error::refused(subject("name", name), problem))
}

/// Returns an unused name made of a prefix and a time in UTC. It has no colons, which many programs take for separators.
pub(super) fn from_time(catalog: &Catalog, prefix: &str, now: Timestamp) -> Result<String> {
    let stem = format!("{prefix}{}", date::format(now.sec, "%Y-%m-%dT%H-%M-%SZ"));
    let mut name = stem.clone();
    let mut number = 1u32;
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
