//! An owner and agents in one project, with real git, make and SQLite: what undo and merge must never damage. Each case is
//! a function in `cases.py`, and `session.py` is the seeded one. All run in a volume and in a tracked directory.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::ports;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

use crate::everyday::{DISKS, needs_reftable, on_disk};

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
/// The cases that also run on a repository with a reftable.
const GIT_CASES: &[&str] = &[
    "keeps the commits of others through gc",
    "sets back refs and the index",
    "keeps stashes",
    "covers bare repositories and worktrees",
    "follows a repository that is renamed or cloned",
    "leaves what others have built on in git",
    "keeps the branch that the owner is on",
    "takes exactly the run that was named",
    "of commits keeps what the owner committed meanwhile",
    "from a frozen branch lets the owner switch",
    "is needed before commits and stashes can go",
];
/// The cases that run on each file system without `--full`.
const ON_EACH_DISK: &[&str] = &[
    "separates lines and brings back what the owner wrote",
    "never drops what the owner wrote after the branch began",
    "is needed before commits and stashes can go",
];

/// Whether a file system has what a case needs.
fn suits(disk: &str, case: &str) -> bool {
    let unsuited: &[&str] = match disk {
        // They need symbolic links, times finer than a second, or modes.
        "exfat" => &[
            "takes back named paths",
            "sets back refs and the index",
            "makes a build start again",
            "is needed before commits and stashes can go",
        ],
        // `git clone` of a local repository fails there, also outside a run.
        "gocryptfs" => &["covers bare repositories and worktrees", "follows a repository that is renamed or cloned"],
        _ => &[],
    };
    !unsuited.contains(&case)
}

/// Where a case's project is, and how its repositories keep their refs.
#[derive(Clone, Copy)]
struct Site {
    /// `volume` or `tracked`.
    kind: &'static str,
    /// Without one, it is on the file system of the scratch directory.
    disk: Option<&'static str>,
    ref_format: &'static str,
}

const VOLUME: Site = Site { kind: "volume", disk: None, ref_format: "files" };
const TRACKED: Site = Site { kind: "tracked", ..VOLUME };

/// The cases of this module. Without `--full`, the two kinds of directory take turns.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("undo merges in a zone", |lab| run(lab, VOLUME, "cases.py", &["merges_in_a_zone".into()])).heavy(),
    ];
    for (site, place) in [(VOLUME, "in a volume"), (TRACKED, "in a tracked directory")] {
        for (subject, names) in [("undo", UNDO_CASES), ("a merge", MERGE_CASES)] {
            for (index, name) in names.iter().enumerate() {
                let case = |site: Site, place: &str| {
                    let check = move |lab: &Lab| run(lab, site, "cases.py", &[name.replace(' ', "_")]);
                    Case::new(format!("{subject} {name}, {place}"), check)
                };
                let is_its_turn = site.kind == if index.is_multiple_of(2) { "tracked" } else { "volume" };
                cases.push(case(site, place).long_if(!is_its_turn));
                if GIT_CASES.contains(name) {
                    let with_reftable =
                        case(Site { ref_format: "reftable", ..site }, &format!("{place} with a reftable"));
                    cases.push(with_reftable.long_if(is_its_turn).requires(|_| needs_reftable()));
                }
                for disk in DISKS.into_iter().filter(|disk| site.kind == "tracked" && suits(disk, name)) {
                    let on_disk = case(Site { disk: Some(disk), ..site }, &format!("on {disk}"));
                    cases.push(on_disk.long_if(!ON_EACH_DISK.contains(name)));
                }
            }
        }
        let session = move |lab: &Lab, offset: u64, steps: u64| {
            run(lab, site, "session.py", &[(lab.seed + offset).to_string(), steps.to_string()])
        };
        let name = format!("random sessions with merges and undos damage nothing, {place}");
        let random = Case::new(name, move |lab| session(lab, 0, lab.shorten(50, 100)));
        cases.push(random.early().long_if(site.kind == "volume"));
        let with_reftable = Site { ref_format: "reftable", ..site };
        let check = move |lab: &Lab| run(lab, with_reftable, "session.py", &[lab.seed.to_string(), "100".into()]);
        let name = format!("random sessions damage nothing, {place} with a reftable");
        cases.push(Case::new(name, check).early().long().requires(|_| needs_reftable()));
        for offset in 0..10 {
            let name = format!("long random session {} damages nothing, {place}", offset + 1);
            cases.push(Case::new(name, move |lab| session(lab, offset, 300)).long());
        }
    }
    cases
}

fn run(lab: &Lab, site: Site, program: &str, arguments: &[String]) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "shared-work")?;
    FILES.iter().try_for_each(|(file, text)| fs::write(scratch.path().join(file), text))?;
    let python = site.disk.map_or_else(|| Tool::new("python3"), |disk| on_disk(disk, "python3"));
    let tool = python.arg(scratch.path().join(program)).args(arguments).env("REF_FORMAT", site.ref_format);
    let tool = tool.env("SITE", site.kind).env("BINARY", &lab.binary).env("ADDRESS", ports::address()?);
    print!("{}", tool.within(scratch.path()).timeout_s(600).ok()?);
    Ok(())
}
