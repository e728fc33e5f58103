//! What the commands report about stores: outages, missing keys and credentials, pending uploads at unmount, and
//! metrics.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::{RemoteVolume, TIMEOUT, drop_pages};
use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{is_mount_point, signal};
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::{Tool, wait_until};

/// How long a mount may wait for an unreachable store, with a margin for a busy machine.
const PROMPT: Duration = Duration::from_secs(25);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a store that is unreachable at mount is reported promptly", mounting).long().alone(),
        Case::new("a key command that hangs is killed", key_command),
        Case::new("an added store has its own credentials, and missing ones are reported", credentials),
        Case::new("expired credentials are refreshed without a remount", renewed),
        Case::new("umount --wait waits for all uploads", unmounting).long(),
        Case::new("store counters appear in status and metrics", counters).long(),
    ]
}

fn mounting(lab: &Lab) -> Check {
    let mut far = RemoteVolume::with(lab, "store", &["--store-fsync", "local"])?;
    let content = far.file("file", 1 << 20)?;
    far.flush(lab)?;
    far.mount.stop()?;
    for (how, silent) in [("refuses", false), ("is silent", true)] {
        if silent {
            far.server.signal(Signal::STOP)?;
        } else {
            far.server.stop()?;
        }
        let start_time = Instant::now();
        far.mount.start().during(how)?;
        println!("        the server {how}: mounted after {:.1} s", start_time.elapsed().as_secs_f64());
        ensure!(start_time.elapsed() < PROMPT, "mounting took {:?} while the server {how}", start_time.elapsed());
        // The note is printed after the mount is up.
        let notes = |words: &str| {
            words.split(" | ").filter(|line| line.trim_start().starts_with("Note:") && line.contains("s3://")).count()
        };
        wait_until("the mount reports the outage", PROMPT, || Ok(notes(&far.mount.log_tail()) > 0))?;
        let words = far.mount.log_tail();
        let reported = notes(&words);
        ensure!(
            reported == 1 && words.contains("continuing with the local content"),
            "the server {how}; output: {words}"
        );
        far.expect("file", &content)?;
        far.mount.stop()?;
        // A new volume cannot be created without its store.
        let second = Scratch::new(&lab.scratch, "store")?;
        let (point, data) = (second.subdir("point")?, second.path().join("data"));
        let tool = far.mount.program().arg("mount").arg(&point).arg("--data").arg(&data);
        let start_time = Instant::now();
        let url = far.server.url("new");
        let refused = tool.args(["--store", &url, "--endpoint", &far.server.endpoint()]).run()?;
        ensure!(start_time.elapsed() < PROMPT, "refusing took {:?} while the server {how}", start_time.elapsed());
        let lines = refused.err.trim().lines().count();
        ensure!(refused.code != 0 && refused.err.contains(&url) && lines == 1, "{refused:?}");
        ensure!(!data.exists() && !is_mount_point(&point)?, "something was created");
        if silent {
            far.server.signal(Signal::CONT)?;
        } else {
            far.server.resume()?;
        }
    }
    // The daemon claims the prefix once the store is back.
    far.server.stop()?;
    far.mount.start()?;
    far.server.resume()?;
    let more = far.file("more", 2 << 20)?;
    far.flush(lab)?;
    far.remount_empty()?;
    far.expect("file", &content)?;
    far.expect("more", &more)?;
    far.mount.stop()?;
    far.mount.fsck()
}

fn key_command(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let server = Server::start(lab, &scratch)?;
    let data = scratch.path().join("data");
    let start_time = Instant::now();
    let refused = server
        .credentials(lab.mount_on(&data, &scratch)?)
        .program()
        .arg("mount")
        .arg(scratch.path().join("mnt"))
        .arg("--data")
        .arg(&data)
        .args(["--store", &server.url("volume"), "--endpoint", &server.endpoint()])
        .args(["--store-key", "command+2s:sleep 600; echo"])
        .run()?;
    ensure!(start_time.elapsed() < PROMPT, "it took {:?}", start_time.elapsed());
    ensure!(refused.code != 0 && refused.err.contains("took longer than 2 seconds"), "{refused:?}");
    ensure!(!data.exists() && !server.claim("volume").exists(), "something was created");
    Ok(())
}

fn credentials(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let server = Server::start(lab, &scratch)?;
    let mount = lab.mount_on(&scratch.path().join("data"), &scratch)?;
    let mut mount = mount.with_variable("AWS_SHARED_CREDENTIALS_FILE", "/nowhere").with_variable("HOME", "/nowhere");
    mount.start()?;
    let add = |more: &[&str]| {
        let tool = Tool::new(&lab.binary).args(["store", "add", "far", &server.url("far")]);
        // The command's own environment is ignored; only the daemon's counts.
        let tool = tool.env("AWS_ACCESS_KEY_ID", "nexus-test").env("AWS_SECRET_ACCESS_KEY", "nexus-test");
        tool.args(["--endpoint", &server.endpoint(), "--mount"]).arg(mount.point()).args(more).run()
    };
    let refused = add(&[])?;
    ensure!(
        refused.code != 0
            && refused.err.contains("its daemon, as it was started")
            && refused.err.contains("AWS_PROFILE"),
        "{refused:?}"
    );
    let keys = scratch.path().join("keys");
    let file = keys.to_string_lossy().into_owned();
    let refused = add(&["--credentials-file", &file])?;
    ensure!(refused.code != 0 && refused.err.contains("can't be read"), "{refused:?}");
    fs::write(&keys, "[work]\naws_access_key_id = nexus-test\naws_secret_access_key = nexus-test\n")?;
    let refused = add(&["--credentials-file", &file])?;
    ensure!(refused.code != 0 && refused.err.contains("under [default]"), "{refused:?}");
    let output = add(&["--credentials-file", &file, "--profile", "work", "--region", "us-east-1"])?;
    ensure!(output.code == 0 && output.out.contains("The daemon reads its credentials from"), "{output:?}");
    fs::create_dir(mount.point().join("dir"))?;
    Tool::new(&lab.binary).arg("place").arg(mount.point().join("dir")).arg("far").ok()?;
    fs::write(mount.point().join("dir/file"), vec![7; 200_000])?;
    mount.stop()?;
    // The credentials are read again at the next start, and never copied.
    mount.start()?;
    Tool::new(&lab.binary).arg("flush").arg(mount.point()).ok()?;
    ensure!(!server.blobs("far")?.is_empty(), "nothing is in the bucket");
    let reported = Tool::new(&lab.binary).args(["status", "--json"]).arg(mount.point()).ok()?;
    ensure!(!reported.contains("nexus-test"), "status leaks a key");
    mount.stop()?;
    let stores = fs::read_to_string(mount.data().join("stores"))?;
    ensure!(stores.contains(&file) && !stores.contains("nexus-test"), "the data directory leaks a key: {stores}");
    let log = fs::read_to_string(scratch.path().join("daemon.log"))?;
    ensure!(!log.contains("nexus-test"), "the log leaks a key");
    mount.fsck()
}

fn renewed(lab: &Lab) -> Check {
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let server = Server::start(lab, &scratch)?;
    let file = scratch.path().join("keys");
    let set = |lines: &str| fs::write(&file, format!("[default]\n{lines}\n"));
    let given = |key| format!("aws_access_key_id = {key}\naws_secret_access_key = {key}");
    let mount = server
        .mount(lab, &scratch, "volume")?
        .without_variable("AWS_ACCESS_KEY_ID")
        .without_variable("AWS_SECRET_ACCESS_KEY");
    let mut mount = mount.with_variable("AWS_SHARED_CREDENTIALS_FILE", &file.to_string_lossy());
    set("credential_process = false")?;
    let refused = mount.start().err().map(|stop| stop.reason().to_owned()).unwrap_or_default();
    ensure!(
        refused.contains("volume: the profile's credential_process gives no keys"),
        "unexpected error: {refused:?}"
    );
    set(&given("nexus-test"))?;
    mount.start()?;
    let is_stored = || Ok(Tool::shell("echo x >> file; sync file").within(mount.point()).run()?.code == 0);
    let printed = r#"credential_process = echo '{"AccessKeyId": "nexus-test", "SecretAccessKey": "nexus-test"}'"#;
    for good in [&given("nexus-test"), printed] {
        set(&given("nexus-expired"))?;
        wait_until("the keys have expired", TIMEOUT, || is_stored().map(|is_stored| !is_stored))?;
        set(good)?;
        wait_until("the new keys are used", TIMEOUT, is_stored)?;
    }
    mount.stop()?;
    mount.fsck()
}

fn unmounting(lab: &Lab) -> Check {
    let mut far = RemoteVolume::with(lab, "store", &["--store-fsync", "local", "--store-upload-limit", "4M"])?;
    let content = far.file("file", 24 << 20)?;
    let mut waiting = Command::new(&lab.binary);
    waiting.args(["umount", "--wait"]).arg(far.mount.point());
    let mut waiting = waiting.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    // The first line of progress comes when the upload starts. Its parts may all complete at once, at its end.
    let (mut errors, mut output) = (waiting.stderr.take().map(BufReader::new), String::new());
    let begun = errors.as_mut().map(|errors| errors.read_line(&mut output)).transpose();
    signal(waiting.id(), Signal::INT)?;
    let ended = waiting.wait()?;
    begun?;
    errors.map(|mut errors| errors.read_to_string(&mut output)).transpose()?;
    ensure!(ended.code() == Some(130), "Ctrl-C ended it with {ended:?}: {output}");
    ensure!(output.contains(" sent") && output.contains("pending upload"), "unexpected output: {output:?}");
    ensure!(is_mount_point(far.mount.point())?, "it is not mounted any more");
    // It also stays mounted if the store is down.
    far.server.stop()?;
    let refused = Tool::new(&lab.binary).args(["unmount", "--wait"]).arg(far.mount.point()).run()?;
    ensure!(refused.code == 1 && refused.err.contains("stays mounted"), "{refused:?}");
    ensure!(is_mount_point(far.mount.point())?, "it is not mounted any more");
    far.server.resume()?;
    Tool::new(&lab.binary).args(["umount", "--wait"]).arg(far.mount.point()).ok()?;
    far.mount.ended()?;
    fs::remove_dir_all(far.mount.data().join("cache"))?;
    far.mount.start()?;
    ensure!(far.counter("waiting_bytes")? == 0, "content was still pending upload");
    far.expect("file", &content)?;
    // Without --wait, umount reports the pending content.
    far.file("late", 3 << 20)?;
    let reported = Tool::new(&lab.binary).arg("umount").arg(far.mount.point()).run()?;
    ensure!(reported.code == 0 && reported.err.contains("umount --wait"), "{reported:?}");
    ensure!(reported.err.contains("a restore from the store may lack"), "{reported:?}");
    far.mount.ended()?;
    far.mount.fsck()
}

fn counters(lab: &Lab) -> Check {
    let mut far = RemoteVolume::with(lab, "store", &["--store-fsync", "local", "--store-upload-limit", "16M"])?;
    let content = far.file("file", 20 << 20)?;
    far.flush(lab)?;
    ensure!(far.counter("throttled")? > 0 && far.counter("throttled_ms")? > 100, "nothing waited for the limit");
    far.remount_empty()?;
    far.expect("file", &content)?;
    let (hits, misses) = (far.counter("cache_hits")?, far.counter("cache_misses")?);
    ensure!(misses > 0, "an uncached read was not counted as a miss: {hits} hits");
    drop_pages(far.mount.point())?;
    far.expect("file", &content)?;
    ensure!(far.counter("cache_hits")? > hits, "a cached read was not counted as a hit");
    ensure!(far.counter("cache_misses")? == misses, "a cached read was counted as a miss");
    // Stop the server while an upload is pending.
    far.file("late", 1 << 20)?;
    far.server.stop()?;
    ensure!(Tool::new(&lab.binary).arg("flush").arg(far.mount.point()).run()?.code != 0, "flush without a server");
    far.server.resume()?;
    ensure!(far.counter("failed_tries")? > 1 && far.counter("failures")? > 0, "no failure was counted");
    far.flush(lab)?;
    let (puts, down) = (far.counter("puts")?, far.counter("bytes_down")?);
    let text = Tool::new(&lab.binary).arg("metrics").arg(far.mount.point()).ok()?;
    let value = |name: &str, label: &str| {
        let line = text.lines().find(|line| line.starts_with(&format!("{name}{{")) && line.contains(label))?;
        line.rsplit(' ').next()?.parse::<f64>().ok()
    };
    for (name, label, wanted) in [
        ("nexus_healthy", "mount=", 1.0),
        ("nexus_store_requests_total", "operation=\"put\"", puts as f64),
        ("nexus_store_bytes_total", "direction=\"down\"", down as f64),
        ("nexus_store_limit_bytes_per_second", "direction=\"up\"", f64::from(16 << 20)),
        ("nexus_store_waiting_bytes", "store=\"default\"", 0.0),
    ] {
        ensure!(value(name, label) == Some(wanted), "{name} is {:?}, not {wanted}: {text}", value(name, label));
    }
    let file = far.mount.data().with_file_name("nexus.prom");
    Tool::new(&lab.binary).args(["metrics", "--out"]).arg(&file).arg(far.mount.point()).ok()?;
    let written = fs::read_to_string(&file)?;
    for line in written.lines().filter(|line| !line.starts_with("# ")) {
        let is_good = line.starts_with("nexus_") && line.rsplit(' ').next().is_some_and(|n| n.parse::<f64>().is_ok());
        ensure!(is_good, "{line:?} is not a sample");
    }
    ensure!(written.lines().count() == text.lines().count(), "the file has different metrics");
    far.mount.stop()?;
    far.mount.fsck()
}
