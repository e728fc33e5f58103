//! The package on a Debian 12 machine with systemd, under the kernels of Debian 12 and 11. QEMU emulates the machine,
//! which has no network device. `scripts/lib/guest-image` builds its disk.

mod arm64;

use std::fs;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::s3;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

const FILES: [(&str, &str); 8] = [
    ("checks.sh", include_str!("checks.sh")),
    ("kernel.py", include_str!("kernel.py")),
    ("tour.py", include_str!("../production/tour/tour.py")),
    ("polling.py", include_str!("../../polling/polling.py")),
    ("cases.py", include_str!("../services/shared_work/cases.py")),
    ("project.py", include_str!("../services/shared_work/project.py")),
    ("README.md", include_str!("../../../README.md")),
    ("tutorial.md", include_str!("../../../docs/tutorial.md")),
];
const PACKAGE_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/package");

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let case = |name, kernel: &'static str, checks: &'static str| {
        Case::new(name, move |lab| boot(lab, kernel, checks)).requires(|lab| lab.needs_tool("guest/root.img"))
    };
    let mut cases = vec![
        case("the unit, fstab and automount work on Debian 12", "bookworm", "unit fstab automount kernel"),
        case("the tour works on Debian 12", "bookworm", "tour"),
        case("resource limits hold under cgroup v2", "bookworm", "limits"),
        case("runs outlive other units and use automounts", "bookworm", "other_units automounted_tools"),
        case("a mount outlives its terminal, and backs up at shutdown", "bookworm", "logout_and_shutdown"),
        case("undo and merge work in a project on NFS", "bookworm", "nfs"),
        case("mounts work on the kernel of Debian 11", "bullseye", "kernel"),
    ];
    cases.extend(arm64::cases());
    cases
}

/// Runs functions of `checks.sh` in a machine that has just installed the package.
fn boot(lab: &Lab, kernel: &str, checks: &str) -> Check {
    let (scratch, image) = (Scratch::new(&lab.scratch, "guest")?, lab.tools.with_file_name("guest"));
    let files = scratch.path().join("files");
    fs::create_dir(&files)?;
    FILES.iter().try_for_each(|(name, text)| fs::write(files.join(name), text))?;
    fs::write(files.join("test"), format!("S3_KEY={} bash /opt/checks.sh {checks}", s3::KEYS.0))?;
    fs::copy(lab.binary.with_file_name("nexus-s3-server"), files.join("nexus-s3-server"))?;
    let package = Tool::new(PACKAGE_SCRIPT).env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    package.arg("--binary").arg(&lab.binary).arg("--out").arg(&files).timeout_s(600).ok()?;
    Tool::shell("rm files/*.tar*; mkfs.ext4 -q -L test -d files test.img 1G").within(scratch.path()).ok()?;
    let machine = format!(
        "qemu-system-x86_64 -accel tcg -cpu max -smp 2 -m 2G -nic none -display none -no-reboot -snapshot \
         -kernel \"$IMAGE/{kernel}.kernel\" \
         -append 'root=/dev/nvme0n1 rw console=ttyS0 panic=-1 quiet mitigations=off norandmaps \
         systemd.unit=guest-test.service' \
         -drive file=\"$IMAGE/root.img\",format=raw,if=none,id=root -device nvme,drive=root,serial=root \
         -drive file=test.img,format=raw,if=virtio -serial file:console -serial file:output"
    );
    let ended = Tool::shell(&machine).env("IMAGE", &image).env("TMPDIR", scratch.path());
    let ended = ended.within(scratch.path()).timeout_s(1800).ok();
    let read = |name| String::from_utf8_lossy(&fs::read(scratch.path().join(name)).unwrap_or_default()).into_owned();
    let output = read("output");
    ensure!(output.trim_end().ends_with("exit status 0"), "{ended:?}\n{}\n{output}", read("console"));
    print!("{output}");
    Ok(())
}
