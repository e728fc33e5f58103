//! `nexus-fuse run` on real mounts. Each case is a function of `cases.sh` or `rules.sh`.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const ROOT: u32 = 0;
const NOBODY: u32 = 65534;

/// The functions of `cases.sh`, with spaces for underscores. Each runs as root and as an ordinary user.
const CASES: &[&str] = &[
    "an agent is let loose and only its work is undone",
    "work on a branch is reviewed and merged",
    "the commits of three agents end in one history",
    "the view replaces the volume",
    "the volume may be beneath a private directory",
    "the machine is read only",
    "tmp run and dev are private",
    "the home directory is hidden except for toolchains",
    "paths outside the volume are shown on request",
    "the data directory and other mounts are out of reach",
    "other processes are out of reach",
    "the command has no privileges",
    "the environment is scrubbed",
    "no descriptor is inherited",
    "landlock covers what mounts do not",
    "missing kernel features are reported",
    "the exit status passes through",
    "signals pass through",
    "the terminal passes through but takes no typing",
    "nothing is left after a kill",
    "a run keeps no other volume mounted",
    "the working directory is kept if it is shown",
    "a profile holds the rules",
    "bad arguments are refused",
    "a machine that cannot confine is refused",
    "name resolution survives a private run directory",
    "git and python work",
];
/// Those of `rules.sh`, which run only as an ordinary user.
const RULE_CASES: &[&str] = &[
    "paths outside the volume are warned of",
    "rules that cannot apply are warned of wherever they are given",
    "a hidden file stays hidden in copies links and renamed directories",
    "git commits under protect git",
    "protect git leaves nothing for the owners git to run",
];

pub fn cases() -> Vec<Case> {
    let for_both = CASES.iter().flat_map(|&name| [(name, ROOT), (name, NOBODY)]);
    let case = |(name, uid): (&'static str, u32)| {
        let user = if uid == ROOT { "root" } else { "an ordinary user" };
        Case::new(format!("{name}, as {user}"), move |lab| run(lab, name, uid))
    };
    // Only root can reach the toolchain, which is in its home directory.
    for_both.chain([("cargo works", ROOT)]).chain(RULE_CASES.iter().map(|&name| (name, NOBODY))).map(case).collect()
}

fn run(lab: &Lab, name: &str, uid: u32) -> Check {
    let scratch = Scratch::new(&lab.scratch, "run")?;
    Tool::new("unshare")
        .args(["--mount", "--propagation", "private", "bash", "-c", include_str!("machine.sh"), "bash"])
        .args([uid.to_string(), name.replace(' ', "_")])
        .within(scratch.path())
        .env("PROGRAM", &lab.binary)
        .env("CASES", concat!(include_str!("rules.sh"), include_str!("cases.sh")))
        .env("TERMINAL", include_str!("terminal.py"))
        .timeout_s(120)
        .run()?
        .check()
}
