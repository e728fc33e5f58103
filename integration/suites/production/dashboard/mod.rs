//! The dashboard, in headless Chromium and over plain HTTP. Each scenario is a Node.js program on a fresh mount.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::Authority;
use nexus_harness::tool::{Tool, needs_feature};

/// The npm packages, relative to the tools' root directory.
const PACKAGES: &str = "playwright/node_modules";

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |name: &str, scenario: &'static str| {
        Case::new(format!("dashboard {name}"), move |lab| run(lab, scenario)).requires(|lab| {
            lab.needs_mount()?;
            lab.needs_tool(PACKAGES)?;
            needs_feature("Node.js and Chromium", "command -v node && command -v chromium")
        })
    };
    vec![
        case("pages show the volume, live and on a phone", include_str!("pages.js")),
        case("buttons merge, discard, restore and undo", include_str!("actions.js")),
        case("shows the timeline of a run, and undoes a step or a file", include_str!("timeline.js")),
        case("logins have the level and view of their user, over TLS", include_str!("access.js")),
        case("refuses bad requests, slow clients and bad addresses", include_str!("http.js")),
    ]
}

fn run(lab: &Lab, scenario: &str) -> Check {
    let (scratch, authority) = (Scratch::new(&lab.scratch, "dashboard")?, Authority::new()?);
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?.with_arguments(&["--listen", "127.0.0.1:0"]);
    mount.start()?;
    std::fs::write(scratch.path().join("support.js"), include_str!("support.js"))?;
    let (certificate, key) = authority.server_files();
    Tool::new("node")
        .input(scenario.into())
        .within(scratch.path())
        .env("NODE_PATH", std::path::absolute(lab.tools.with_file_name(PACKAGES))?)
        .env("NODE_EXTRA_CA_CERTS", authority.certificate())
        .env("PROGRAM", std::path::absolute(&lab.binary)?)
        .env("MNT", mount.point())
        .env("CERT", certificate)
        .env("KEY", key)
        .ok()?;
    // umount(2) alone would fail while a zone is mounted inside.
    mount.program().arg("umount").arg(mount.point()).ok()?;
    mount.ended()?;
    mount.check_log()
}
