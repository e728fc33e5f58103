//! An owner and agents in one project, with real git, make and SQLite: what undo and merge must never damage. Each case is
//! a function in `cases.py`, and `session.py` is the seeded one. All run in a volume and in a tracked directory.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const FILES: [(&str, &str); 4] = [
    ("polling.py", include_str!("../../../polling/polling.py")),
    ("cases.py", include_str!("cases.py")),
    ("project.py", include_str!("project.py")),
    ("session.py", include_str!("session.py")),
];

const UNDO_CASES: &[&str] = &[
    "separates lines and brings back what the owner wrote",
    "takes back named paths",
    "keeps the commits of others through gc",
    "sets back refs and the index",
    "keeps stashes",
    "covers bare repositories and worktrees",
    "treats a database as a unit",
    "makes a build start again",
    "of two agents works in either order",
    "follows a repository that is renamed or cloned",
    "leaves what others have built on in git",
    "does not repeat what it has done",
    "works beside a run on a directory above",
    "keeps the branch that the owner is on",
    "takes exactly the run that was named",
    "that does nothing leaves the record",
    "can be forced and any version can be shown",
    "brings back what was moved aside and cleared away",
    "goes by content and not by time",
    "to a checkpoint includes mapped pages",
    "of an agent can be limited to one project",
];
const MERGE_CASES: &[&str] = &[
    "of commits keeps what the owner committed meanwhile",
    "never drops what the owner wrote after the branch began",
    "from a frozen branch lets the owner switch",
    "is needed before commits and stashes can go",
    "refuses a repository that it would damage",
];

/// The cases of this module. Without `--full`, the two kinds of directory take turns.
pub fn cases() -> Vec<Case> {
    let mut cases =
        vec![Case::new("undo merges in a zone", |lab| run(lab, "volume", "cases.py", &["merges_in_a_zone".into()]))];
    for (site, place) in [("volume", "in a volume"), ("tracked", "in a tracked directory")] {
        for (subject, names) in [("undo", UNDO_CASES), ("a merge", MERGE_CASES)] {
            for (index, name) in names.iter().enumerate() {
                let check = move |lab: &Lab| run(lab, site, "cases.py", &[name.replace(' ', "_")]);
                let default_site = if index.is_multiple_of(2) { "tracked" } else { "volume" };
                cases.push(Case::new(format!("{subject} {name}, {place}"), check).long_if(site != default_site));
            }
        }
        let session = move |lab: &Lab, offset: u64, steps: u64| {
            run(lab, site, "session.py", &[(lab.seed + offset).to_string(), steps.to_string()])
        };
        let name = format!("random sessions with merges and undos damage nothing, {place}");
        cases.push(Case::new(name, move |lab| session(lab, 0, lab.shorten(50, 100))).long_if(site == "volume"));
        for offset in 0..10 {
            let name = format!("long random session {} damages nothing, {place}", offset + 1);
            cases.push(Case::new(name, move |lab| session(lab, offset, 300)).long());
        }
    }
    cases
}

fn run(lab: &Lab, site: &str, program: &str, arguments: &[String]) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "shared-work")?;
    FILES.iter().try_for_each(|(file, text)| fs::write(scratch.path().join(file), text))?;
    let tool = Tool::new("python3").arg(scratch.path().join(program)).args(arguments);
    let tool = tool.env("SITE", site).env("BINARY", &lab.binary).env("ADDRESS", ports::address()?);
    print!("{}", tool.within(scratch.path()).timeout_s(600).ok()?);
    Ok(())
}
