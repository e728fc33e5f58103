//! Real git repositories and SQLite databases in merges and restores. Each case is a function of `units.sh`.

use nexus_harness::case::Case;

use super::site;

/// The names of the functions, with spaces for underscores.
const CASES: &[&str] = &[
    "a database is merged and restored with its journal",
    "an open database is not changed",
    "git status is no change of a repository",
    "commits are copied from loose objects and packs",
    "damaged or unsafe commits are refused",
];

pub fn cases() -> Vec<Case> {
    site::in_both(include_str!("units.sh"), CASES)
}
