//! `nexus-fuse doctor` on volumes and machines that are healthy, and that are not.

use std::fs;
use std::path::Path;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{Mount, wait_until_disconnected};
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use serde_json::Value;

use super::TIMEOUT;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("doctor finds a dead mount, a missing FUSE device and a lack of namespaces", machine_and_mount),
        Case::new("doctor reports the backup, and a store that fails", failing_store),
    ]
}

/// The exit status and the findings of a run with `--json`.
struct Report(i32, Vec<Value>);

impl Report {
    fn of(tool: Tool, target: &Path) -> Check<Report> {
        let ended = tool.args(["doctor", "--json"]).arg(target).run()?;
        let json: Value = status::parse(&ended.out)?;
        let findings = json.get("findings").and_then(Value::as_array).cloned().unwrap_or_default();
        ensure!(json.get("ok") == Some(&Value::Bool(ended.code == 0)), "{ended:?}");
        let has_fix = |finding: &Value| text(finding, "level") == "ok" || !text(finding, "fix").is_empty();
        ensure!(findings.iter().all(has_fix), "a finding has no fix: {findings:?}");
        Ok(Report(ended.code, findings))
    }

    fn has(&self, check: &str, level: &str) -> bool {
        self.1.iter().any(|finding| text(finding, "check") == check && text(finding, "level") == level)
    }

    fn expect(&self, code: i32, findings: &[(&str, &str)]) -> Check {
        let Report(found, all) = self;
        ensure!(*found == code && findings.iter().all(|(check, level)| self.has(check, level)), "{found}: {all:?}");
        Ok(())
    }
}

fn text<'a>(finding: &'a Value, key: &str) -> &'a str {
    finding.get(key).and_then(Value::as_str).unwrap_or_default()
}

fn report(mount: &Mount) -> Check<Report> {
    Report::of(mount.program(), mount.point())
}

fn machine_and_mount(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "doctor")?;
    let mut mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
    mount.start()?;
    let healthy = ["fuse", "namespaces", "mounts", "daemon", "stores", "peers"].map(|check| (check, "ok"));
    report(&mount)?.expect(0, &healthy)?;

    let hide_device = "mount -t tmpfs none /dev && exec \"$@\"";
    let no_device = Tool::new("unshare").args(["--mount", "sh", "-c", hide_device, "sh"]).arg(&lab.binary);
    Report::of(no_device, mount.point())?.expect(1, &[("fuse", "error")])?;
    let unprivileged =
        || Tool::new("setpriv").args(["--bounding-set=-sys_admin", "--inh-caps=-sys_admin"]).arg(&lab.binary);
    Report::of(unprivileged(), mount.point())?.expect(0, &[("namespaces", "warning")])?;
    let strict = unprivileged().args(["doctor", "--strict"]).arg(mount.point()).run()?;
    ensure!(strict.code == 1 && strict.out.contains("--security-opt systempaths=unconfined"), "{strict:?}");

    let mut daemon = mount.take_daemon()?;
    daemon.kill()?;
    daemon.wait()?;
    wait_until_disconnected(mount.point())?;
    report(&mount)?.expect(1, &[("mounts", "error")])?;
    mount.clear()?;
    mount.start()?;
    report(&mount)?.expect(0, &healthy)?;
    mount.stop()?;
    Report::of(mount.program(), mount.data())?.expect(0, &[("daemon", "note")])?;
    let missing = mount.program().arg("doctor").arg(scratch.path().join("missing")).run()?;
    ensure!(missing.code == 2, "{missing:?}");
    Ok(())
}

fn failing_store(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "doctor")?;
    let mut server = Server::start(lab, &scratch)?;
    let mut mount = server.mount(lab, &scratch, "volume")?.with_arguments(&["--store-backup", "1s"]);
    mount.start()?;
    fs::write(mount.point().join("first"), "one")?;
    mount.program().arg("flush").arg(mount.point()).ok()?;
    wait_until("there is a backup", TIMEOUT, || Ok(report(&mount)?.has("backup", "ok")))?;
    server.stop()?;
    fs::create_dir(mount.point().join("second"))?;
    wait_until("the store is reported", TIMEOUT, || {
        let Report(code, findings) = report(&mount)?;
        Ok(code == 1 && findings.iter().any(|finding| text(finding, "condition") == "store_unreachable"))
    })?;
    server.resume()?;
    mount.stop()
}
