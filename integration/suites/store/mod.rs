//! Volumes with their content in a real S3 server: everyday use, request counts, and a server that is down,
//! unresponsive or corrupt.

mod backlog;
mod backups;
mod failpoints;
mod flush;
mod limits;
mod local_stores;
mod lost_objects;
mod maintenance;
mod placement;
mod restore;
mod transform;
mod unreachable;
mod upload;
mod zones;

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use nexus_harness::case::{Case, Invariant};
use nexus_harness::failure::{Check, During, ensure, fail};
use nexus_harness::lab::Lab;
use nexus_harness::mount::{Mount, is_mount_point};
use nexus_harness::random::Random;
use nexus_harness::scratch::Scratch;
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use nexus_harness::tree;

use nexus_harness::s3::Server;

/// Longer than a request is retried before it fails.
const TIMEOUT: Duration = Duration::from_secs(90);
/// How long a local change may take while the server does not respond.
const PROMPT: Duration = Duration::from_secs(5);

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = placement::cases();
    cases.extend(unreachable::cases());
    cases.extend(backlog::cases());
    cases.extend(lost_objects::cases());
    cases.extend(maintenance::cases());
    cases.extend(transform::cases());
    cases.extend(failpoints::cases());
    cases.extend(local_stores::cases());
    cases.extend(limits::cases());
    cases.extend(restore::cases());
    cases.extend(backups::cases());
    cases.extend(zones::cases());
    cases.extend(upload::cases());
    cases.extend(flush::cases());
    cases.extend([
        Case::new("a volume is read back from its bucket", read_back),
        Case::new("small files share requests", requests).long(),
        Case::new("the server is down for a while", away).idle().long(),
        Case::new("the server does not respond", silent),
        Case::new("the daemon is killed during an upload", killed).long(),
        Case::new("an object is damaged", damaged).proves(Invariant(8)),
        Case::new("deleted content leaves the bucket", deleted),
        Case::new("an unusable store is rejected before anything is created", refusals),
        Case::new("a stale copy of the data directory is rejected", copied),
        Case::new("fsck deletes nothing from a copied data directory", backed_up),
    ]);
    cases
}

/// A server, and a volume whose default store is there.
struct RemoteVolume {
    // Fields are dropped in this order.
    mount: Mount,
    server: Server,
    _scratch: Scratch,
    seed: u64,
}

impl RemoteVolume {
    fn new(lab: &Lab, name: &str) -> Check<RemoteVolume> {
        RemoteVolume::with(lab, name, &[])
    }

    /// Creates the fixture with additional arguments for `mount`.
    fn with(lab: &Lab, name: &str, arguments: &[&str]) -> Check<RemoteVolume> {
        let scratch = Scratch::new(&lab.scratch, name)?;
        let server = Server::start(lab, &scratch)?;
        let mut mount = server.mount(lab, &scratch, "volume")?.with_arguments(arguments);
        mount.start()?;
        Ok(RemoteVolume { mount, server, _scratch: scratch, seed: lab.seed })
    }

    /// Uploads all pending content.
    fn flush(&self, lab: &Lab) -> Check {
        Tool::new(&lab.binary).arg("flush").arg(self.mount.point()).ok().map(drop)
    }

    /// Unmounts, deletes the cache, and mounts again.
    fn remount_empty(&mut self) -> Check {
        self.mount.stop()?;
        self.mount.fsck()?;
        fs::remove_dir_all(self.mount.data().join("cache")).during("deleting the cache")?;
        self.mount.start()
    }

    fn file(&self, name: &str, bytes: usize) -> Check<Vec<u8>> {
        let content = Random::new(self.seed ^ bytes as u64).bytes(bytes);
        fs::write(self.mount.point().join(name), &content)?;
        Ok(content)
    }

    fn expect(&self, name: &str, content: &[u8]) -> Check {
        let read = fs::read(self.mount.point().join(name)).during(format!("reading {name}"))?;
        ensure!(read == content, "{name} has wrong content, with seed {}", self.seed);
        Ok(())
    }

    /// A counter of the store, from `status`.
    fn counter(&self, name: &str) -> Check<u64> {
        status::store_counter(&self.mount, name)
    }

    fn finish(mut self) -> Check {
        self.mount.stop()?;
        self.mount.check_log()?;
        self.mount.fsck()
    }
}

/// Drops the files below `dir` from the page cache, so that the next reads reach the daemon. Syncing and dropping the
/// whole machine's caches would stall all other cases.
fn drop_pages(dir: &Path) -> Check {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            drop_pages(&entry.path())?;
        } else if kind.is_file() {
            rustix::fs::fadvise(fs::File::open(entry.path())?, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

fn read_back(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let point = far.mount.point().to_owned();
    Tool::shell("mkdir -p a/b; for i in $(seq 300); do head -c $((i * 97)) /dev/zero | tr '\\0' \"$((i % 10))\" > a/b/$i; done; ln -s b a/l; ln a/b/7 a/hard; mkfifo a/fifo; truncate -s 5M a/sparse; setfattr -n user.x -v y a/b/1")
        .within(&point)
        .ok()?;
    let large = far.file("large", 150 << 20)?;
    far.flush(lab)?;
    ensure!(!far.server.blobs("volume")?.is_empty(), "nothing is in the bucket");
    ensure!(far.counter("waiting_bytes")? == 0, "content is still pending upload");
    let before = tree::read(&point)?;
    far.remount_empty()?;
    far.expect("large", &large)?;
    let after = tree::read(&point)?;
    for (name, entry) in &before {
        ensure!(after.get(name) == Some(entry), "{} has changed", String::from_utf8_lossy(name));
    }
    ensure!(after.len() == before.len(), "there are {} names, not {}", after.len(), before.len());
    far.finish()
}

fn requests(lab: &Lab) -> Check {
    const FILES: usize = 10_000;
    let mut far = RemoteVolume::new(lab, "store")?;
    let point = far.mount.point().to_owned();
    let common = Random::new(far.seed).bytes(4088);
    let content = |i: usize| [&i.to_le_bytes(), common.as_slice()].concat();
    for i in 0..FILES {
        fs::write(point.join(i.to_string()), content(i))?;
    }
    far.flush(lab)?;
    let puts = far.counter("puts")?;
    ensure!(puts <= 20, "{puts} puts for {FILES} files");
    far.remount_empty()?;
    let before = far.counter("gets")?;
    for i in 0..FILES {
        ensure!(fs::read(point.join(i.to_string()))? == content(i), "file {i} has wrong content");
    }
    let gets = far.counter("gets")? - before;
    println!("  {FILES} files of 4 KiB: {puts} puts, {gets} gets");
    ensure!(gets <= 40, "{gets} gets for {FILES} files in order");
    far.finish()
}

fn away(lab: &Lab) -> Check {
    let mut far = RemoteVolume::with(lab, "store", &["--store-fsync", "local"])?;
    let sent = far.file("sent", 20 << 20)?;
    far.flush(lab)?;
    let waiting = far.file("waiting", 5 << 20)?;
    far.server.stop()?;
    drop_pages(far.mount.point())?;
    far.expect("sent", &sent)?;
    far.expect("waiting", &waiting)?;
    let more = far.file("more", 3 << 20)?;
    fs::File::open(far.mount.point().join("more"))?.sync_all().during("fsync while the server is down")?;
    let refused = Tool::new(&lab.binary).arg("flush").arg(far.mount.point()).run()?;
    ensure!(refused.code != 0 && refused.err.contains("s3://"), "flush printed {:?} {:?}", refused.out, refused.err);
    // Mounting also works without the server.
    far.mount.stop()?;
    far.mount.start()?;
    drop_pages(far.mount.point())?;
    far.expect("sent", &sent)?;
    far.server.resume()?;
    far.flush(lab).during("once the server is back")?;
    ensure!(far.counter("waiting_bytes")? == 0, "content is still pending upload");
    far.remount_empty()?;
    for (name, content) in [("sent", &sent), ("waiting", &waiting), ("more", &more)] {
        far.expect(name, content)?;
    }
    // The log is not checked, because it reports the outage.
    far.mount.stop()?;
    far.mount.fsck()
}

fn silent(lab: &Lab) -> Check {
    let mut far = RemoteVolume::with(lab, "store", &["--store-fsync", "local"])?;
    let sent = far.file("sent", 4 << 20)?;
    far.flush(lab)?;
    far.remount_empty()?;
    far.server.signal(Signal::STOP)?;
    let path = far.mount.point().join("sent");
    let reader = std::thread::spawn(move || fs::read(path));
    let started = Instant::now();
    for i in 0..50 {
        let path = far.mount.point().join(format!("local{i}"));
        let mut file = fs::File::create(&path)?;
        file.write_all(b"here")?;
        file.sync_all()?;
        fs::metadata(&path)?;
    }
    let took = started.elapsed();
    far.server.signal(Signal::CONT)?;
    ensure!(took < PROMPT, "50 local files took {took:?} while a reader waited for the server");
    match reader.join() {
        Ok(Ok(read)) => ensure!(read == sent, "the reader got wrong content"),
        Ok(Err(error)) => fail!("the reader that waited got {error}"),
        Err(_) => fail!("the reader panicked"),
    }
    far.finish()
}

fn killed(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let contents: Vec<Vec<u8>> = (0..6).map(|i| far.file(&format!("f{i}"), (30 << 20) + i)).collect::<Check<_>>()?;
    let mut seen = 0;
    for round in 0..3 {
        let mut flush = std::process::Command::new(&lab.binary);
        flush.arg("flush").arg(far.mount.point()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let mut flush = flush.spawn()?;
        let blobs = || far.server.blobs("volume").map(|blobs| blobs.len());
        let come = wait_until("an upload completes", TIMEOUT, || Ok(blobs()? > seen || flush.try_wait()?.is_some()));
        far.mount.kill()?;
        flush.wait()?;
        come?;
        seen = far.server.blobs("volume")?.len();
        far.mount.fsck().during(format!("after kill {round}"))?;
        far.mount.start()?;
        for (i, content) in contents.iter().enumerate() {
            far.expect(&format!("f{i}"), content).during(format!("after kill {round}"))?;
        }
    }
    far.flush(lab)?;
    far.remount_empty()?;
    for (i, content) in contents.iter().enumerate() {
        far.expect(&format!("f{i}"), content)?;
    }
    far.finish()
}

fn damaged(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let content = far.file("file", 1 << 20)?;
    far.flush(lab)?;
    let blob = match far.server.blobs("volume")?.pop() {
        Some(blob) => blob,
        None => fail!("nothing is in the bucket"),
    };
    far.remount_empty()?;
    let object = fs::OpenOptions::new().read(true).write(true).open(&blob)?;
    let mut byte = [0];
    object.read_exact_at(&mut byte, 700_000)?;
    object.write_all_at(&[byte[0] ^ 0x40], 700_000)?;
    let mut read = Vec::new();
    let outcome = fs::File::open(far.mount.point().join("file"))?.read_to_end(&mut read);
    let errno = outcome.err().and_then(|error| error.raw_os_error());
    ensure!(errno == Some(rustix::io::Errno::IO.raw_os_error()), "reading damaged content gave {errno:?}");
    ensure!(content.starts_with(&read), "wrong bytes were returned before the error");
    let name = blob.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let output = far.mount.log_tail();
    ensure!(output.contains(&name), "the log does not name blob {name}: {output}");
    // Once the object is repaired, it is readable without a remount.
    object.write_all_at(&byte, 700_000)?;
    drop_pages(far.mount.point())?;
    far.expect("file", &content)?;
    far.mount.stop()?;
    far.mount.fsck()
}

fn deleted(lab: &Lab) -> Check {
    let far = RemoteVolume::new(lab, "store")?;
    far.file("gone", 40 << 20)?;
    // Content that is deleted before its upload is never uploaded, and does not block a flush.
    far.file("never", 8 << 20)?;
    fs::remove_file(far.mount.point().join("never"))?;
    let kept = far.file("kept", 1 << 20)?;
    far.flush(lab)?;
    let stored = || -> Check<u64> {
        let blobs = far.server.blobs("volume")?;
        // A blob may be deleted meanwhile.
        Ok(blobs.iter().filter_map(|blob| blob.metadata().ok()).map(|meta| meta.len()).sum())
    };
    // Nothing is compacted at once, although part of the uploaded content is dead.
    ensure!(stored()? > 40 << 20, "it is not in the bucket: {} bytes are", stored()?);
    fs::remove_file(far.mount.point().join("gone"))?;
    wait_until("the bucket holds little more than the live content", TIMEOUT, || {
        Tool::new(&lab.binary).arg("gc").arg(far.mount.point()).ok()?;
        Ok(stored()? < 4 << 20)
    })?;
    far.expect("kept", &kept)?;
    far.finish()
}

fn refusals(lab: &Lab) -> Check {
    let far = RemoteVolume::new(lab, "store")?;
    let second = Scratch::new(&lab.scratch, "store")?;
    let refused = |url: &str, key: &str, says: &str| -> Check {
        let data = second.path().join("data");
        let ended = Tool::new(&lab.binary)
            .arg("mount")
            .arg(second.path().join("point"))
            .arg("--data")
            .arg(&data)
            .args(["--store", url, "--endpoint", &far.server.endpoint()])
            .env("AWS_ACCESS_KEY_ID", "nexus-test")
            .env("AWS_SECRET_ACCESS_KEY", key)
            .env("AWS_REGION", "us-east-1")
            .run()?;
        ensure!(ended.code != 0 && ended.err.contains(says), "{url}: {} {:?}", ended.code, ended.err);
        ensure!(!ended.err.contains("nexus-test"), "the output leaks a key: {}", ended.err);
        ensure!(!data.exists(), "{url}: a data directory was created");
        Ok(())
    };
    refused(&far.server.url("volume"), "nexus-test", "choose a separate prefix")?;
    refused(&far.server.url("other"), "wrong", "secret key does not match")?;
    refused("s3://bucket", "wrong", "secret key does not match")?;
    refused("ftp://bucket/x", "nexus-test", "its scheme is unknown")?;
    ensure!(!far.server.dir().join("bucket/other").exists(), "something was written");
    refused_by_service(lab, &far.server)?;
    far.finish()
}

/// The path of libfaketime, which shifts a program's clock.
pub fn faketime() -> Check<String> {
    let found = Tool::shell("find /usr/lib* -maxdepth 3 -name libfaketime.so.1").ok()?;
    match found.lines().next() {
        Some(path) => Ok(path.to_owned()),
        None => fail!("libfaketime is not installed"),
    }
}

/// `mount` and `store test` report each service error in one line that says what to do.
fn refused_by_service(lab: &Lab, server: &Server) -> Check {
    fs::create_dir_all(server.dir().join("abroad"))?;
    let scratch = Scratch::new(&lab.scratch, "store")?;
    let ours = "nexus-test";
    let other = server.url("other");
    let library = faketime()?;
    let wrong_clock = [("LD_PRELOAD", &*library), ("FAKETIME", "+1h")];
    let right = &[][..];
    let meets = [
        ("nexus-expired", &*other, right, "the credentials have expired: renew them"),
        ("nexus-unknown", &other, right, "the access key is unknown"),
        ("nexus-reader", &other, right, "the key must be allowed to list, read, write and delete"),
        (ours, "s3://abroad/other", right, "the bucket is in another region: name it with --region"),
        (ours, "s3://nowhere/other", right, "there is no such bucket: check its name, or create it"),
        (ours, &other, &wrong_clock, "this machine's clock is wrong: set it"),
    ];
    for (key, url, variables, says) in meets {
        let data = scratch.path().join("data");
        let point = scratch.path().join("point");
        let commands = [Tool::new(&lab.binary).args(["store", "test", url]), {
            let mount = Tool::new(&lab.binary).arg("mount").arg(&point).arg("--data").arg(&data);
            mount.args(["--store", url])
        }];
        for tool in commands {
            let tool = tool.args(["--endpoint", &server.endpoint()]).env("AWS_REGION", "us-east-1");
            let tool = tool.env("AWS_ACCESS_KEY_ID", key).env("AWS_SECRET_ACCESS_KEY", key);
            let tool = variables.iter().fold(tool, |tool, (name, value)| tool.env(name, value));
            let ended = tool.run()?;
            // `store test` prints each step, and its conclusion last.
            let reported = format!("{}{}", ended.out, ended.err);
            if ended.code == 0 && is_mount_point(&point)? {
                Tool::new(&lab.binary).arg("umount").arg(&point).run()?;
            }
            ensure!(ended.code != 0 && reported.contains(says), "{key}, {url}: {ended:?}");
            ensure!(ended.err.trim().lines().count() == 1 && !reported.contains(key), "{key}, {url}: {reported}");
            ensure!(!data.exists(), "{key}, {url}: a data directory was created");
        }
    }
    ensure!(!server.dir().join("bucket/other").exists(), "something was written");
    Ok(())
}

/// A copy of the data directory holds content that the original uploaded later. fsck of the copy must keep it.
fn backed_up(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    far.file("late", 9000)?;
    far.mount.stop()?;
    let second = Scratch::new(&lab.scratch, "store")?;
    let copy = second.path().join("data");
    Tool::new("cp").arg("-a").arg(far.mount.data()).arg(&copy).ok()?;
    let segments = || -> Check<usize> { Ok(fs::read_dir(copy.join("segments"))?.count()) };
    let before = segments()?;
    ensure!(before > 1, "everything was uploaded before the copy was made");
    far.mount.start()?;
    far.flush(lab)?;
    far.server.credentials(lab.mount_on(&copy, &second)?).fsck()?;
    ensure!(segments()? == before, "fsck removed segments that the copy needs");
    far.finish()
}

fn copied(lab: &Lab) -> Check {
    let mut far = RemoteVolume::new(lab, "store")?;
    let content = far.file("file", 1 << 20)?;
    far.flush(lab)?;
    far.mount.stop()?;
    let second = Scratch::new(&lab.scratch, "store")?;
    let copy = second.path().join("data");
    Tool::new("cp").arg("-a").arg(far.mount.data()).arg(&copy).ok()?;
    far.mount.start()?;
    let later = far.file("later", 1 << 20)?;
    far.flush(lab)?;
    // The original has moved on, so the copy must be rejected.
    let mut other = far.server.credentials(lab.mount_on(&copy, &second)?);
    // The metadata backups reveal that first. Without backups, the claim object does.
    for (arguments, says) in [
        (&[][..], "after this copy of its data directory was made"),
        (&["--store-backup", "none"], "another copy of this"),
    ] {
        other = other.with_arguments(arguments);
        match other.start() {
            Ok(()) => fail!("an old copy was mounted"),
            Err(stop) => ensure!(stop.reason().contains(says), "{stop:?}"),
        }
    }
    far.expect("file", &content)?;
    far.expect("later", &later)?;
    far.finish()
}
