//! Merge, restore, diff and `branch rm` beside git, make and running programs. Each case is a function of `programs.sh`.

use nexus_harness::case::Case;

use super::site;

/// The names of the functions, with spaces for underscores.
const CASES: &[&str] = &[
    "running programs keep their code",
    "an edit follows a rename that git made",
    "a merge leaves out what git would",
    "a conflict shows its lines and can be marked",
    "a merge that discards can be undone",
    "branch rm names unmerged work",
    "a patch carries binary files and names the rest",
];

pub fn cases() -> Vec<Case> {
    let script = include_str!("programs.sh");
    let mut cases = site::in_both(script, CASES);
    // These need snapshots or a server.
    cases.push(site::in_volume(script, "a restore has a dry run and names its directory"));
    cases.push(site::in_volume(script, "a client of a server can mark and preview"));
    cases
}
