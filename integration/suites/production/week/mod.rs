//! An ordinary week on the README's machines, which `week.py` plays from a seed.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/production/week/week.py");

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |zone: &'static str| Case::new(format!("a week loses no line: {zone}"), move |lab| run(lab, zone));
    vec![case("readme"), case("strong2").long(), case("strong3").long()]
}

fn run(lab: &Lab, zone: &str) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "week")?;
    let ended = Tool::new("python3")
        .args(["-B", SCRIPT, "--zone", zone, "--seed", &lab.seed.to_string()])
        .args(lab.brief.then_some("--brief"))
        .arg(&lab.binary)
        .env("NEXUS_TEST_DIR", scratch.path())
        .timeout_s(1200)
        .run()?;
    ensure!(ended.code == 0, "{}{}", ended.out, ended.err);
    Ok(())
}
