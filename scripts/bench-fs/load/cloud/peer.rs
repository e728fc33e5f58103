//! Mounts peer file systems on the S3 server, each with its own bucket.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nexus_bench::{Context, Failure, Role};

use super::server::{KEY, REGION, Server};
use crate::interrupt::Interrupt;
use crate::subject::Subject;
use crate::subject::peers::{self, Peer};

/// How long a peer may take to finish its uploads.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How often to check the bucket for uploads.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A peer and its cache mode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// JuiceFS with badger for its metadata.
    JuiceFs,
    /// s3fs.
    S3Fs,
    /// rclone, caching writes.
    RcloneWrites,
    /// rclone, caching reads and writes.
    RcloneFull,
}

impl Kind {
    const ALL: [Kind; 4] = [Kind::JuiceFs, Kind::S3Fs, Kind::RcloneWrites, Kind::RcloneFull];

    /// Returns the installed peers and a message for each missing one. Also prints the messages.
    pub fn installed() -> (Vec<Kind>, Vec<String>) {
        let (mut installed, mut failed) = (Vec::new(), Vec::new());
        for kind in Kind::ALL {
            match kind.peer().check() {
                Ok(()) => installed.push(kind),
                Err(failure) => {
                    eprintln!("{failure}");
                    failed.push(failure.to_string());
                }
            }
        }
        (installed, failed)
    }

    /// The column's name.
    pub fn name(self) -> &'static str {
        match self {
            Kind::JuiceFs => "juicefs",
            Kind::S3Fs => "s3fs",
            Kind::RcloneWrites => "rclone writes",
            Kind::RcloneFull => "rclone full",
        }
    }

    fn peer(self) -> Peer {
        match self {
            Kind::JuiceFs => peers::JUICEFS,
            Kind::S3Fs => peers::S3FS,
            Kind::RcloneWrites | Kind::RcloneFull => peers::RCLONE,
        }
    }
}

/// A peer mounted on its own bucket. It is unmounted on drop.
pub struct Mounted<'a> {
    kind: Kind,
    directory: PathBuf,
    server: &'a Server,
    bucket: String,
    interrupt: &'a Interrupt,
    subject: Option<Subject>,
}

impl<'a> Mounted<'a> {
    /// Creates and mounts a peer, with its local state in `directory`.
    pub fn make(
        kind: Kind,
        directory: &Path,
        server: &'a Server,
        bucket: &str,
        interrupt: &'a Interrupt,
    ) -> Result<Self, Failure> {
        server.make_bucket(bucket)?;
        fs::create_dir_all(directory.join("cache")).during(|| format!("creating {}", directory.display()))?;
        let (directory, bucket) = (directory.to_owned(), bucket.to_owned());
        let mut mounted = Mounted { kind, directory, server, bucket, interrupt, subject: None };
        if kind == Kind::JuiceFs {
            let at = format!("{}/{}", server.endpoint(), mounted.bucket);
            let storage = ["--storage", "s3", "--bucket", &at, "--access-key", KEY, "--secret-key", KEY];
            peers::juicefs(&mounted.directory, &storage, &mounted.mount_point(), interrupt)?;
        }
        mounted.mount()?;
        Ok(mounted)
    }

    /// The mount point.
    pub fn mount_point(&self) -> PathBuf {
        self.directory.join("mnt")
    }

    fn mount(&mut self) -> Result<(), Failure> {
        let (mount_point, cache) = (self.mount_point(), self.directory.join("cache"));
        let mut command = match self.kind {
            Kind::JuiceFs => peers::mount_juicefs(&self.directory, &mount_point),
            Kind::S3Fs => self.s3fs(&mount_point, &cache)?,
            Kind::RcloneWrites => self.rclone("writes", &mount_point, &cache),
            Kind::RcloneFull => self.rclone("full", &mount_point, &cache),
        };
        let name = self.kind.name().to_owned();
        let column = nexus_bench::Subject { name, role: Role::Peer, transport: String::new() };
        let log = self.directory.join("log");
        self.subject = Some(Subject::mounted(column, mount_point, &log, &mut command, self.interrupt)?);
        Ok(())
    }

    fn s3fs(&self, mount_point: &Path, cache: &Path) -> Result<Command, Failure> {
        // s3fs rejects a key file that others can read.
        let keys = self.directory.join("keys");
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&keys)
            .during(|| format!("creating {}", keys.display()))?;
        writeln!(file, "{KEY}:{KEY}").during(|| format!("writing {}", keys.display()))?;
        let mut command = peers::command("s3fs");
        command.arg(&self.bucket).arg(mount_point).args(["-f", "-o", "use_path_request_style", "-o"]);
        command.arg(format!("url={}", self.server.endpoint())).args(["-o", &format!("endpoint={REGION}"), "-o"]);
        command.arg(format!("passwd_file={}", keys.display())).arg("-o").arg(format!("tmpdir={}", cache.display()));
        Ok(command)
    }

    fn rclone(&self, mode: &str, mount_point: &Path, cache: &Path) -> Command {
        let mut command = peers::command("rclone");
        command.arg("mount").arg(format!(":s3:{}", self.bucket)).arg(mount_point);
        command.arg("--config").arg(self.directory.join("rclone.conf")).arg("--cache-dir").arg(cache);
        // Upload on close, rather than five seconds later.
        command.args(["--vfs-cache-mode", mode, "--vfs-write-back", "0s"]);
        command.env("RCLONE_S3_PROVIDER", "Other").env("RCLONE_S3_ENDPOINT", self.server.endpoint());
        command.env("RCLONE_S3_ACCESS_KEY_ID", KEY).env("RCLONE_S3_SECRET_ACCESS_KEY", KEY);
        command.env("RCLONE_S3_REGION", REGION);
        command
    }

    /// Waits until the bucket has an object of each given name and size. JuiceFS has its own object layout, and
    /// finishes uploading before close returns.
    pub fn stored(&self, files: impl Iterator<Item = (String, u64)>) -> Result<(), Failure> {
        if self.kind == Kind::JuiceFs {
            return Ok(());
        }
        let started = Instant::now();
        for (name, bytes) in files {
            while !self.server.has(&self.bucket, &name, bytes) {
                self.interrupt.check()?;
                if started.elapsed() > TIMEOUT {
                    return Err(Failure::new(format!("{name} was not uploaded in time")));
                }
                sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Remounts with an empty cache.
    pub fn remount_empty(&mut self) -> Result<(), Failure> {
        self.subject = None;
        let cache = self.directory.join("cache");
        let again = fs::remove_dir_all(&cache).and_then(|()| fs::create_dir(&cache));
        again.during(|| format!("emptying {}", cache.display()))?;
        self.mount()
    }

    /// Unmounts, and removes the local state and the bucket.
    pub fn remove(mut self) -> Result<(), Failure> {
        self.subject = None;
        fs::remove_dir_all(&self.directory).during(|| format!("removing {}", self.directory.display()))?;
        self.server.remove_bucket(&self.bucket)
    }
}
