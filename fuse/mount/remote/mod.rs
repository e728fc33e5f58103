//! The client daemon, which mounts the files of a server, and how commands find and reach it.

mod daemon;
mod launch;
mod options;
mod plan;
mod relay;
mod restart;

use std::io::{self, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nexus_control::{Client, MAX_REQUEST_BYTES, socket};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_remote::DelegationStatus;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::mounting::table::{self, Entry};
pub use daemon::run_leaving_mount;
pub use daemon::{run, take_over};
pub use launch::{command, supervise};
pub use options::RemoteOptions;
use plan::socket_path;
pub use plan::{Plan, ROOT_SOCKETS, default_cache_dir, log_path};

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
    /// The mounted branch or snapshot, as in `branch NAME`. `subdir` then starts at its top.
    pub workspace: Option<String>,
    /// The state of the delegation, if the mount asks for one.
    pub delegation: Option<DelegationStatus>,
    /// Always true. Without it, the `restart` command of 0.5.0 refuses the daemon.
    pub can_restart: bool,
}

impl Info {
    /// Fields are only ever added, so a reply that lacks one is from an old release.
    fn from_reply(reply: Map<String, Value>) -> CodedResult<Info> {
        serde_json::from_value(reply.into()).map_err(|_| {
            error!(Unsupported, "it is older than 0.5.0").hint("unmount, and mount again with this release")
        })
    }
}

/// A connection on which a client daemon says, as it exits, whether its server has all changes.
pub struct Farewell(BufReader<UnixStream>);

impl Farewell {
    /// Waits for the daemon's result.
    pub fn result(mut self) -> CodedResult<()> {
        let line = socket::read_line(&mut self.0, MAX_REQUEST_BYTES).ok().flatten().unwrap_or_default();
        let died = |_| Err(error!(Unavailable, "the daemon has died before the server confirmed its last changes"));
        serde_json::from_slice(&line).unwrap_or_else(died)
    }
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
        let reply = self.ask(relay::INFO_REQUEST, |line, _| Ok(serde_json::from_slice(line)?))?;
        Info::from_reply(reply).with_context(|| format!("cannot ask the daemon of {}", printable(&self.entry.target)))
    }

    /// What the server wants the user to know, such as that the branch is about to expire.
    pub fn warning(&self) -> Option<String> {
        self.ask(relay::INFO_REQUEST, |line, _| Ok(serde_json::from_slice::<relay::InfoReply>(line)?)).ok()?.warning
    }

    /// Has the client daemon report how it ends.
    pub fn farewell(&self) -> CodedResult<Farewell> {
        self.ask(relay::FAREWELL_REQUEST, |_, rest| Ok(Farewell(rest)))
    }

    /// Waits until the server has all changes. After a timeout, the client daemon goes on sending them.
    pub fn send_changes(&self) -> CodedResult<()> {
        self.ask(relay::SEND_REQUEST, |line, _| Ok(serde_json::from_slice::<CodedResult<()>>(line)?))?
    }

    /// Sends a line that the client daemon answers by itself, and passes on the first line of the answer and the rest.
    fn ask<T>(&self, request: &[u8], read: fn(&[u8], BufReader<UnixStream>) -> io::Result<T>) -> CodedResult<T> {
        let socket = self.socket()?;
        let ask = || -> io::Result<T> {
            let mut stream = socket::connect(&socket)?;
            stream.set_read_timeout(Some(INFO_TIMEOUT))?;
            stream.write_all(request)?;
            let mut reader = BufReader::new(stream);
            read(&socket::read_line(&mut reader, MAX_REQUEST_BYTES)?.unwrap_or_default(), reader)
        };
        ask().map_err(|error| {
            error!(Unavailable, "cannot reach the daemon of {}: {error}", printable(&self.entry.target))
        })
    }

    /// The path of the client daemon's control socket.
    pub fn socket(&self) -> CodedResult<PathBuf> {
        let owner = format!("user_id={}", rustix::process::geteuid().as_raw());
        match self.entry.super_options.split(',').any(|word| word == owner) {
            true => socket_path(self.entry.device),
            false => Err(error!(PermissionDenied, "{} belongs to another user", printable(&self.entry.target))
                .hint("give --server and --token-file to reach its server")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_client_daemon_whose_state_lacks_fields_is_refused_with_the_way_to_upgrade() {
        let reply = json!({
            "pid": 7, "subdir": "/", "server": "hub:7421", "principal": "user:ann", "problem": null, "reconnects": 0,
            "requests": 1, "is_read_only": false, "is_mounted": true,
        });
        let mut reply = reply.as_object().unwrap().clone();
        let refusal = Info::from_reply(reply.clone()).unwrap_err().to_string();
        assert!(refusal.contains("older than 0.5.0") && refusal.contains("mount again"), "{refusal}");
        reply.insert("can_restart".into(), true.into());
        assert_eq!(Info::from_reply(reply).unwrap().pid, 7);
    }
}
