//! Runs the commands of the README and the tutorial as they are written, each machine in a mount namespace of its own.

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::s3;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![Case::new("the README and the tutorial work as written", run)]
}

fn run(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "tour")?;
    fs::write(scratch.path().join("README.md"), include_str!("../../../../README.md"))?;
    fs::write(scratch.path().join("tutorial.md"), include_str!("../../../../docs/tutorial.md"))?;
    // The tutorial listens on fixed ports, and its daemons end with the namespace of processes.
    Tool::new("unshare")
        .args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "python3", "-c", include_str!("tour.py")])
        .env("BINARY", &lab.binary)
        .env("S3_KEY", s3::KEYS.0)
        .within(scratch.path())
        .timeout_s(300)
        .run()?
        .check()
}
