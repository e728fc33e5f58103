//! A developer's everyday tasks, which `compare.py` runs without the sandbox and under the preset `shell`.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, Stop, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/everyday/compare.py");
/// The files in `tasks/` that also run in a volume. Without `--full`, each runs in one place.
const GIT_GROUPS: [&str; 3] = ["commits", "repositories", "settings"];
/// These tasks need a newer one than Debian 12's, which the undo cases of `services` use.
const GOCRYPTFS: &str = "gocryptfs/bin/gocryptfs";

/// The file systems of `on_disk.sh`.
pub const DISKS: [&str; 6] = ["ext4", "xfs", "btrfs", "overlayfs", "gocryptfs", "exfat"];

/// Starts a program in a new file system of one of those kinds, below the tool's working directory.
pub fn on_disk(disk: &str, program: &str) -> Tool {
    let script = ["bash", "-c", include_str!("on_disk.sh"), "bash", disk, program];
    Tool::new("unshare").args(["--mount", "--propagation", "private"]).args(script)
}

/// Skips a case where git is older than that format.
pub fn needs_reftable() -> Check {
    let help = Tool::new("git").args(["init", "-h"]).env("PATH", "/usr/local/bin:/usr/bin:/bin").run()?;
    if (help.out + &help.err).contains("ref-format") { Ok(()) } else { Err(Stop::Skipped("needs git 2.45".into())) }
}

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![Case::new("tools in a tracked directory", |lab| run(lab, "tools", "tracked"))];
    for group in GIT_GROUPS {
        let tracked = Case::new(format!("{group} in a tracked directory"), move |lab| run(lab, group, "tracked"));
        let volume = Case::new(format!("{group} in a volume"), move |lab| run(lab, group, "volume"));
        cases.extend([tracked.long_if(group == "commits"), volume.long_if(group != "commits")]);
    }
    // Presets are refused where case is ignored.
    for disk in DISKS.into_iter().filter(|disk| *disk != "exfat") {
        for group in ["commits", "repositories", "settings", "tools"] {
            let case = Case::new(format!("{group} on {disk}"), move |lab| run_on_disk(lab, group, disk)).long();
            cases.push(if disk == "gocryptfs" { case.requires(|lab| lab.needs_tool(GOCRYPTFS)) } else { case });
        }
    }
    cases
}

fn run_on_disk(lab: &Lab, group: &str, disk: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "everyday")?;
    let tool = on_disk(disk, "python3").args(["-B", SCRIPT, "--site", "tracked", "--brief"]);
    let tool = tool.env("GOCRYPTFS", lab.tools.with_file_name(GOCRYPTFS));
    let ended = tool.arg(&lab.binary).arg(group).within(scratch.path()).timeout_s(900).run()?;
    ensure!(ended.code == 0, "{}{}", ended.out, ended.err);
    Ok(())
}

fn run(lab: &Lab, group: &str, site: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "everyday")?;
    let ended = Tool::new("python3")
        .args(["-B", SCRIPT, "--site", site])
        .args(lab.brief.then_some("--brief"))
        .arg(&lab.binary)
        .arg(group)
        .env("NEXUS_TEST_DIR", scratch.path())
        .timeout_s(900)
        .run()?;
    ensure!(ended.code == 0, "{}{}", ended.out, ended.err);
    Ok(())
}
