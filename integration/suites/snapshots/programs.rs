//! Merge, restore, diff and `branch rm` beside git, make and running programs. Each case is a function of `programs.sh`.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::tool::Tool;

use super::fixture::Fixture;

/// The names of the functions, with spaces for underscores.
const CASES: &[&str] = &[
    "running programs keep their code",
    "an edit follows a rename that git made",
    "a merge leaves out what git would",
    "a conflict shows its lines and can be marked",
    "a merge that discards can be undone",
    "branch rm names unmerged work",
    "a restore has a dry run and names its directory",
    "a patch carries binary files and names the rest",
    "a client of a server can mark and preview",
];

pub fn cases() -> Vec<Case> {
    CASES.iter().map(|&name| Case::new(name, move |lab| run(lab, name))).collect()
}

fn run(lab: &Lab, name: &str) -> Check {
    let address = ports::address()?;
    let fixture = Fixture::with(lab, |mount| mount.with_arguments(&["--serve", &address]))?;
    Tool::new("bash")
        .args(["-c", include_str!("programs.sh"), "bash", &name.replace(' ', "_")])
        .within(&fixture.project)
        .env("PROGRAM", &lab.binary)
        .env("OUTSIDE", fixture.scratch.path())
        .env("SERVER", &address)
        .timeout_s(120)
        .run()?
        .check()?;
    fixture.finish()
}
