//! The ARM64 packages in an emulated machine. `scripts/test --full guest` builds both.

use nexus_harness::case::Case;
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const BOOT_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/guest/arm64/boot");

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let case = |name, kernel: &'static str, checks: &'static str| {
        Case::new(name, move |lab| boot(lab, kernel, checks)).long().requires(|lab| {
            lab.needs_tool("guest-arm64/root.img")?;
            lab.needs_tool("packages-arm64")
        })
    };
    vec![
        case("each package works on ARM64", "4k", "deb wheel image tarball"),
        case("the stories of the README work on ARM64", "4k", "tarball share agent"),
        case("mounts and runs work on ARM64 with pages of 16 KiB", "16k", "tarball pages share agent"),
        case("the volumes of the releases open on ARM64", "16k", "tarball volumes"),
        case("the records and runs of the releases open on ARM64", "4k", "tarball runs records"),
    ]
}

fn boot(lab: &Lab, kernel: &str, checks: &str) -> Check {
    let scratch = Scratch::new(&lab.scratch, "arm64")?;
    let script = Tool::new(BOOT_SCRIPT).arg(lab.tools.with_file_name("")).arg(kernel).arg(checks);
    script.within(scratch.path()).timeout_s(1800).ok()?;
    Ok(())
}
