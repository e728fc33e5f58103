//! The client daemon, which mounts the files of a server, and how commands find and reach it.

mod daemon;
mod options;
mod relay;

use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus::config::Environment;
use nexus_control::{Client, MAX_REQUEST_BYTES, socket};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use crate::mounting::table::{self, Entry};
pub use daemon::{Plan, run};
pub use options::RemoteOptions;

/// The directory with the control sockets of root's remote mounts.
pub const ROOT_SOCKETS: &str = "/run/nexus-remote";

/// How long the client daemon may take to report its state, for which it does not need the server.
const INFO_TIMEOUT: Duration = Duration::from_secs(10);

/// A mount of a server's files.
#[derive(Clone, Debug)]
pub struct RemoteMount {
    /// Its line in the mount table. The source is the list of servers.
    pub entry: Entry,
}

/// The state of a client daemon.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Info {
    /// Its process id.
    pub pid: u32,
    /// The mounted directory, from the volume's root.
    pub subdir: PathBuf,
    /// The address of the server in use.
    pub server: String,
    /// Whose view is mounted.
    pub principal: String,
    /// Why it is not connected, if it is not.
    pub problem: Option<String>,
    /// How often it has connected again.
    pub reconnects: u64,
    /// How many requests it has sent.
    pub requests: u64,
    /// Whether the server refuses its changes, because it was mounted with `ro`.
    pub is_read_only: bool,
    /// False once the last mount is gone, while the daemon sends what is pending.
    pub is_mounted: bool,
}

impl RemoteMount {
    /// All remote mounts in this namespace, oldest first. Bind mounts are included.
    pub fn all() -> Vec<RemoteMount> {
        table::mounts().unwrap_or_default().into_iter().filter_map(RemoteMount::of).collect()
    }

    /// The remote mount that contains the canonical `path`.
    pub fn around(path: &Path) -> Option<RemoteMount> {
        RemoteMount::of(table::containing(path).ok()??)
    }

    /// The remote mount whose mount point is `target`, even if its daemon is dead.
    pub fn at(target: &Path) -> Option<RemoteMount> {
        let target = target.canonicalize().ok().or_else(|| crate::mounting::through_parent(target))?;
        RemoteMount::of(table::mount_at(&target).ok()??)
    }

    fn of(entry: Entry) -> Option<RemoteMount> {
        entry.is_remote().then_some(RemoteMount { entry })
    }

    /// A client whose requests go to the server, with the mount's token.
    pub fn client(&self) -> CodedResult<Client> {
        Ok(Client::new(&self.socket()?))
    }

    /// Asks the client daemon for its state.
    pub fn info(&self) -> CodedResult<Info> {
        let socket = self.socket()?;
        let ask = || -> std::io::Result<Info> {
            let mut stream = socket::connect(&socket)?;
            stream.set_read_timeout(Some(INFO_TIMEOUT))?;
            stream.write_all(relay::INFO_REQUEST)?;
            let line = socket::read_line(&mut BufReader::new(stream), MAX_REQUEST_BYTES)?;
            Ok(serde_json::from_slice(&line.unwrap_or_default())?)
        };
        ask().map_err(|error| {
            error!(Unavailable, "cannot reach the daemon of {}: {error}", printable(&self.entry.target))
        })
    }

    fn socket(&self) -> CodedResult<PathBuf> {
        let owner = format!("user_id={}", rustix::process::geteuid().as_raw());
        match self.entry.super_options.split(',').any(|word| word == owner) {
            true => socket_path(self.entry.device),
            false => Err(error!(PermissionDenied, "{} belongs to another user", printable(&self.entry.target))
                .hint("give --server and --token-file to reach its server")),
        }
    }
}

/// The control socket of this user's mount with this device number.
fn socket_path(device: (u32, u32)) -> CodedResult<PathBuf> {
    let (major, minor) = device;
    Ok(directory(ROOT_SOCKETS)?.join(format!("{major}:{minor}.sock")))
}

/// The log of this user's background daemon on the absolute path `target`.
pub fn log_path(target: &Path) -> CodedResult<PathBuf> {
    /// Leaves room for the endings of the log and of its rotated copy.
    const MAX_NAME_CHARS: usize = 200;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._".contains(c);
    let name = target.to_string_lossy().trim_matches('/').replace(|c| !is_plain(c), "-");
    let name = name.get(name.len().saturating_sub(MAX_NAME_CHARS)..).unwrap_or_default();
    Ok(directory("/var/log/nexus")?.join(format!("{name}.log")))
}

/// Where client daemons keep files: `of_root`, or beside a user's volumes, whose names cannot start with a dot.
fn directory(of_root: &str) -> CodedResult<PathBuf> {
    let environment = Environment::of_process();
    match environment.root {
        true => Ok(of_root.into()),
        false => Ok(environment.volumes().map_err(|_| error!(InvalidInput, "HOME is not set"))?.join(".remote")),
    }
}
