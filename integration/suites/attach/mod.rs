//! Attached buckets on a real S3 server: changes on either side are visible on the other, also across server outages
//! and daemon crashes.

mod objects;
mod pending;

use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{Mount, is_mount_point};
use nexus_harness::random::Random;
use nexus_harness::s3::{self, Server};
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use serde_json::{Value, json};

/// How long it may take to see an external change, to use a recovered bucket, or to get an error.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long the volume's own files may take while the server is down.
const PROMPT: Duration = Duration::from_secs(5);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = pending::cases();
    cases.extend(objects::cases());
    cases.extend([
        Case::new("local changes reach the bucket", here_and_there),
        Case::new("external changes become visible", elsewhere),
        Case::new("trees and large files are copied intact", copies).long(),
        Case::new("invalid attachments are rejected", refusals),
        Case::new("the server is down for a while", away).idle(),
        Case::new("the server does not respond", silent),
        Case::new("rate limits are enforced and persisted", limits).alone(),
        Case::new("an attachment may have credentials of its own", credentials),
        Case::new("mmap, random writes and appends", maps),
        Case::new("attachments survive SIGKILL", killed),
        Case::new("attachments follow their directories", moved),
        Case::new("more than a thousand objects are listed", many),
        Case::new("a private directory stays private", private),
    ]);
    cases
}

/// A volume with a bucket attached at `data`.
struct Fixture {
    // Fields are dropped in this order.
    mount: Mount,
    server: Server,
    _scratch: Scratch,
    seed: u64,
}

impl Fixture {
    fn new(lab: &Lab) -> Check<Fixture> {
        Fixture::with_variables(lab, &[])
    }

    /// Starts the daemon with `variables`, which override the server's credentials.
    fn with_variables(lab: &Lab, variables: &[(&str, &str)]) -> Check<Fixture> {
        let scratch = Scratch::new(&lab.scratch, "attach")?;
        let server = Server::start(lab, &scratch)?;
        let mut mount = server.credentials(lab.mount_on(&scratch.path().join("data"), &scratch)?);
        for (name, value) in variables {
            mount = mount.with_variable(name, value);
        }
        mount.start()?;
        let bench = Fixture { mount, server, _scratch: scratch, seed: lab.seed };
        fs::create_dir(bench.mount.point().join("data"))?;
        fs::create_dir_all(bench.in_bucket(""))?;
        bench.listens()?;
        Ok(bench)
    }

    fn attached(lab: &Lab) -> Check<Fixture> {
        let bench = Fixture::new(lab)?;
        fs::write(bench.in_bucket("first"), "first")?;
        bench.attach("bucket/shared", &["--refresh", "1"]).ok()?;
        Ok(bench)
    }

    /// Waits for the control socket, which may appear slightly after the mount.
    fn listens(&self) -> Check {
        wait_until("the daemon reports its status", TIMEOUT, || {
            Ok(self.mount.program().arg("status").arg(self.mount.point()).run()?.code == 0)
        })
    }

    fn attach(&self, bucket: &str, more: &[&str]) -> Tool {
        let tool = self.mount.program().arg("attach").arg(format!("s3://{bucket}")).arg(self.mounted(""));
        tool.args(["--endpoint", &self.server.endpoint()]).args(more)
    }

    /// A path in the attached directory.
    fn mounted(&self, name: &str) -> PathBuf {
        let data = self.mount.point().join("data");
        if name.is_empty() { data } else { data.join(name) }
    }

    /// The corresponding path in the server's directory.
    fn in_bucket(&self, name: &str) -> PathBuf {
        self.server.dir().join("bucket/shared").join(name)
    }

    fn finish(mut self) -> Check {
        self.mount.program().arg("detach").arg(self.mounted("")).ok()?;
        self.mount.stop()?;
        self.mount.check_log()?;
        self.mount.fsck()
    }
}

fn limits(lab: &Lab) -> Check {
    const RATE: u64 = 4 << 20;
    let mut bench = Fixture::new(lab)?;
    bench.attach("bucket/shared", &["--upload-limit", "4M", "--download-limit", "4M/s", "--max-requests", "2"]).ok()?;
    for round in ["attached", "mounted again"] {
        let status = status::volume(&bench.mount)?;
        let limits = json!({ "max_requests": 2, "upload": RATE, "download": RATE });
        ensure!(
            status.pointer("/attachments/0/limits") == Some(&limits),
            "{round}: status does not show the limits: {status}"
        );
        let content = Random::new(bench.seed).bytes(3 * RATE as usize);
        let name = round.replace(' ', "-");
        let start_time = Instant::now();
        fs::write(bench.mounted(&name), &content)?;
        let up = start_time.elapsed().as_secs_f64();
        expect(&bench.in_bucket(&name), &content)?;
        let start_time = Instant::now();
        // This reads from the bucket: the written pages belonged to a descriptor that is closed.
        expect(&bench.mounted(&name), &content)?;
        let down = start_time.elapsed().as_secs_f64();
        println!("        {round}: 12 MiB took {up:.1} s up, {down:.1} s down");
        ensure!(up > 2.4 && down > 2.0, "{round}: an upload limited to 3 s took {up} s, the download {down} s");
        if round == "attached" {
            bench.mount.program().arg("umount").arg(bench.mount.point()).ok()?;
            bench.mount.ended()?;
            bench.mount.start()?;
            wait_until("the bucket is attached again", TIMEOUT, || is_mount_point(&bench.mounted("")))?;
        }
    }
    let set = |limits: &[&str]| bench.mount.program().args(["store", "set"]).arg(bench.mounted("")).args(limits).run();
    let output = set(&["--download-limit", "none", "--max-requests", "7"])?;
    ensure!(output.code == 0 && output.out.contains("7 requests, 4 MiB/s up"), "{output:?}");
    let start_time = Instant::now();
    fs::write(bench.in_bucket("unlimited"), vec![7; 6 * RATE as usize])?;
    expect(&bench.mounted("unlimited"), &vec![7; 6 * RATE as usize])?;
    ensure!(start_time.elapsed() < std::time::Duration::from_secs(5), "the limit of 4 MiB a second still applies");
    let refused = bench
        .mount
        .program()
        .args(["store", "set"])
        .arg(bench.mount.point().join("other/x"))
        .args(["--max-requests", "2"])
        .run()?;
    ensure!(refused.code != 0 && !refused.err.is_empty(), "limits were set on a path with no store: {refused:?}");
    counted(&bench)?;
    bench.finish()
}

/// Requests to the bucket appear in `status` and `metrics`.
fn counted(bench: &Fixture) -> Check {
    let ask = |name: &str| bench.mount.program().arg(name).arg(bench.mount.point()).ok();
    ensure!(attachment_number(bench, "/store/gets")? > 0, "status shows no requests");
    let metrics = ask("metrics")?;
    let label = format!("store=\"{}\",operation=\"get\"", bench.mounted("").display());
    let line = metrics.lines().find(|line| line.contains(&label)).unwrap_or_default();
    let gets: Option<f64> = line.rsplit(' ').next().and_then(|number| number.parse().ok());
    ensure!(gets.is_some_and(|gets| gets >= 3.0), "metrics show no requests: {line:?}");
    Ok(())
}

/// The server rejects the daemon's own credentials, and accepts those in the attachment's file.
fn credentials(lab: &Lab) -> Check {
    let mut bench =
        Fixture::with_variables(lab, &[("AWS_ACCESS_KEY_ID", "nobody"), ("AWS_SECRET_ACCESS_KEY", "wrong")])?;
    let (key, secret) = nexus_harness::s3::KEYS;
    let file = bench.mount.data().with_extension("keys");
    fs::write(&file, format!("[work]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n"))?;
    let from = file.to_string_lossy().into_owned();
    fs::write(bench.in_bucket("first"), "first")?;
    let region = ["--region", "us-east-1"];
    let refused = |more: &[&str], says: &str| -> Check {
        let output = bench.attach("bucket/shared", more).args(region).run()?;
        ensure!(
            output.code != 0 && output.err.contains(says) && output.err.lines().count() == 1,
            "{more:?}: {output:?}"
        );
        Ok(())
    };
    refused(&[], "")?;
    refused(&["--credentials-file", "/nowhere"], "can't be read")?;
    refused(&["--credentials-file", &from], "[default]")?;
    bench.attach("bucket/shared", &["--credentials-file", &from, "--profile", "work"]).args(region).ok()?;
    expect(&bench.mounted("first"), b"first")?;
    let remembered = fs::read_to_string(bench.mount.data().join("attachments.json"))?;
    ensure!(remembered.contains(&from) && !remembered.contains(secret), "{remembered}");
    bench.mount.program().arg("umount").arg(bench.mount.point()).ok()?;
    bench.mount.ended()?;
    bench.mount.start()?;
    wait_until("the bucket is attached again", TIMEOUT, || is_mount_point(&bench.mounted("")))?;
    expect(&bench.mounted("first"), b"first")?;
    bench.finish()
}

/// A number from the first attachment's entry in `status`, given as a JSON pointer.
fn attachment_number(bench: &Fixture, pointer: &str) -> Check<u64> {
    let status = status::volume(&bench.mount)?;
    match status.pointer(&format!("/attachments/0{pointer}")).and_then(Value::as_u64) {
        Some(number) => Ok(number),
        None => fail!("status has no attachment with {pointer}: {status}"),
    }
}

/// The attachments in `status`. Fails unless the volume is healthy.
fn attachments(bench: &Fixture) -> Check<Vec<Value>> {
    let status = status::volume(&bench.mount)?;
    ensure!(status.pointer("/health/ok").is_some_and(|ok| *ok == true), "the volume is not healthy: {status}");
    Ok(status.get("attachments").and_then(Value::as_array).cloned().unwrap_or_default())
}

/// Whether `status` lists the bucket as attached and mounted at `at`.
fn is_listed(bench: &Fixture, at: &Path) -> Check<bool> {
    let is_match = |one: &Value| {
        one["url"] == "s3://bucket/shared" && one["target"].as_str() == at.to_str() && one["mounted"] == true
    };
    Ok(attachments(bench)?.iter().any(is_match))
}

fn names(dir: &Path) -> Check<Vec<String>> {
    let mut names: Vec<String> = fs::read_dir(dir)?
        .map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()))
        .collect::<Result<_, _>>()?;
    names.sort();
    Ok(names)
}

fn expect(path: &Path, content: &[u8]) -> Check {
    let read = fs::read(path).during(path.display())?;
    ensure!(read == content, "{} has {} bytes, not the {} expected", path.display(), read.len(), content.len());
    Ok(())
}

fn here_and_there(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    expect(&bench.mounted("first"), b"first")?;
    let shell = |line: &str| Tool::shell(line).within(bench.mounted("")).ok();
    shell("echo one > a; echo two >> a; mkdir -p d/e; cp a d/e/b; mv a c; truncate -s 3 d/e/b")?;
    ensure!(names(&bench.mounted(""))? == ["c", "d", "first"], "{:?}", names(&bench.mounted(""))?);
    ensure!(!bench.in_bucket("a").exists(), "the old name still exists");
    expect(&bench.in_bucket("c"), b"one\ntwo\n")?;
    expect(&bench.in_bucket("d/e/b"), b"one")?;
    let mut file = fs::File::options().read(true).write(true).open(bench.mounted("c"))?;
    file.seek(SeekFrom::Start(4))?;
    file.write_all(b"TWO")?;
    file.sync_all()?;
    expect(&bench.in_bucket("c"), b"one\nTWO\n")?;
    drop(file);
    shell("mv d f; test ! -e d; set -C; ! echo x > c; rmdir f && exit 1; rm f/e/b; rmdir f/e f")?;
    ensure!(!bench.in_bucket("f/e/b").exists() && names(&bench.mounted(""))? == ["c", "first"], "something is left");
    shell(
        "mkdir empty; python3 -c 'import os; f=os.open(\"x\", os.O_CREAT|os.O_EXCL|os.O_WRONLY); os.write(f,b\"x\"); os.close(f)'; mv -n c first; rm x; rmdir empty",
    )?;
    expect(&bench.in_bucket("first"), b"first")?;
    fs::create_dir(bench.mounted("marked"))?;
    ensure!(bench.in_bucket("marked").is_dir(), "an empty directory has no marker");
    fs::remove_dir(bench.mounted("marked"))?;
    ensure!(!bench.in_bucket("marked").exists(), "the marker is left");
    ensure!(fs::hard_link(bench.mounted("c"), bench.mounted("l")).is_err(), "a hard link was created");
    shell(
        "cp -p c p; rm p; git init -q g; cd g; git -c user.name=n -c user.email=e commit -q --allow-empty -m m; git fsck",
    )?;
    bench.finish()
}

fn elsewhere(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    expect(&bench.mounted("first"), b"first")?;
    ensure!(!bench.mounted("new/file").exists(), "the file is visible before it exists");
    fs::create_dir(bench.in_bucket("new"))?;
    fs::write(bench.in_bucket("new/file"), "new")?;
    fs::write(bench.in_bucket("first"), "another")?;
    wait_until("the new file is seen", TIMEOUT, || Ok(bench.mounted("new/file").exists()))?;
    expect(&bench.mounted("new/file"), b"new")?;
    wait_until("the changed file is seen", TIMEOUT, || {
        Ok(fs::read(bench.mounted("first")).is_ok_and(|read| read == b"another"))
    })?;
    fs::remove_file(bench.in_bucket("first"))?;
    wait_until("the file is gone", TIMEOUT, || Ok(!bench.mounted("first").exists()))?;
    ensure!(names(&bench.mounted(""))? == ["new"], "{:?}", names(&bench.mounted(""))?);
    bench.finish()
}

fn copies(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    let point = bench.mount.point().to_owned();
    Tool::shell("mkdir -p t/a/b; for i in $(seq 60); do head -c $((i * 997)) /dev/urandom > t/a/b/$i; done; cp -r t data/; cp -r data/t back; diff -r t back; diff -r t data/t; rm -r data/t; test ! -e data/t")
        .within(&point)
        .ok()?;
    let large = Random::new(bench.seed).bytes(100 << 20);
    fs::write(bench.mounted("large"), &large)?;
    expect(&bench.in_bucket("large"), &large)?;
    // The server would compute the ETag of a file that was put into its directory again for each range that is read.
    let login = format!("{}:{}", s3::KEYS.0, s3::KEYS.1);
    Tool::new("curl")
        .args(["--silent", "--show-error", "--fail", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"])
        .args(["--user", &login, "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--upload-file"])
        .arg(bench.in_bucket("large"))
        .arg(format!("{}/bucket/shared/other", bench.server.endpoint()))
        .ok()?;
    let mut read = Vec::new();
    fs::File::open(bench.mounted("other"))?.read_to_end(&mut read)?;
    ensure!(read == large, "a large file has wrong content");
    bench.finish()
}

fn refusals(lab: &Lab) -> Check {
    let bench = Fixture::new(lab)?;
    let refused = |tool: Tool, says: &str| -> Check {
        let ended = tool.run()?;
        ensure!(ended.code != 0 && ended.err.contains(says) && ended.err.lines().count() == 1, "{:?}", ended.err);
        ensure!(!is_mount_point(&bench.mounted(""))?, "something is mounted");
        Ok(())
    };
    refused(bench.attach("nobody", &[]), "there is no such bucket")?;
    refused(bench.mount.program().args(["attach", "ftp://b"]).arg(bench.mounted("")), "")
        .or_else(|stop| if stop.reason().contains("scheme") { Ok(()) } else { Err(stop) })?;
    refused(bench.mount.program().arg("detach").arg(bench.mounted("")), "no bucket is attached")?;
    bench.attach("bucket/shared", &["--read-only"]).ok()?;
    match fs::write(bench.mounted("x"), "x") {
        Ok(()) => fail!("a read-only bucket was written to"),
        Err(error) => ensure!(error.raw_os_error() == Some(30), "{error}"),
    }
    // Commands that apply only to the volume's own files say so.
    for command in [&["flush"][..], &["du", "--cached"], &["place"], &["evict"], &["fsck"]] {
        let output = bench.mount.program().args(command).arg(bench.mounted("")).run()?;
        ensure!(output.code != 0 && output.err.contains("in the bucket that is attached"), "{command:?}: {output:?}");
    }
    bench.finish()
}

fn away(lab: &Lab) -> Check {
    let mut bench = Fixture::attached(lab)?;
    fs::write(bench.in_bucket("second"), "second")?;
    bench.server.stop()?;
    let started = Instant::now();
    match fs::read(bench.mounted("second")) {
        Ok(_) => fail!("a read succeeded without the server"),
        Err(error) => ensure!(error.raw_os_error() == Some(5), "not EIO: {error}"),
    }
    ensure!(fs::write(bench.mounted("third"), "third").is_err(), "a write succeeded without the server");
    ensure!(started.elapsed() < TIMEOUT, "the errors took {:?}", started.elapsed());
    let path = bench.mounted("first");
    let reader = std::thread::spawn(move || fs::metadata(path).is_ok());
    let started = Instant::now();
    for i in 0..20 {
        fs::write(bench.mount.point().join(format!("own{i}")), "own")?;
    }
    ensure!(started.elapsed() < PROMPT, "the volume's own files took {:?}", started.elapsed());
    ensure!(reader.join().is_ok(), "the reader panicked");
    bench.server.resume()?;
    wait_until("the bucket is back", TIMEOUT, || Ok(fs::read(bench.mounted("second")).is_ok()))?;
    expect(&bench.mounted("second"), b"second")?;
    // Mounting also works without the server.
    bench.mount.program().arg("umount").arg(bench.mount.point()).ok()?;
    bench.mount.take_daemon()?.wait()?;
    bench.server.stop()?;
    bench.mount.start()?;
    wait_until("it is attached", TIMEOUT, || is_mount_point(&bench.mounted("")))?;
    ensure!(fs::read(bench.mounted("second")).is_err(), "a read succeeded without the server");
    bench.server.resume()?;
    wait_until("the bucket is back", TIMEOUT, || Ok(fs::read(bench.mounted("second")).is_ok()))?;
    bench.listens()?;
    bench.mount.program().arg("umount").arg(bench.mount.point()).ok()?;
    bench.mount.take_daemon()?.wait()?;
    ensure!(!is_mount_point(&bench.mounted(""))?, "the attached bucket is still mounted");
    bench.mount.fsck()
}

fn silent(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    bench.server.signal(rustix::process::Signal::STOP)?;
    let path = bench.mounted("first");
    let reader = std::thread::spawn(move || fs::read(path));
    let started = Instant::now();
    for i in 0..20 {
        fs::write(bench.mount.point().join(format!("own{i}")), "own")?;
    }
    let took = started.elapsed();
    let read = reader.join();
    let failed_after = started.elapsed();
    bench.server.signal(rustix::process::Signal::CONT)?;
    ensure!(took < PROMPT, "the volume's own files took {took:?}");
    ensure!(matches!(read, Ok(Err(_))) && failed_after < TIMEOUT, "a read ended after {failed_after:?}");
    wait_until("the bucket is back", TIMEOUT, || Ok(fs::read(bench.mounted("first")).is_ok()))?;
    bench.finish()
}

fn maps(lab: &Lab) -> Check {
    let bench = Fixture::attached(lab)?;
    let program = "
import mmap, os, random
random.seed(7)
want = bytearray(300000)
f = open('m', 'wb+'); f.truncate(len(want)); f.close()
f = open('m', 'rb+')
m = mmap.mmap(f.fileno(), len(want))
for _ in range(200):
    at = random.randrange(len(want) - 100); data = random.randbytes(100)
    m[at:at+100] = data; want[at:at+100] = data
m.flush(); m.close()
for _ in range(200):
    at = random.randrange(len(want) - 100); data = random.randbytes(100)
    f.seek(at); f.write(data); want[at:at+100] = data
f.close()
f = open('m', 'ab'); f.write(b'end'); f.close(); want += b'end'
assert open('m', 'rb').read() == want
f = open('gone', 'wb'); f.write(b'x'); os.unlink('gone'); f.close()
open('../want', 'wb').write(want)
";
    Tool::python(program).within(bench.mounted("")).ok()?;
    expect(&bench.in_bucket("m"), &fs::read(bench.mount.point().join("want"))?)?;
    ensure!(!bench.in_bucket("gone").exists(), "an unlinked file was stored");
    bench.finish()
}

fn killed(lab: &Lab) -> Check {
    let mut bench = Fixture::attached(lab)?;
    let mut daemon = bench.mount.take_daemon()?;
    daemon.kill()?;
    daemon.wait()?;
    bench.mount.start()?;
    // Until then, Linux may still answer from the dead mount's cache.
    wait_until("it is attached again", TIMEOUT, || {
        Ok(is_mount_point(&bench.mounted(""))? && fs::read(bench.mounted("first")).is_ok())
    })?;
    expect(&bench.mounted("first"), b"first")?;
    bench.listens()?;
    ensure!(is_listed(&bench, &bench.mounted(""))?, "status does not list the attachment");
    let table = fs::read_to_string("/proc/self/mounts")?;
    let point = bench.mounted("").to_string_lossy().into_owned();
    let count = table.lines().filter(|line| line.split(' ').nth(1) == Some(point.as_str())).count();
    ensure!(count == 1, "{count} mounts are on the attached directory");
    bench.finish()
}

/// An attachment survives renames of its ancestors and mounts of other subdirectories.
fn moved(lab: &Lab) -> Check {
    let mut bench = Fixture::new(lab)?;
    let point = bench.mount.point().to_owned();
    let (old, new) = (point.join("old/at"), point.join("new/at"));

    let remount = |bench: &mut Fixture| -> Check {
        bench.mount.program().arg("umount").arg(&point).ok()?;
        bench.mount.ended()?;
        bench.mount.start()?;
        bench.listens()
    };
    fs::write(bench.in_bucket("first"), "first")?;
    fs::create_dir_all(&old)?;
    let url = ["--endpoint", &bench.server.endpoint()].map(str::to_owned);
    bench.mount.program().args(["attach", "s3://bucket/shared"]).arg(&old).args(&url).ok()?;
    let refused = bench.mount.program().arg("share").arg(point.join("old")).run()?;
    ensure!(refused.code != 0 && refused.err.contains("the zone would hide"), "{refused:?}");
    fs::rename(point.join("old"), point.join("new"))?;
    ensure!(is_listed(&bench, &new)?, "status does not know the new name");
    remount(&mut bench)?;
    ensure!(is_listed(&bench, &new)?, "it is not attached below the new name");
    expect(&new.join("first"), b"first")?;

    // Mount only that subdirectory, then a different one.
    bench.mount = bench.mount.with_options("subdir=new");
    remount(&mut bench)?;
    expect(&point.join("at/first"), b"first")?;
    bench.mount.program().arg("detach").arg(point.join("at")).ok()?;
    bench.mount.program().args(["attach", "s3://bucket/shared"]).arg(point.join("at")).args(&url).ok()?;
    bench.mount = bench.mount.with_options("subdir=data");
    remount(&mut bench)?;
    ensure!(fs::read_dir(&point)?.next().is_none(), "something is attached in another directory");
    bench.mount = bench.mount.with_options("ro,uid=7,gid=8");
    remount(&mut bench)?;
    let output = Tool::shell("stat -c %u:%g first; rm first").within(&new).run()?;
    ensure!(
        output.out == "7:8\n" && output.err.contains("Read-only"),
        "the mount's options do not apply to the attachment: {output:?}"
    );
    bench.mount = bench.mount.with_options("subdir=/");
    remount(&mut bench)?;
    expect(&new.join("first"), b"first")?;

    // Rename, then kill the daemon before anything looks up the new name.
    let newer = point.join("newer/at");
    fs::rename(point.join("new"), point.join("newer"))?;
    let mut daemon = bench.mount.take_daemon()?;
    daemon.kill()?;
    daemon.wait()?;
    bench.mount.start()?;
    bench.listens()?;
    ensure!(is_listed(&bench, &newer)?, "it is not attached below the newest name");
    expect(&newer.join("first"), b"first")?;
    bench.mount.program().arg("detach").arg(&newer).ok()?;
    ensure!(attachments(&bench)?.is_empty(), "status still lists an attachment");
    bench.mount.stop()?;
    bench.mount.fsck()
}

fn many(lab: &Lab) -> Check {
    const FILES: usize = 2500;
    let bench = Fixture::attached(lab)?;
    fs::create_dir(bench.in_bucket("many"))?;
    for i in 0..FILES {
        fs::write(bench.in_bucket(&format!("many/{i:05}")), "")?;
    }
    wait_until("the directory is seen", TIMEOUT, || Ok(bench.mounted("many").exists()))?;
    let listed = names(&bench.mounted("many"))?;
    ensure!(listed == names(&bench.in_bucket("many"))?, "{} names of {FILES} are listed", listed.len());
    // All these keys sort before the directory `log` in a listing.
    (0..1100).try_for_each(|i| fs::write(bench.in_bucket(&format!("log.{i}")), ""))?;
    fs::create_dir(bench.in_bucket("log"))?;
    fs::write(bench.in_bucket("log/a"), "a")?;
    expect(&bench.mounted("log/a"), b"a")?;
    bench.finish()
}

fn private(lab: &Lab) -> Check {
    let mut bench = Fixture::new(lab)?;
    fs::write(bench.in_bucket("salaries"), "secret")?;
    Tool::shell("chown 1234:1234 data; chmod 750 data").within(bench.mount.point()).ok()?;
    bench.attach("bucket/shared", &[]).ok()?;
    for _ in 0..2 {
        wait_until("it is attached", TIMEOUT, || is_mount_point(&bench.mounted("")))?;
        let modes = Tool::shell("stat -c '%a %u %g' data data/salaries").within(bench.mount.point()).ok()?;
        ensure!(modes == "750 1234 1234\n640 1234 1234\n", "the directory and its file have {modes}");
        bench.mount.kill()?;
        bench.mount.start()?;
    }
    bench.listens()?;
    bench.finish()
}
