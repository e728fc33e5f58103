//! An owner and agents in one project, with real git, make and SQLite: what undo and merge must never damage. Each case is
//! a function in `cases.py`, and `session.py` is the seeded one.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const FILES: [(&str, &str); 3] = [
    ("cases.py", include_str!("cases.py")),
    ("project.py", include_str!("project.py")),
    ("session.py", include_str!("session.py")),
];

const CASES: [&str; 14] = [
    "separates lines and brings back what the owner wrote",
    "takes back named paths",
    "keeps the commits of others through gc",
    "sets back refs and the index",
    "keeps stashes",
    "covers bare repositories and worktrees",
    "treats a database as a unit",
    "makes a build start again",
    "of two agents works in either order",
    "merges in a zone",
    "follows a repository that is renamed or cloned",
    "leaves what others have built on in git",
    "does not repeat what it has done",
    "works beside a run on a directory above",
];

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |name: &'static str| {
        Case::new(format!("undo {name}"), move |lab| run(lab, "cases.py", &[name.replace(' ', "_")]))
    };
    let session = |seeds: u64, steps: u64| {
        move |lab: &Lab| {
            (lab.seed..lab.seed + seeds)
                .try_for_each(|seed| run(lab, "session.py", &[seed.to_string(), steps.to_string()]))
        }
    };
    let sessions = [
        Case::new("random sessions with merges and undos damage nothing", session(1, 100)),
        Case::new("many long random sessions damage nothing", session(10, 300)).long(),
    ];
    CASES.into_iter().map(case).chain(sessions).collect()
}

fn run(lab: &Lab, program: &str, arguments: &[String]) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "shared-work")?;
    FILES.iter().try_for_each(|(file, text)| fs::write(scratch.path().join(file), text))?;
    let tool = Tool::new("python3").arg(scratch.path().join(program)).args(arguments);
    let tool = tool.env("BINARY", &lab.binary).env("ADDRESS", ports::address()?);
    print!("{}", tool.within(scratch.path()).timeout_s(600).ok()?);
    Ok(())
}
