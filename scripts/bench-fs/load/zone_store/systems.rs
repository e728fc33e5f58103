//! Starts MinIO, and the file systems that keep their content there: a zone of three, and JuiceFS with Redis.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_bench::{Context, Failure};
use nexus_harness::failure::Check;
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::scratch::{Image, ImageKind, Scratch};
use nexus_harness::tool::{Tool, wait_until, without_credentials};
use tempfile::TempDir;

use super::Bench;
use crate::cloud::server::{BUCKET, KEY, REGION};
use crate::remote::checked;
use crate::remote::systems::{Daemon, Mounted, TUNABLES, mount_juicefs, port_of};
use crate::subject::peers;
use crate::worker::group::time_program;

/// How long MinIO may take to accept requests.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A MinIO server with one bucket.
pub struct Minio {
    endpoint: String,
    _server: Daemon,
    dir: TempDir,
}

impl Minio {
    /// Starts the MinIO that `scripts/bench` installs, or the one in `PATH`.
    pub fn start(bench: &Bench<'_>) -> Result<Minio, Failure> {
        let dir = bench.scratch()?;
        let address = checked(ports::address())?;
        let installed = Path::new("target/tools/minio/bin/minio");
        let mut command = without_credentials(if installed.exists() { installed } else { Path::new("minio") });
        command
            .args(["server", "--address", &address, "--certs-dir"])
            .arg(dir.path().join("certs"))
            .arg(dir.path().join("data"));
        command.envs([
            ("MINIO_ROOT_USER", KEY),
            ("MINIO_ROOT_PASSWORD", KEY),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
        ]);
        let _server = Daemon::start(command, dir.path(), "API:")?;
        let endpoint = format!("http://{address}");
        checked(wait_until("the bucket is created", START_TIMEOUT, || {
            let curl = Tool::new("curl").args(["-fsS", "--noproxy", "*", "-X", "PUT", "-u", &format!("{KEY}:{KEY}")]);
            Ok(curl.args(["--aws-sigv4", &format!("aws:amz:{REGION}:s3"), &format!("{endpoint}/{BUCKET}")]).run()?.code
                == 0)
        }))?;
        Ok(Minio { endpoint, _server, dir })
    }

    /// The size of the bucket's files, which include MinIO's own metadata and checksums.
    pub fn bucket_bytes(&self) -> Result<u64, Failure> {
        let output = checked(Tool::new("du").arg("-sb").arg(self.dir.path().join("data").join(BUCKET)).run())?.out;
        output.split_whitespace().next().unwrap_or_default().parse::<u64>().during(|| "measuring the bucket".to_owned())
    }
}

/// How a zone is set up.
pub struct ZoneSetup<'a> {
    pub mode: &'a str,
    /// The value of the mount option `zone_commit`.
    pub commit: &'a str,
    pub store: Option<&'a Minio>,
    /// The size of each member's own disk, if it has one.
    pub disk_mib: Option<u64>,
}

/// A daemon. The fields are dropped in this order.
pub struct Member {
    mount: Mount,
    _disk: Option<Image>,
    _scratch: Scratch,
}

impl Member {
    fn start(bench: &Bench<'_>, setup: &ZoneSetup<'_>, name: &str) -> Check<Member> {
        let lab = Lab { binary: bench.program.to_owned(), scratch: bench.directory.to_owned(), ..Lab::default() };
        let scratch = Scratch::new(bench.directory, name)?;
        let disk = setup.disk_mib.map(|mib| Image::new(&scratch, ImageKind::Ext4, mib)).transpose()?;
        let data = disk.as_ref().map_or(scratch.path(), Image::path).join("data");
        let further: Vec<&str> = bench.options.nexus_arg.iter().map(String::as_str).collect();
        let mut mount = lab
            .mount_on(&data, &scratch)?
            .with_options(&format!("zone_commit={}", setup.commit))
            .with_arguments(&["--listen", &ports::address()?, "--transport", bench.transport])
            .with_arguments(&further)
            .with_variable(TUNABLES.0, TUNABLES.1)
            .with_variable("AWS_ACCESS_KEY_ID", KEY)
            .with_variable("AWS_SECRET_ACCESS_KEY", KEY)
            .with_variable("AWS_REGION", REGION);
        mount.start()?;
        Ok(Member { mount, _disk: disk, _scratch: scratch })
    }

    /// The zone's directory.
    pub fn zone(&self) -> PathBuf {
        self.mount.point().join("zone")
    }

    /// Waits until what this member has written is in the store, if there is one.
    pub fn flush(&self) -> Result<(), Failure> {
        checked(self.mount.program().arg("flush").arg(self.mount.point()).timeout_s(3600).ok()).map(drop)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // If this fails, dropping the mount kills the daemon.
        let _ = self.mount.program().arg("umount").arg(self.mount.point()).run();
    }
}

/// Starts three daemons that share a zone. The first is its leader.
pub fn start_zone(bench: &Bench<'_>, setup: &ZoneSetup<'_>) -> Check<[Member; 3]> {
    let first = Member::start(bench, setup, "first")?;
    let second = Member::start(bench, setup, "second")?;
    let third = Member::start(bench, setup, "third")?;
    let url = format!("s3://{BUCKET}/zone-{}", fastrand::u32(..));
    let store = match setup.store {
        Some(minio) => vec!["--store", &url, "--endpoint", &minio.endpoint],
        None => Vec::new(),
    };
    fs::create_dir(first.zone())?;
    first.mount.program().arg("share").arg(first.zone()).args(["--mode", setup.mode]).args(&store).ok()?;
    for member in [&second, &third] {
        let invitation =
            first.mount.program().args(["zone", "invite", "zone", "--mount"]).arg(first.mount.point()).ok()?;
        member.mount.program().args(["join", invitation.trim()]).arg(member.zone()).args(&store).ok()?;
    }
    Ok([first, second, third])
}

/// Two clients of a JuiceFS volume with default options. Redis syncs its log once a second.
pub struct JuiceFs {
    pub writer: Mounted,
    pub reader: Mounted,
    _redis: Daemon,
    _dir: TempDir,
}

impl JuiceFs {
    /// Starts Redis, creates a volume and mounts it twice.
    pub fn start(bench: &Bench<'_>, minio: &Minio) -> Result<JuiceFs, Failure> {
        let dir = bench.scratch()?;
        let address = checked(ports::address())?;
        let mut redis = peers::command("redis-server");
        redis
            .args(["--bind", "127.0.0.1", "--port", port_of(&address), "--appendonly", "yes", "--dir"])
            .arg(dir.path());
        let _redis = Daemon::start(redis, dir.path(), "Ready to accept")?;
        let metadata = format!("redis://{address}/1");
        let mut format = peers::command("juicefs");
        format.args(["format", "--storage", "minio", "--bucket", &format!("{}/{BUCKET}", minio.endpoint)]);
        format.args(["--access-key", KEY, "--secret-key", KEY, &metadata, &format!("juicefs-{}", fastrand::u32(..))]);
        time_program(bench.interrupt, &mut format)?;
        Ok(JuiceFs {
            writer: mount_juicefs(bench, &metadata)?,
            reader: mount_juicefs(bench, &metadata)?,
            _redis,
            _dir: dir,
        })
    }
}
