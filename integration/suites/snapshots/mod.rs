//! Snapshots and branches through real mounts: the commands, `.snapshots`, branch mounts, and Linux's caches after a
//! merge or restore.

mod branch_mounts;
mod changes;
mod coherence;
mod commands;
mod directory;
pub mod fixture;
mod kills;
mod programs;
mod site;
mod size;
mod units;

use nexus_harness::case::Case;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    cases.extend(commands::cases());
    cases.extend(directory::cases());
    cases.extend(branch_mounts::cases());
    cases.extend(changes::cases());
    cases.extend(coherence::cases());
    cases.extend(kills::cases());
    cases.extend(programs::cases());
    cases.extend(units::cases());
    cases.extend(size::cases());
    cases
}
