//! Snapshots and branches through real mounts: the commands, `.snapshots`, branch mounts, and Linux's caches after a
//! merge or restore.

mod commands;
mod fixture;

use nexus_harness::case::Case;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    cases.extend(commands::cases());
    cases
}
