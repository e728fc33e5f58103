//! Runs the `rclone serve` recipe of the guide to containers as it is written, with real clients of each protocol.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const RCLONE: &str = "rclone/bin/rclone";

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![Case::new("rclone serves a view over S3, NFS and WebDAV", run).requires(|lab| lab.needs_tool(RCLONE))]
}

fn run(lab: &Lab) -> Check {
    lab.needs_mount()?;
    let scratch = Scratch::new(&lab.scratch, "gateways")?;
    // The guide listens on fixed ports, and its servers end with the namespace of processes.
    Tool::new("unshare")
        .args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c", include_str!("gateways.sh")])
        .env("PROGRAM", &lab.binary)
        .env("POLLING", include_str!("../../../polling/polling.sh"))
        .env("GATEWAY", lab.tools.with_file_name(RCLONE))
        .env("GUIDE", include_str!("../../../../docs/guide/containers.md"))
        .within(scratch.path())
        .timeout_s(240)
        .run()?
        .check()
}
