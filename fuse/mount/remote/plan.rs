//! [`Plan`]: the settings of a client daemon, and where it keeps its files.

use std::path::{Path, PathBuf};

use log::LevelFilter;
use nexus::config::Environment;
use nexus_errors::{CodedResult, error};
use nexus_fuse_transport::{Choice, Transport};
use nexus_remote::{CacheOptions, ConnectOptions, Endpoint};

use super::options::RemoteOptions;
use crate::mounting::MountOptions;

/// The directory with the control sockets of root's remote mounts.
pub const ROOT_SOCKETS: &str = "/run/nexus-remote";
const ROOT_CACHE: &str = "/var/cache/nexus";
const DEFAULT_CACHE_BYTES: u64 = 10 << 30;

/// What to mount where.
#[derive(Clone)]
pub struct Plan {
    /// The mount point, an absolute path.
    pub target: PathBuf,
    /// The source that /proc/mounts shows.
    pub source: String,
    /// The servers and the token.
    pub endpoint: Endpoint,
    /// The mount options.
    pub options: RemoteOptions,
    /// The same as they were given, for the next daemon.
    pub option_list: String,
    /// How much to log.
    pub level: LevelFilter,
    /// The log file, or `None` for standard error.
    pub log: Option<PathBuf>,
}

impl RemoteOptions {
    /// The settings of the session.
    pub fn to_connect(&self) -> CodedResult<ConnectOptions> {
        let defaults = ConnectOptions::default();
        let cache = |dir: Option<PathBuf>| -> CodedResult<CacheOptions> {
            let dir = dir.map_or_else(default_cache_dir, Ok)?;
            Ok(CacheOptions { dir, limit_bytes: self.cache_bytes.unwrap_or(DEFAULT_CACHE_BYTES) })
        };
        Ok(ConnectOptions {
            subdir: Path::new("/").join(self.mount.subdir.clone().unwrap_or_default()),
            read_only: self.mount.is_read_only(),
            timeout: self.timeout.unwrap_or(defaults.timeout),
            token_file: self.token_file.clone(),
            workspace: self.workspace.clone(),
            delegate: self.delegate,
            cache: self.has_cache.then(|| cache(self.cache_dir.clone())).transpose()?,
            ..defaults
        })
    }

    /// The options of the mount, with a client's defaults.
    pub(super) fn with_defaults(&self) -> MountOptions {
        let mut options = self.mount.clone();
        // A compromised server must not be able to gain root on its clients.
        options.nosuid.get_or_insert(true);
        options.nodev.get_or_insert(true);
        if matches!(options.transport, None | Some(Choice::Auto)) {
            // Over io_uring, a call that waits for the server holds up those queued behind it.
            options.transport = Some(Choice::Only(Transport::Device));
        }
        let user = rustix::process::geteuid();
        if !user.is_root() && !options.lets_others_in(false) {
            // The mount has one user, whose id on this machine says nothing about who owns files on the server.
            options.uid.get_or_insert(user.as_raw());
            options.gid.get_or_insert(rustix::process::getegid().as_raw());
        }
        options
    }
}

/// The directory of this user's disk cache, unless `cache_dir=` names another.
pub fn default_cache_dir() -> CodedResult<PathBuf> {
    directory(ROOT_CACHE)
}

/// The control socket of this user's mount with this device number.
pub(super) fn socket_path(device: (u32, u32)) -> CodedResult<PathBuf> {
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
