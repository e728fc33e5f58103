//! The manual's recipe against ransomware, on MinIO: a bucket with Object Lock, and a copy of it as it was before the attack.

use std::fs;

use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;

use super::emulator::{Cloud, Emulator};

pub const RCLONE: &str = "rclone/bin/rclone";
const LOCK: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
    <Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule></ObjectLockConfiguration>";

pub fn survives_ransomware(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "object-lock")?;
    let server = Emulator::start(lab, Cloud::Minio, &scratch)?;
    server.bucket("lock", &[])?;
    server.bucket("configure", &["object-lock", LOCK])?;
    let endpoint = server.endpoint();
    let mut mount = server.with_credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?);
    mount.add_arguments(&["--store", &server.url("volume"), "--endpoint", &endpoint]);
    mount.start()?;
    let report = "a line of the report\n".repeat(10_000);
    fs::write(mount.point().join("report"), &report)?;
    mount.program().arg("flush").arg(mount.point()).ok()?;
    mount.kill()?;

    let before_attack = Tool::shell("date -u +%FT%T.%NZ").ok()?;
    for (name, _) in server.objects("volume")? {
        server.delete(&name)?;
    }
    let rclone = server.tool_with_credentials(Tool::new(lab.tools.with_file_name(RCLONE)));
    let remote = format!(":s3,provider=Minio,env_auth=true,endpoint='{endpoint}'");
    let earlier = format!("{remote},version_at='{}':bucket/volume", before_attack.trim());
    rclone.args(["--config", "/dev/null", "copy", &earlier, &format!("{remote}:bucket/recovered")]).ok()?;

    let elsewhere = Scratch::new(&lab.scratch, "recovered")?;
    let mut restored = server.with_credentials(lab.mount_on(&elsewhere.path().join("data"), &elsewhere)?);
    let restore = restored.program().args(["restore", &server.url("recovered"), "--endpoint", &endpoint]);
    restore.arg("--data").arg(restored.data()).ok()?;
    restored.start()?;
    ensure!(fs::read_to_string(restored.point().join("report"))? == report, "the report has changed");
    fs::write(restored.point().join("later"), "text")?;
    restored.program().arg("flush").arg(restored.point()).ok()?;
    restored.stop()
}
