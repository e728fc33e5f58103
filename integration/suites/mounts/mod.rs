//! Several mounts of one volume, and the mount of an ordinary user, which serves zones and buckets within one
//! connection as further mounts do.

mod doctor;
mod lifecycle;
mod monitoring;
mod options;
mod ordinary_user;
pub mod scrub;
mod writeback;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::s3::Server;
use nexus_harness::scratch::Scratch;
use nexus_harness::tool::Tool;
use rustix::io::Errno;

use crate::model;

pub use ordinary_user::as_ordinary_user;

pub const COHERENCE: &str = include_str!("coherence.py");
pub const LOCKS: &str = include_str!("locks.py");
/// The directory of the module that [`COHERENCE`] and [`LOCKS`] import.
const POLLING_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/polling");
/// The tests of locks within one mount.
const LOCAL_LOCKS: &str = include_str!("../programs/locks.py");

/// The longest that anything is waited for.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long the model test runs here. The full matrix runs it for longer.
const MODEL_SECONDS: u64 = 5;

/// The cases of this module.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("a change is visible in the other mounts at once", |lab| each_pair(lab, COHERENCE, "changes")),
        Case::new("concurrent appends are all kept", |lab| each_pair(lab, COHERENCE, "appends")),
        Case::new("appends to an object through two mounts are all kept", bucket_appends),
        Case::new("share refuses a directory that is in use through another mount", share_in_use),
        Case::new("a dead mount is reported and unmounted without the new daemon", left_over),
        Case::new("an unlinked file lives until another mount closes it", |lab| each_pair(lab, COHERENCE, "unlinked")),
        Case::new("locks conflict across mounts", |lab| each_pair(lab, LOCKS, "conflicts")),
        Case::new("a lock protects a counter across mounts", |lab| each_pair(lab, LOCKS, "counter")),
        Case::new("SQLite writes one database through several mounts", |lab| each_pair(lab, LOCKS, "sqlite")),
        Case::new("locks work within a further mount", locks_within),
        Case::new("a read-only first mount sees changes and locks", read_only_first),
        Case::new("random system calls through three mounts", |lab| {
            model::run(&Lab { further_mount: true, seconds: Some(MODEL_SECONDS), ..lab.clone() }, &[]).check()
        }),
    ];
    cases.extend(options::cases());
    cases.extend(lifecycle::cases());
    cases.extend(doctor::cases());
    cases.extend(scrub::cases());
    cases.extend(monitoring::cases());
    cases.extend(ordinary_user::cases());
    cases.extend(writeback::cases());
    cases
}

/// A daemon with its first mount, and an S3 server for attached buckets.
struct Fixture {
    // Fields are dropped in this order.
    mount: Mount,
    server: Server,
    scratch: Scratch,
    first: PathBuf,
}

impl Fixture {
    fn new(lab: &Lab) -> Check<Fixture> {
        let scratch = Scratch::new(&lab.scratch, "mounts")?;
        let server = Server::start(lab, &scratch)?;
        let mount = lab.mount_on(&scratch.subdir("volume")?.join("data"), &scratch)?;
        let mut mount = server.credentials(mount).with_arguments(&["--listen", &ports::address()?]);
        mount.start()?;
        Ok(Fixture { first: mount.point().to_owned(), mount, server, scratch })
    }

    /// Adds a mount, and returns its mount point.
    fn add(&mut self, name: &str, options: &str) -> Check<PathBuf> {
        let point = self.scratch.path().join(name);
        self.mount.add(&point, options).during(format!("mounting {name}"))?;
        Ok(point)
    }

    /// The program under test, with a command that ends in a path.
    fn command(&self, words: &[&str], path: &Path) -> Tool {
        self.mount.program().args(words).arg(path).timeout_s(TIMEOUT.as_secs())
    }

    /// Makes `above/zone` a zone and attaches a bucket at `over/bucket`, through `point`. Each holds a file `marker`.
    fn nest(&self, point: &Path) -> Check {
        let (zone, bucket) = (point.join("above/zone"), point.join("over/bucket"));
        for dir in [&zone, &bucket, &self.objects()] {
            fs::create_dir_all(dir)?;
        }
        fs::write(zone.join("marker"), "zone")?;
        fs::write(self.objects().join("marker"), "bucket")?;
        self.command(&["share"], &zone).ok()?;
        self.command(&["attach", "--endpoint", &self.server.endpoint(), &self.server.url("shared")], &bucket).ok()?;
        Ok(())
    }

    /// The server's directory for the attached bucket.
    fn objects(&self) -> PathBuf {
        self.server.dir().join("bucket/shared")
    }

    /// Unmounts the only remaining mount, with its zones and buckets, and checks the volume.
    fn finish_with(mut self, last: &Path) -> Check {
        self.command(&["umount"], last).ok()?;
        self.mount.ended()?;
        self.mount.check_log()?;
        self.mount.fsck()
    }

    /// Unmounts all mounts and checks the volume. Nothing may be mounted inside them.
    fn finish(mut self) -> Check {
        self.mount.stop()?;
        self.mount.check_log()?;
        self.mount.fsck()
    }
}

/// Runs a test of a Python program on one directory, as two mounts show it.
pub fn run_pair(program: &str, test: &str, (one, other): (&Path, &Path)) -> Check {
    let tool = Tool::python(program)
        .env("PYTHONPATH", POLLING_DIR)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .arg(test)
        .arg(one)
        .arg(other)
        .timeout_s(2 * TIMEOUT.as_secs());
    tool.ok().map(drop).during(format!("{test} from {} to {}", one.display(), other.display()))
}

/// Runs a test from the first mount to a further one, the other way round, and between two further mounts.
fn each_pair(lab: &Lab, program: &str, test: &str) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (a, b, c) = (fixture.first.clone(), fixture.add("b", "")?, fixture.add("c", "")?);
    for (name, one, other) in [("ab", &a, &b), ("ba", &b, &a), ("bc", &b, &c)] {
        fs::create_dir(one.join(name))?;
        run_pair(program, test, (&one.join(name), &other.join(name)))?;
    }
    fixture.finish()
}

fn bucket_appends(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (first, further) = (fixture.first.clone(), fixture.add("b", "")?);
    fixture.nest(&first)?;
    let open = |point: &Path| fs::OpenOptions::new().append(true).open(point.join("over/bucket/marker"));
    let mut files = [open(&first)?, open(&further)?];
    for (file, text) in files.iter_mut().zip(["1", "2"]) {
        io::Write::write_all(file, text.as_bytes())?;
    }
    files.into_iter().try_for_each(|file| file.sync_all())?;
    has_content(&fixture.objects().join("marker"), "bucket12")?;
    fixture.command(&["umount"], &further).ok()?;
    fixture.finish_with(&first)
}

fn share_in_use(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (first, further) = (fixture.first.clone(), fixture.add("b", "")?);
    fs::create_dir_all(first.join("dir/inner"))?;
    let refused = |fixture: &Fixture, point: &Path, message: &str| -> Check {
        let ended = fixture.command(&["share"], &point.join("dir")).run()?;
        ensure!(ended.code == 1 && ended.err.contains(message), "{ended:?}");
        Ok(())
    };
    for (one, other) in [(&first, &further), (&further, &first)] {
        let _open = fs::File::create(other.join("dir/file"))?;
        refused(&fixture, one, "in use by")?;
    }
    fixture.add("c", "subdir=/dir/inner")?;
    refused(&fixture, &first, "unmount it first")?;
    fixture.finish()
}

fn left_over(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let (first, dead) = (fixture.first.clone(), fixture.scratch.path().join("dead"));
    // The harness does not know of this mount, so it leaves it behind at the kill.
    fixture.command(&["mount"], &dead).arg("--data").arg(fixture.mount.data()).ok()?;
    fixture.mount.kill()?;
    fixture.mount.start()?;
    fixture.nest(&first)?;
    let status = fixture.command(&["status"], &dead).run()?;
    ensure!(status.code == 1 && status.out.contains("left this mount behind"), "{status:?}");
    fixture.command(&["umount"], &dead).ok()?;
    shows_nested(&first)?;
    fixture.finish_with(&first)
}

fn locks_within(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    let further = fixture.add("b", "")?;
    Tool::python(LOCAL_LOCKS).arg(&further).ok()?;
    run_pair(LOCKS, "reopen", (&further, &further))?;
    fixture.finish()
}

fn read_only_first(lab: &Lab) -> Check {
    let mut fixture = Fixture::new(lab)?;
    fixture.mount.stop()?;
    fixture.mount = fixture.mount.with_options("ro");
    fixture.mount.start()?;
    let (a, b, c) = (fixture.first.clone(), fixture.add("b", "")?, fixture.add("c", "")?);
    fails_with(Errno::ROFS, fs::write(a.join("file"), ""))?;
    run_pair(COHERENCE, "changes", (&b, &a))?;
    run_pair(COHERENCE, "unlinked", (&b, &a))?;
    run_pair(LOCKS, "reader", (&b, &a))?;
    for test in ["conflicts", "counter", "sqlite"] {
        run_pair(LOCKS, test, (&b, &c))?;
    }
    fails_with(Errno::ROFS, fs::write(a.join("file"), ""))?;
    fixture.finish()
}

#[track_caller]
fn fails_with<T: std::fmt::Debug>(errno: Errno, result: io::Result<T>) -> Check {
    let (found, caller) = (result.as_ref().err().and_then(Errno::from_io_error), std::panic::Location::caller());
    ensure!(found == Some(errno), "{caller}: expected {errno}, got {result:?}");
    Ok(())
}

fn has_content(path: &Path, expected: &str) -> Check {
    let content = fs::read_to_string(path).during(path.display())?;
    ensure!(content == expected, "{} holds {content:?}, not {expected:?}", path.display());
    Ok(())
}

/// Checks that a mount shows what [`Fixture::nest`] made.
fn shows_nested(point: &Path) -> Check {
    has_content(&point.join("above/zone/marker"), "zone")?;
    has_content(&point.join("over/bucket/marker"), "bucket")
}
