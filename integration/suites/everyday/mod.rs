//! A developer's everyday tasks, which `compare.py` runs without the sandbox and under the preset `shell`.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/everyday/compare.py");
/// The files in `tasks/` that also run in a volume. Without `--full`, each runs in one place.
const GIT_GROUPS: [&str; 3] = ["commits", "repositories", "settings"];

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![Case::new("tools in a tracked directory", |lab| run(lab, "tools", "tracked"))];
    for group in GIT_GROUPS {
        let tracked = Case::new(format!("{group} in a tracked directory"), move |lab| run(lab, group, "tracked"));
        let volume = Case::new(format!("{group} in a volume"), move |lab| run(lab, group, "volume"));
        cases.extend([tracked.long_if(group == "commits"), volume.long_if(group != "commits")]);
    }
    cases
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
