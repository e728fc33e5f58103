//! The file systems that are compared: each has its servers, a link to them, and mounts that start with empty caches.

use std::any::Any;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nexus_bench::{Context, Failure, Role};
use nexus_harness::lab::Lab;
use nexus_harness::mount::Mount;
use nexus_harness::ports;
use nexus_harness::remote::{Proxy, Server};
use nexus_harness::servers::Process;
use tempfile::TempDir;

use super::{Bench, checked};
use crate::cloud::server::{self as s3, BUCKET, KEY};
use crate::scenario;
use crate::scenario::volume::MountPoint;
use crate::subject::Subject;
use crate::subject::peers::{self, Peer};
use crate::worker::group::time_program;

/// The setting that `nexus-fuse mount` gives its daemon, and that peers get too.
pub const TUNABLES: (&str, &str) = ("GLIBC_TUNABLES", "glibc.pthread.rseq=0");

/// The root of a mount, and what keeps it mounted.
pub type Mounted = (PathBuf, Box<dyn Any>);

/// A file system whose servers are running.
pub trait System {
    /// Makes a new mount of the same files.
    fn mount(&self, bench: &Bench<'_>) -> Result<Mounted, Failure>;
}

/// The way to a server. All systems use the same proxy for a delay, and none on loopback.
struct Link {
    address: String,
    _proxy: Option<Proxy>,
}

impl Link {
    fn to(server: &str, round_trip: Duration) -> Result<Link, Failure> {
        let proxy = checked((!round_trip.is_zero()).then(|| Proxy::start(server)).transpose())?;
        proxy.iter().for_each(|proxy| proxy.delay(round_trip));
        Ok(Link { address: proxy.as_ref().map_or(server, Proxy::address).to_owned(), _proxy: proxy })
    }
}

/// The port of `HOST:PORT`.
pub fn port_of(address: &str) -> &str {
    address.rsplit(':').next().unwrap_or_default()
}

/// A Nexus server with a user who may write everywhere.
pub struct Nexus {
    link: Link,
    token: PathBuf,
    /// Whether its mounts are local views instead of clients.
    is_local: bool,
    /// The server.
    pub server: Server,
}

impl Nexus {
    /// Starts `nexus-fuse serve`, or with `is_local` a daemon that can mount views.
    pub fn start(bench: &Bench<'_>, round_trip: Duration, is_local: bool) -> Result<Nexus, Failure> {
        let lab = Lab { binary: bench.program.to_owned(), scratch: bench.directory.to_owned(), ..Lab::default() };
        let configure = |daemon: Mount| {
            let daemon =
                daemon.with_variable("NEXUS_RECORD_STORE", "sqlite").with_variable("NEXUS_CACHE_STORE", "none");
            daemon.with_variable(TUNABLES.0, TUNABLES.1).with_arguments(&["--max-client-connections", "256"])
        };
        let server = checked(Server::with(&lab, is_local, configure))?;
        let token = checked(server.user("bench", "editor", "/"))?;
        Ok(Nexus { link: Link::to(server.address(), round_trip)?, token, is_local, server })
    }

    /// Mounts a client.
    pub fn client(&self) -> Result<Mount, Failure> {
        let client = checked(self.server.prepare_client(&self.link.address, &self.token, ""))?;
        let mut client = client.with_variable(TUNABLES.0, TUNABLES.1);
        checked(client.start()).map(|()| client)
    }
}

impl System for Nexus {
    fn mount(&self, _: &Bench<'_>) -> Result<Mounted, Failure> {
        if !self.is_local {
            return self.client().map(|client| (client.point().to_owned(), Box::new(client) as _));
        }
        let (point, daemon) = (MountPoint(self.server.scratch.path().join("view")), &self.server.daemon);
        checked(daemon.program().args(["mount", "--as", "bench", "--data"]).arg(daemon.data()).arg(&point.0).ok())?;
        Ok((point.0.clone(), Box::new(point)))
    }
}

/// A peer's server, which is killed on drop.
pub struct Daemon(Process);

impl Daemon {
    /// Starts a server, and waits until its log in `dir` contains `ready`.
    pub fn start(command: Command, dir: &Path, ready: &'static str) -> Result<Daemon, Failure> {
        checked(Process::start(command, dir.join("server.log"), ready)).map(Daemon)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

/// Mounts a peer with the command that `command` makes from a mount point and an empty directory.
fn mount_peer<S>(
    bench: &scenario::Bench<'_, S>,
    peer: &Peer,
    command: impl Fn(&Path, &Path) -> Command,
) -> Result<Mounted, Failure> {
    let dir = bench.scratch()?;
    let (point, column) = (dir.path().join("mnt"), bench.column(peer.name, Role::Peer));
    let mut command = command(&point, dir.path());
    let subject = Subject::mounted(column, point.clone(), &dir.path().join("log"), &mut command, bench.interrupt)?;
    Ok((point, Box::new((subject, dir))))
}

/// sshfs with its default options, and an sshd of its own.
pub struct Sshfs {
    link: Link,
    _sshd: Daemon,
    dir: TempDir,
}

impl Sshfs {
    /// Starts an sshd that accepts one new key.
    pub fn start(bench: &Bench<'_>, round_trip: Duration) -> Result<Sshfs, Failure> {
        let (dir, address) = (bench.scratch()?, checked(ports::address())?);
        let key = dir.path().join("key");
        time_program(bench.interrupt, peers::command("ssh-keygen").args(["-qt", "ed25519", "-N", "", "-f"]).arg(&key))?;
        // sshd does not start without its empty directory.
        for path in [Path::new("/run/sshd"), &dir.path().join("files")] {
            fs::create_dir_all(path).during(|| format!("creating {}", path.display()))?;
        }
        let mut sshd = peers::command("sshd");
        sshd.args(["-D", "-e", "-f", "/dev/null", "-h"]).arg(&key);
        sshd.args([format!("-oListenAddress={address}"), format!("-oAuthorizedKeysFile={}.pub", key.display())]);
        sshd.args([
            "-oPidFile=none",
            "-oStrictModes=no",
            "-oPasswordAuthentication=no",
            "-oSubsystem=sftp internal-sftp",
        ]);
        let _sshd = Daemon::start(sshd, dir.path(), "Server listening")?;
        Ok(Sshfs { link: Link::to(&address, round_trip)?, _sshd, dir })
    }
}

impl System for Sshfs {
    fn mount(&self, bench: &Bench<'_>) -> Result<Mounted, Failure> {
        let dir = self.dir.path().display();
        mount_peer(bench, &peers::SSHFS, |point, _| {
            let mut sshfs = peers::command("sshfs");
            sshfs.arg(format!("root@127.0.0.1:{dir}/files")).arg(point);
            sshfs.args(["-f", "-F", "/dev/null", "-p", port_of(&self.link.address), "-o"]);
            sshfs
                .arg(format!("IdentityFile={dir}/key,UserKnownHostsFile={dir}/hosts,StrictHostKeyChecking=accept-new"));
            sshfs
        })
    }
}

/// JuiceFS with its default options, its metadata in Redis and its content in an S3 server. Both are behind the link.
pub struct JuiceFs {
    metadata: String,
    _links: [Link; 2],
    _servers: (Daemon, s3::Server),
    _dir: TempDir,
}

impl JuiceFs {
    /// Starts the servers and creates a volume.
    pub fn start(bench: &Bench<'_>, round_trip: Duration) -> Result<JuiceFs, Failure> {
        let (dir, address) = (bench.scratch()?, checked(ports::address())?);
        let mut redis = peers::command("redis-server");
        redis
            .args(["--bind", "127.0.0.1", "--port", port_of(&address), "--appendonly", "yes", "--dir"])
            .arg(dir.path());
        let servers = (Daemon::start(redis, dir.path(), "Ready to accept")?, s3::Server::start(dir.path(), 0)?);
        let to_redis = Link::to(&address, round_trip)?;
        let to_s3 = Link::to(servers.1.endpoint().trim_start_matches("http://"), round_trip)?;
        let (metadata, bucket) =
            (format!("redis://{}/1", to_redis.address), format!("http://{}/{BUCKET}", to_s3.address));
        let mut format = peers::command("juicefs");
        format.args(["format", "--storage", "s3", "--bucket", &bucket, "--access-key", KEY, "--secret-key", KEY]);
        time_program(bench.interrupt, format.args([&metadata, "bench"]))?;
        Ok(JuiceFs { metadata, _links: [to_redis, to_s3], _servers: servers, _dir: dir })
    }
}

impl System for JuiceFs {
    fn mount(&self, bench: &Bench<'_>) -> Result<Mounted, Failure> {
        mount_juicefs(bench, &self.metadata)
    }
}

/// Mounts the JuiceFS volume with this metadata URL, with default options and an empty cache.
pub fn mount_juicefs<S>(bench: &scenario::Bench<'_, S>, metadata: &str) -> Result<Mounted, Failure> {
    mount_peer(bench, &peers::JUICEFS, |point, cache| {
        let mut mount = peers::command("juicefs");
        mount.args(["mount", "--no-usage-report", "--cache-dir"]).arg(cache).arg(metadata).arg(point);
        mount
    })
}
