//! A server with its users and tokens, the mounts of its clients, and a network between them that can fail.

mod disturber;

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;

pub(crate) use self::disturber::Disturber;
use crate::failure::{Check, During};
use crate::lab::Lab;
use crate::mount::{Mount, Role};
pub use crate::proxy::{Link, Proxy};
use crate::scratch::Scratch;
use crate::tool::{Tool, wait_until};
use crate::{ports, status};

/// How long a server may take to start, or to answer a command.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A server on a loopback port that stays the same across restarts. Its clients are mounted in its scratch directory, so
/// they must be dropped before it.
pub struct Server {
    /// The daemon, to stop, kill or signal it and to read its log. Start it again with [`Server::restart`].
    pub daemon: Mount,
    address: String,
    has_mount: bool,
    binary: PathBuf,
    /// Numbers the token files and clients.
    next: AtomicUsize,
    /// Holds the data directory, tokens, logs and mount points.
    pub scratch: Scratch,
}

impl Server {
    /// Starts `nexus-fuse serve` on a new volume.
    pub fn start(lab: &Lab) -> Check<Server> {
        Server::with(lab, false, |daemon| daemon)
    }

    /// Starts `nexus-fuse mount --serve` on a new volume.
    pub fn mounted(lab: &Lab) -> Check<Server> {
        Server::with(lab, true, |daemon| daemon)
    }

    /// Starts a server, with or without a mount of its own. `configure` adds arguments and variables.
    pub fn with(lab: &Lab, has_mount: bool, configure: impl FnOnce(Mount) -> Mount) -> Check<Server> {
        let (scratch, address) = (Scratch::new(&lab.scratch, "srv")?, ports::address()?);
        let daemon = lab.mount_on(&scratch.path().join("data"), &scratch)?;
        let daemon = configure(match has_mount {
            true => daemon.with_arguments(&["--serve", &address]),
            false => daemon.with_role(Role::Server).with_transport(None).with_arguments(&["--listen", &address]),
        });
        let (binary, next) = (lab.binary.clone(), AtomicUsize::new(0));
        let mut server = Server { daemon, address, has_mount, binary, next, scratch };
        server.restart().map(|()| server)
    }

    /// Starts the daemon after it was stopped or killed, and waits until it accepts clients.
    pub fn restart(&mut self) -> Check {
        self.daemon.start()?;
        wait_until("the server listens", TIMEOUT, || Ok(!self.has_mount || TcpStream::connect(&self.address).is_ok()))
    }

    /// Its address, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// How local commands name a path of the volume: in the server's own mount, or else from the volume's root.
    pub fn path(&self, path: &str) -> PathBuf {
        let root = if self.has_mount { self.daemon.point() } else { Path::new("/") };
        root.iter().chain(Path::new(path.trim_start_matches('/'))).collect()
    }

    /// A command that the volume's owner sends through the control socket.
    pub fn command(&self, words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Tool {
        let tool = self.daemon.program().timeout_s(TIMEOUT.as_secs());
        match self.has_mount {
            true => tool.within(self.daemon.point()).args(words),
            false => tool.arg("--mount").arg(self.daemon.data()).args(words),
        }
    }

    /// Runs a command of the owner, whose words are separated by spaces, and returns its output.
    pub fn ok(&self, line: &str) -> Check<String> {
        self.command(line.split(' ')).ok().during(line)
    }

    /// Runs a command of the owner with `--json`.
    pub fn json(&self, line: &str) -> Check<Value> {
        status::parse(&self.ok(&format!("{line} --json"))?)
    }

    /// A command that is sent over the network, with the token in the file `token`.
    pub fn remote_command(&self, token: &Path, words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Tool {
        let tool = Tool::new(&self.binary).timeout_s(TIMEOUT.as_secs());
        tool.args(["--server", &self.address, "--token-file"]).arg(token).args(words)
    }

    /// Grants a role, such as `viewer` or `editor`, on a path of the volume.
    pub fn grant(&self, principal: &str, role: &str, path: &str) -> Check {
        self.command(["grant", principal, role]).arg(self.path(path)).ok().map(drop).during("grant")
    }

    /// Runs `token create` with `arguments`, such as `bob --ttl 1s`, and returns a file with the token.
    pub fn token(&self, arguments: &str) -> Check<PathBuf> {
        let (secret, path) = (self.ok(&format!("token create {arguments}"))?, self.new_path("token"));
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?.write_all(secret.as_bytes())?;
        Ok(path)
    }

    /// Adds a user who has `role` on `path`, and returns the file with its token.
    pub fn user(&self, name: &str, role: &str, path: &str) -> Check<PathBuf> {
        self.ok(&format!("user add {name}"))?;
        self.grant(name, role, path)?;
        self.token(name)
    }

    /// Adds an admin who owns the whole volume, and returns the file with its token.
    pub fn admin(&self, name: &str) -> Check<PathBuf> {
        self.ok(&format!("user add {name} --level admin"))?;
        self.grant(name, "owner", "/")?;
        self.token(name)
    }

    /// Mounts a client with the token in the file `token`.
    pub fn client(&self, token: &Path) -> Check<Mount> {
        self.client_via(&self.address, token, "")
    }

    /// Mounts a client that connects to `addresses`, such as that of a [`Proxy`], with these mount options.
    pub fn client_via(&self, addresses: &str, token: &Path, options: &str) -> Check<Mount> {
        let mut client = self.prepare_client(addresses, token, options)?;
        client.start().map(|()| client)
    }

    /// Prepares, but does not start, the mount of a client.
    pub fn prepare_client(&self, addresses: &str, token: &Path, options: &str) -> Check<Mount> {
        let point = self.new_path("c");
        fs::create_dir(&point)?;
        let client = Mount::new(&self.binary, self.daemon.data(), &point, &point.with_extension("log"))
            .with_role(Role::Client)
            .with_arguments(&["--server", addresses, "--token-file", &token.to_string_lossy()]);
        Ok(if options.is_empty() { client } else { client.with_options(options) })
    }

    /// Unmounts `clients`, stops the server, and checks all their logs and the volume.
    pub fn finish(mut self, clients: impl IntoIterator<Item = Mount>) -> Check {
        for mut client in clients {
            client.stop()?;
            client.check_log().during("a client")?;
        }
        self.daemon.stop()?;
        self.daemon.check_log()?;
        self.daemon.fsck()
    }

    fn new_path(&self, prefix: &str) -> PathBuf {
        self.scratch.path().join(format!("{prefix}{}", self.next.fetch_add(1, Ordering::Relaxed)))
    }
}
