//! Real git repositories and SQLite databases in merges and restores. Each case is a function of `units.sh`.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

use super::fixture::Fixture;

/// The names of the functions, with spaces for underscores.
const CASES: &[&str] = &[
    "a database is merged and restored with its journal",
    "an open database is not changed",
    "git status is no change of a repository",
    "commits are copied from loose objects and packs",
    "damaged or unsafe commits are refused",
];

pub fn cases() -> Vec<Case> {
    CASES.iter().map(|&name| Case::new(name, move |lab| run(lab, name))).collect()
}

fn run(lab: &Lab, name: &str) -> Check {
    let fixture = Fixture::new(lab)?;
    Tool::new("bash")
        .args(["-c", include_str!("units.sh"), "bash", &name.replace(' ', "_")])
        .within(&fixture.project)
        .env("PROGRAM", &lab.binary)
        .env("OUTSIDE", fixture.scratch.path())
        .ok()?;
    fixture.finish()
}
