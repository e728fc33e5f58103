//! Parses mount options: the `-o` list of mount(8).

use std::path::PathBuf;
use std::time::Duration;

use nexus::config::{ByteSize, input};
use nexus::content::{ScrubScope, VerifyPolicy};
use nexus::{DiskFullPolicy, WhenFull};
use nexus_fuse_transport::Choice;
use nexus_kernel::fs::{AtimePolicy, Consistency, SyncPolicy};
use rustix::mount::MountFlags;
use thiserror::Error;

use nexus_dashboard::http;

/// The largest `zone_timeout`, in seconds.
const MAX_ZONE_TIMEOUT_SEC: u64 = 3600;
/// The smallest `scrub_rate`.
const MIN_SCRUB_BYTES_PER_S: u64 = 64 << 10;

/// The options that only a remote mount takes.
pub(crate) const REMOTE_OPTIONS: [&str; 9] =
    ["server", "token_file", "tls_ca", "server_timeout", "branch", "snapshot", "delegate", "cache", "cache_dir"];

/// Why an option list is invalid.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum OptionError {
    /// The option is unknown.
    #[error("unknown mount option '{0}' (`nexus-fuse mount --help` lists the options)")]
    Unknown(String),
    /// The option needs a value, but has none.
    #[error("mount option '{0}' needs a value: {0}=VALUE")]
    MissingValue(String),
    /// The option takes no value, but has one.
    #[error("mount option '{0}' takes no value")]
    UnwantedValue(String),
    /// The value is invalid.
    #[error("mount option '{name}={value}': {why}")]
    BadValue {
        /// The option.
        name: String,
        /// What was given.
        value: String,
        /// What is wrong with it.
        why: String,
    },
}

/// Parsed mount options. `None` means that the option was not given: a mount uses the default, and a remount keeps the
/// current value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MountOptions {
    /// `ro`, `rw`.
    pub read_only: Option<bool>,
    /// `allow_other`: other users may use the mount. This is the default when root mounts.
    pub allow_other: Option<bool>,
    /// `root_only`: only root may use the mount, so Linux skips permission checks.
    pub root_only: bool,
    /// `noatime`, `relatime`, `strictatime`.
    pub atime: Option<AtimePolicy>,
    /// `nodiratime`, `diratime`.
    pub nodiratime: Option<bool>,
    /// `noexec`, `exec`.
    pub noexec: Option<bool>,
    /// `nosuid`, `suid`.
    pub nosuid: Option<bool>,
    /// `nodev`, `dev`.
    pub nodev: Option<bool>,
    /// `sync`, `async`.
    pub sync: Option<bool>,
    /// `dirsync`.
    pub dirsync: Option<bool>,
    /// `uid=N`: the apparent owner of all files.
    pub uid: Option<u32>,
    /// `gid=N`: the apparent group of all files.
    pub gid: Option<u32>,
    /// `subdir=PATH`: mount this directory of the volume instead of its root.
    pub subdir: Option<PathBuf>,
    /// `as=PRINCIPAL`: mount the view of this user or agent.
    pub principal: Option<String>,
    /// `supervised`: the guards of hooks apply although the mount is no view.
    pub supervised: bool,
    /// `lookupcache=all|none`: whether Linux caches names and attributes in a view or further mount.
    pub lookup_cache: Option<bool>,
    /// `writeback`: Linux caches writes until close(2) or fsync(2).
    pub writeback: bool,
    /// `data=PATH`: the volume's data directory.
    pub data: Option<PathBuf>,
    /// `cache_size=SIZE`, bytes.
    pub cache_bytes: Option<u64>,
    /// `memory=SIZE`: the daemon's memory limit, bytes.
    pub memory_bytes: Option<u64>,
    /// `max_read=N`: largest read request, bytes.
    pub max_read: Option<u32>,
    /// `transport=auto|device|io_uring|fuser`: the FUSE transport.
    pub transport: Option<Choice>,
    /// `listen=HOST:PORT`: the address on which to accept connections from other nodes.
    pub listen: Option<std::net::SocketAddr>,
    /// `advertise=HOST:PORT`, repeatable: the addresses that other nodes should connect to.
    pub advertise: Vec<String>,
    /// `http=[HOST:]PORT`: the address on which to serve metrics and health checks.
    pub http: Option<std::net::SocketAddr>,
    /// `consistency=close-to-open|strict|relaxed`: the read consistency in zones.
    pub consistency: Option<Consistency>,
    /// `zone_timeout=SECONDS`: how long a change in a zone waits for a quorum.
    pub zone_timeout: Option<Duration>,
    /// `zone_outage=wait|fail`: `true` if a change fails at once while a quorum is known to be out of reach.
    pub zone_outage_fails: Option<bool>,
    /// `zone_errno=EIO|EROFS`: the error after that timeout; `true` for EROFS.
    pub zone_read_only: Option<bool>,
    /// `zone_commit=sync|async`: `true` if a change may be acknowledged before it is replicated.
    pub zone_async: Option<bool>,
    /// `zone_commit=close`: `true` if the changes to an open file commit when it is closed.
    pub zone_close: Option<bool>,
    /// `backlog=SIZE`: the limit on content that waits to be uploaded to remote stores, in bytes.
    pub backlog_bytes: Option<u64>,
    /// `full=enospc|wait`: what a write does when there is no space for it.
    pub when_full: Option<WhenFull>,
    /// `hard`, `soft`: whether reads and syncs wait while a store is unavailable.
    pub hard: Option<bool>,
    /// `verify`, `noverify`: whether reads of local content outside zones are verified.
    pub verify: Option<bool>,
    /// `scrub=all|local|off`: what the background scrub verifies.
    pub scrub: Option<ScrubScope>,
    /// `scrub_rate=RATE`: the most that the background scrub reads, in bytes per second.
    pub scrub_bytes_per_s: Option<u64>,
    /// `scrub_interval=TIME`: the time between background scrubs.
    pub scrub_interval: Option<Duration>,
    /// `nonempty`: mount over a directory that has entries.
    pub nonempty: bool,
    /// `readdir32`: directory cookies and inode numbers fit 32-bit programs without large file support.
    pub readdir32: bool,
    /// `remount`: change an existing mount.
    pub remount: bool,
    /// `nocreate`: fail if the volume does not exist.
    pub nocreate: bool,
    /// `nosymfollow`, `symfollow`.
    pub nosymfollow: Option<bool>,
    /// `context=`, `fscontext=`, `defcontext=`, `rootcontext=`: SELinux labels, in the form that Linux expects.
    pub contexts: Vec<String>,
}

impl MountOptions {
    /// Parses one list.
    pub fn parse(list: &str) -> Result<MountOptions, OptionError> {
        let mut options = MountOptions::default();
        options.merge(list)?;
        Ok(options)
    }

    /// Applies another list on top of these options. The last of conflicting options wins. A comma in a value is
    /// written `\,`.
    fn merge(&mut self, list: &str) -> Result<(), OptionError> {
        for option in split(list) {
            self.set(&option)?;
        }
        let port = self.listen.map(|at| at.port()).filter(|port| *port != 0).unwrap_or(nexus::zones::DEFAULT_PORT);
        for address in &mut self.advertise {
            if let Ok(parsed) = input::HostPort::of_peer(address) {
                *address = parsed.or_port(port).to_string();
            }
        }
        Ok(())
    }

    pub(crate) fn set(&mut self, option: &str) -> Result<(), OptionError> {
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (input::clean(name), Some(value)),
            None => (input::clean(option), None),
        };
        if is_for_mount_only(name) {
            return Ok(());
        }
        match name {
            "uid" => self.uid = Some(input::user_id(needed(name, value)?).map_err(|why| bad(name, value, &why))?),
            "gid" => self.gid = Some(input::group_id(needed(name, value)?).map_err(|why| bad(name, value, &why))?),
            "subdir" => self.subdir = Some(needed(name, value)?.into()),
            "as" => self.principal = Some(needed(name, value)?.to_owned()),
            "data" => self.data = Some(needed(name, value)?.into()),
            "cache_size" => self.cache_bytes = Some(size(name, value)?),
            "memory" => self.memory_bytes = Some(size(name, value)?),
            "context" | "fscontext" | "defcontext" | "rootcontext" => {
                let label = input::clean(needed(name, value)?);
                if label.contains('"') {
                    return Err(bad(name, value, "its quotes do not match"));
                }
                self.contexts.push(format!("{name}=\"{label}\""));
            }
            "transport" => {
                let choice = input::keyword(needed(name, value)?).parse();
                self.transport = Some(choice.map_err(|why: String| bad(name, value, &why))?);
            }
            "listen" => {
                self.listen = Some(input::listen_address(needed(name, value)?).map_err(|why| bad(name, value, &why))?);
            }
            "http" => {
                self.http =
                    Some(http::parse_address(needed(name, value)?).map_err(|why| bad(name, value, &why.to_string()))?)
            }
            "advertise" => {
                let address = input::HostPort::of_peer(needed(name, value)?).map_err(|why| bad(name, value, &why))?;
                self.advertise.push(address.to_string());
            }
            "consistency" => {
                self.consistency = Some(match input::keyword(needed(name, value)?).as_str() {
                    "close_to_open" => Consistency::CloseToOpen,
                    "strict" => Consistency::Strict,
                    "relaxed" => Consistency::Relaxed,
                    _ => return Err(bad(name, value, "must be close-to-open, strict or relaxed")),
                });
            }
            "zone_timeout" => {
                let seconds = input::seconds(needed(name, value)?).map_err(|why| bad(name, value, &why))?;
                let seconds = Some(seconds).filter(|seconds| (1..=MAX_ZONE_TIMEOUT_SEC).contains(seconds));
                let seconds = seconds.ok_or_else(|| bad(name, value, "must be 1 to 3600 seconds"))?;
                self.zone_timeout = Some(Duration::from_secs(seconds));
            }
            "lookupcache" => {
                self.lookup_cache = Some(match input::keyword(needed(name, value)?).as_str() {
                    "all" => true,
                    "none" => false,
                    _ => return Err(bad(name, value, "must be all or none")),
                });
            }
            "zone_outage" => {
                self.zone_outage_fails = Some(match input::keyword(needed(name, value)?).as_str() {
                    "wait" => false,
                    "fail" => true,
                    _ => return Err(bad(name, value, "must be wait or fail")),
                });
            }
            "zone_errno" => {
                self.zone_read_only = Some(match input::keyword(needed(name, value)?).as_str() {
                    "eio" => false,
                    "erofs" => true,
                    _ => return Err(bad(name, value, "must be EIO or EROFS")),
                });
            }
            "zone_commit" => {
                let keyword = input::keyword(needed(name, value)?);
                self.zone_async = Some(match keyword.as_str() {
                    "sync" | "close" => false,
                    "async" => true,
                    _ => return Err(bad(name, value, "must be close, sync or async")),
                });
                self.zone_close = Some(keyword == "close");
            }
            "backlog" => self.backlog_bytes = Some(size(name, value)?),
            "full" => {
                self.when_full = Some(match input::keyword(needed(name, value)?).as_str() {
                    "enospc" => WhenFull::Refuse,
                    "wait" => WhenFull::Wait,
                    _ => return Err(bad(name, value, "must be enospc or wait")),
                });
            }
            "scrub" => {
                self.scrub = Some(match input::keyword(needed(name, value)?).as_str() {
                    "all" => ScrubScope::All,
                    "local" => ScrubScope::Local,
                    "off" => ScrubScope::Off,
                    _ => return Err(bad(name, value, "must be all, local or off")),
                });
            }
            "scrub_rate" => {
                let rate = input::rate(needed(name, value)?).map_err(|why| bad(name, value, &why))?;
                if rate < MIN_SCRUB_BYTES_PER_S {
                    return Err(bad(name, value, "must be at least 64K per second; scrub=off stops the scrub"));
                }
                self.scrub_bytes_per_s = Some(rate);
            }
            "scrub_interval" => {
                let interval = input::duration_with_unit(needed(name, value)?).map_err(|why| bad(name, value, &why))?;
                if interval < Duration::from_secs(1) {
                    return Err(bad(name, value, "must be at least 1s; scrub=off stops the scrub"));
                }
                self.scrub_interval = Some(interval);
            }
            "max_read" => {
                let bytes = size(name, value)?;
                let bytes = u32::try_from(bytes).ok().filter(|bytes| *bytes >= 4096);
                self.max_read = Some(bytes.ok_or_else(|| bad(name, value, "must be 4096 to 4294967295 bytes"))?);
            }
            _ if REMOTE_OPTIONS.contains(&name) => {
                return Err(bad(name, value, "is for a remote mount, and only on the command line or in fstab"));
            }
            _ => {
                if !self.set_flag(name) {
                    return Err(OptionError::Unknown(option.to_owned()));
                }
                if value.is_some() {
                    return Err(OptionError::UnwantedValue(name.to_owned()));
                }
            }
        }
        Ok(())
    }

    /// Sets an option that takes no value. Returns `false` if there is no such option.
    fn set_flag(&mut self, name: &str) -> bool {
        match name {
            "ro" => self.read_only = Some(true),
            "rw" => self.read_only = Some(false),
            "allow_other" => (self.allow_other, self.root_only) = (Some(true), false),
            "root_only" => (self.allow_other, self.root_only) = (Some(false), true),
            "noatime" => self.atime = Some(AtimePolicy::Never),
            "relatime" | "atime" | "norelatime" | "nostrictatime" => self.atime = Some(AtimePolicy::Relatime),
            "strictatime" => self.atime = Some(AtimePolicy::Strict),
            "nodiratime" => self.nodiratime = Some(true),
            "diratime" => self.nodiratime = Some(false),
            "noexec" => self.noexec = Some(true),
            "exec" => self.noexec = Some(false),
            "nosuid" => self.nosuid = Some(true),
            "suid" => self.nosuid = Some(false),
            "nodev" => self.nodev = Some(true),
            "dev" => self.nodev = Some(false),
            "sync" => self.sync = Some(true),
            "async" => self.sync = Some(false),
            "dirsync" => self.dirsync = Some(true),
            "nonempty" => self.nonempty = true,
            "readdir32" => self.readdir32 = true,
            "supervised" => self.supervised = true,
            "writeback" => self.writeback = true,
            "hard" => self.hard = Some(true),
            "soft" => self.hard = Some(false),
            "verify" => self.verify = Some(true),
            "noverify" => self.verify = Some(false),
            "nocreate" => self.nocreate = true,
            "nosymfollow" => self.nosymfollow = Some(true),
            "symfollow" => self.nosymfollow = Some(false),
            "remount" => self.remount = true,
            // Always on.
            "default_permissions" | "acl" | "user_xattr" | "seclabel" => {}
            _ => return false,
        }
        true
    }

    /// The disk-full policy: `base`, overridden by `backlog=` and `full=`, whose default follows `hard` or `soft`.
    pub(crate) fn room_policy(&self, base: DiskFullPolicy) -> DiskFullPolicy {
        let implied = self.hard.map(|is_hard| if is_hard { WhenFull::Wait } else { WhenFull::Refuse });
        DiskFullPolicy {
            backlog_bytes: self.backlog_bytes.or(base.backlog_bytes),
            when_full: self.when_full.or(implied).unwrap_or(base.when_full),
        }
    }

    /// How content is verified: `base`, overridden by `verify` and the options of the scrub.
    pub(crate) fn verify_policy(&self, base: VerifyPolicy) -> VerifyPolicy {
        let mut policy = base;
        policy.verify_reads = self.verify.unwrap_or(base.verify_reads);
        policy.scrub = self.scrub.unwrap_or(base.scrub);
        policy.scrub_bytes_per_s = self.scrub_bytes_per_s.unwrap_or(base.scrub_bytes_per_s);
        policy.scrub_interval = self.scrub_interval.unwrap_or(base.scrub_interval);
        policy
    }

    /// Whether the mount is read-only.
    pub fn is_read_only(&self) -> bool {
        self.read_only == Some(true)
    }

    /// Returns the mounted directory as a path relative to the volume's root.
    pub fn relative_subdir(&self) -> PathBuf {
        let parts = self.subdir.iter().flat_map(|path| path.components());
        parts.filter(|part| matches!(part, std::path::Component::Normal(_))).collect()
    }

    /// Returns the name of an option that applies to the whole volume, and that is set here but not equally in `first`.
    pub(crate) fn conflict_with(&self, first: &MountOptions) -> Option<&'static str> {
        fn differs<T: PartialEq>(wanted: Option<T>, used: Option<T>) -> bool {
            wanted.is_some() && wanted != used
        }
        let conflicts = [
            ("listen", differs(self.listen, first.listen)),
            ("advertise", !self.advertise.is_empty() && self.advertise != first.advertise),
            ("http", differs(self.http, first.http)),
            ("zone_timeout", differs(self.zone_timeout, first.zone_timeout)),
            ("zone_outage", differs(self.zone_outage_fails, first.zone_outage_fails)),
            ("zone_commit", differs(self.zone_async, first.zone_async) || differs(self.zone_close, first.zone_close)),
            ("backlog", differs(self.backlog_bytes, first.backlog_bytes)),
            ("full", differs(self.when_full, first.when_full)),
            ("hard", self.hard == Some(true) && first.hard != Some(true)),
            ("soft", self.hard == Some(false) && first.hard == Some(true)),
            ("verify", self.verify.is_some_and(|verify| verify != first.verify.unwrap_or_default())),
            ("scrub", differs(self.scrub, first.scrub)),
            ("scrub_rate", differs(self.scrub_bytes_per_s, first.scrub_bytes_per_s)),
            ("scrub_interval", differs(self.scrub_interval, first.scrub_interval)),
            ("memory", differs(self.memory_bytes, first.memory_bytes)),
            ("cache_size", differs(self.cache_bytes, first.cache_bytes)),
            ("readdir32", self.readdir32 && !first.readdir32),
            ("writeback", self.writeback && !first.writeback),
        ];
        conflicts.into_iter().find_map(|(name, conflicts)| conflicts.then_some(name))
    }

    /// Returns which changes are durable before they return.
    pub(crate) fn sync_policy(&self) -> SyncPolicy {
        match (self.sync, self.dirsync) {
            (Some(true), _) => SyncPolicy::Metadata,
            (_, Some(true)) => SyncPolicy::Names,
            _ => SyncPolicy::OnRequest,
        }
    }

    /// When reads update the access time.
    pub(crate) fn atime_policy(&self) -> AtimePolicy {
        self.atime.unwrap_or_default()
    }

    /// Whether other users may use the mount.
    pub(crate) fn lets_others_in(&self, as_root: bool) -> bool {
        self.allow_other.unwrap_or(as_root)
    }

    /// The options that nested mounts (zones) inherit from this one.
    pub(crate) fn within(&self) -> MountOptions {
        MountOptions {
            read_only: self.read_only,
            allow_other: self.allow_other,
            atime: self.atime,
            nodiratime: self.nodiratime,
            noexec: self.noexec,
            nosuid: self.nosuid,
            nodev: self.nodev,
            nosymfollow: self.nosymfollow,
            contexts: self.contexts.clone(),
            sync: self.sync,
            dirsync: self.dirsync,
            uid: self.uid,
            gid: self.gid,
            readdir32: self.readdir32,
            supervised: self.supervised,
            ..MountOptions::default()
        }
    }

    /// These options after a remount with `change`. Options that a remount cannot change keep their values.
    pub(crate) fn remounted(&self, change: &MountOptions) -> MountOptions {
        MountOptions {
            read_only: change.read_only.or(self.read_only),
            atime: change.atime.or(self.atime),
            nodiratime: change.nodiratime.or(self.nodiratime),
            noexec: change.noexec.or(self.noexec),
            nosuid: change.nosuid.or(self.nosuid),
            nosymfollow: change.nosymfollow.or(self.nosymfollow),
            nodev: change.nodev.or(self.nodev),
            sync: change.sync.or(self.sync),
            dirsync: change.dirsync.or(self.dirsync),
            ..self.clone()
        }
    }

    /// The flags of mount(2): `base`, overridden by the options that were given.
    pub(super) fn flags(&self, base: MountFlags) -> MountFlags {
        let mut flags = base;
        for (named, flag) in [
            (self.read_only, MountFlags::RDONLY),
            (self.nodiratime, MountFlags::NODIRATIME),
            (self.noexec, MountFlags::NOEXEC),
            (self.nosuid, MountFlags::NOSUID),
            (self.nosymfollow, MountFlags::NOSYMFOLLOW),
            (self.nodev, MountFlags::NODEV),
            (self.sync, MountFlags::SYNCHRONOUS),
            (self.dirsync, MountFlags::DIRSYNC),
        ] {
            if let Some(on) = named {
                flags.set(flag, on);
            }
        }
        if let Some(atime) = self.atime {
            flags.remove(MountFlags::NOATIME | MountFlags::RELATIME | MountFlags::STRICTATIME);
            flags.insert(match atime {
                AtimePolicy::Never => MountFlags::NOATIME,
                AtimePolicy::Relatime => MountFlags::RELATIME,
                AtimePolicy::Strict => MountFlags::STRICTATIME,
            });
        }
        flags
    }

    /// The mount(2) flags as options for fusermount3. It does not accept `relatime`, which is the Linux default.
    pub fn flag_words(&self) -> Vec<&'static str> {
        let mut words = Vec::new();
        for (named, on, off) in [
            (self.read_only, "ro", "rw"),
            (self.noexec, "noexec", "exec"),
            (self.nosuid, "nosuid", "suid"),
            (self.nodev, "nodev", "dev"),
            (self.sync, "sync", "async"),
        ] {
            match named {
                Some(true) => words.push(on),
                Some(false) => words.push(off),
                None => {}
            }
        }
        if self.nosymfollow == Some(true) {
            words.push("nosymfollow");
        }
        if self.dirsync == Some(true) {
            words.push("dirsync");
        }
        if self.atime == Some(AtimePolicy::Never) {
            words.push("noatime");
        }
        words
    }
}

/// Whether an option is meant for mount(8), systemd or similar tools, which pass it on anyway.
fn is_for_mount_only(name: &str) -> bool {
    const EXACT: [&str; 24] = [
        "",
        "auto",
        "noauto",
        "user",
        "nouser",
        "users",
        "owner",
        "group",
        "nofail",
        "_netdev",
        "defaults",
        "comment",
        "helper",
        "uhelper",
        "silent",
        "loud",
        "lazytime",
        "nolazytime",
        "iversion",
        "noiversion",
        "mand",
        "nomand",
        "fuse",
        "fsc",
    ];
    // /proc/mounts shows these for a FUSE mount, and mount(8) passes them back on a remount.
    const SHOWN: [&str; 5] = ["user_id", "group_id", "rootmode", "fd", "blksize"];
    EXACT.contains(&name) || SHOWN.contains(&name) || name.starts_with("x-") || name.starts_with("X-")
}

/// Splits at commas, except those after a backslash or in a quoted value.
pub(crate) fn split(list: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut chars = list.chars().peekable();
    while let Some(c) = chars.next() {
        match (c, chars.peek().copied()) {
            ('\\', Some(',')) => {
                chars.next();
                push(&mut parts, ',');
            }
            ('=', Some('"')) if chars.clone().skip(1).any(|c| c == '"') => {
                chars.next();
                push(&mut parts, '=');
                chars.by_ref().take_while(|c| *c != '"').for_each(|c| push(&mut parts, c));
            }
            (',', _) => parts.push(String::new()),
            (c, _) => push(&mut parts, c),
        }
    }
    parts.retain(|part| !part.is_empty());
    parts
}

fn push(parts: &mut [String], c: char) {
    if let Some(last) = parts.last_mut() {
        last.push(c);
    }
}

pub(crate) fn needed<'a>(name: &str, value: Option<&'a str>) -> Result<&'a str, OptionError> {
    value.filter(|value| !value.is_empty()).ok_or_else(|| OptionError::MissingValue(name.to_owned()))
}

fn size(name: &str, value: Option<&str>) -> Result<u64, OptionError> {
    needed(name, value)?.parse().map(|ByteSize(bytes)| bytes).map_err(|error: String| bad(name, value, &error))
}

pub(crate) fn bad(name: &str, value: Option<&str>, why: &str) -> OptionError {
    OptionError::BadValue { name: name.to_owned(), value: value.unwrap_or_default().to_owned(), why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_option_list_is_parsed() {
        let options = MountOptions::parse(
            "ro,root_only,allow_other,default_permissions,noatime,nodiratime,noexec,nosuid,nodev,sync,dirsync,uid=1000,gid=0,\
             subdir=/a/b,data=/srv/x,cache_size=64M,memory=2G,max_read=128K,consistency=strict,\
             zone_timeout=5,zone_errno=EROFS,zone_commit=async,backlog=1G,full=wait,nonempty,\
             verify,scrub=local,scrub_rate=2M,scrub_interval=1h",
        )
        .unwrap();
        let expected = MountOptions {
            read_only: Some(true),
            allow_other: Some(true),
            root_only: false,
            atime: Some(AtimePolicy::Never),
            nodiratime: Some(true),
            noexec: Some(true),
            nosuid: Some(true),
            nodev: Some(true),
            sync: Some(true),
            dirsync: Some(true),
            uid: Some(1000),
            gid: Some(0),
            subdir: Some("/a/b".into()),
            data: Some("/srv/x".into()),
            cache_bytes: Some(64 << 20),
            memory_bytes: Some(2 << 30),
            max_read: Some(128 << 10),
            transport: None,
            listen: None,
            advertise: Vec::new(),
            consistency: Some(Consistency::Strict),
            zone_timeout: Some(Duration::from_secs(5)),
            zone_read_only: Some(true),
            zone_async: Some(true),
            zone_close: Some(false),
            backlog_bytes: Some(1 << 30),
            when_full: Some(WhenFull::Wait),
            verify: Some(true),
            scrub: Some(ScrubScope::Local),
            scrub_bytes_per_s: Some(2 << 20),
            scrub_interval: Some(Duration::from_secs(3600)),
            nonempty: true,
            ..MountOptions::default()
        };
        assert_eq!(options, expected);
    }

    #[test]
    fn last_one_wins_and_lists_add_up() {
        let mut options = MountOptions::parse("ro,exec,noatime").unwrap();
        options.merge("rw,strictatime").unwrap();
        assert_eq!(options.read_only, Some(false));
        assert_eq!(options.noexec, Some(false));
        assert_eq!(options.atime, Some(AtimePolicy::Strict));
        options.merge("allow_other,root_only").unwrap();
        assert_eq!((options.root_only, options.lets_others_in(true)), (true, false));
    }

    #[test]
    fn options_for_mount_tools_are_ignored() {
        let list = "defaults,auto,noauto,user,user=joe,users,nofail,_netdev,x-systemd.automount,X-mount.mkdir=0755,comment=hi,,";
        assert_eq!(MountOptions::parse(list), Ok(MountOptions::default()));
        assert_eq!(MountOptions::parse(""), Ok(MountOptions::default()));
    }

    #[test]
    fn a_remount_accepts_the_options_in_proc_mounts() {
        let shown =
            MountOptions::parse("rw,nosuid,relatime,user_id=0,group_id=0,default_permissions,allow_other,remount,ro");
        assert_eq!(shown.map(|options| (options.remount, options.read_only)), Ok((true, Some(true))));
    }

    #[test]
    fn errors_name_the_option() {
        let message = |list| MountOptions::parse(list).unwrap_err().to_string();
        assert!(message("rw,frobnicate").contains("'frobnicate'"));
        assert!(message("frob=1").contains("'frob=1'"));
        assert!(message("uid").contains("uid=VALUE"));
        assert!(message("subdir=").contains("subdir=VALUE"));
        assert!(message("ro=1").contains("'ro' takes no value"));
        assert!(message("uid=no-one").contains("uid=no-one"));
        assert!(message("uid=4294967295").contains("0 to 4294967294"));
        assert!(message("memory=lots").contains("lots"));
        assert!(message("max_read=1").contains("max_read=1"));
        assert!(message("full=maybe").contains("enospc or wait"));
        assert!(message("consistency=some").contains("close-to-open"));
        assert!(message("zone_outage=soon").contains("wait or fail"));
        assert!(message("zone_timeout=0").contains("1 to 3600"));
        assert!(message("zone_timeout=3601").contains("1 to 3600"));
        assert!(message("zone_errno=EPERM").contains("EROFS"));
        assert!(message("zone_commit=later").contains("sync or async"));
        assert!(message("scrub=often").contains("all, local or off"));
        assert!(message("scrub_rate=0").contains("scrub=off"));
        assert!(message("scrub_interval=0s").contains("scrub=off"));
    }

    #[test]
    fn options_are_read_as_typed() {
        let typed = r#"context="u:r:t:s0:c1,c2", nosymfollow,zone_timeout=1m,full=Wait,advertise=nas,listen=:9"#;
        let options = MountOptions::parse(typed).unwrap();
        assert_eq!(options.contexts, [r#"context="u:r:t:s0:c1,c2""#]);
        assert_eq!(options.flags(MountFlags::empty()), MountFlags::NOSYMFOLLOW);
        assert_eq!((options.zone_timeout, options.when_full), (Some(Duration::from_secs(60)), Some(WhenFull::Wait)));
        assert_eq!(options.advertise, ["nas:9"]);
    }

    #[test]
    fn values_can_contain_commas() {
        let options = MountOptions::parse(r"subdir=/a\,b,data=/x\y,ro").unwrap();
        assert_eq!(options.subdir, Some("/a,b".into()));
        assert_eq!(options.data, Some(r"/x\y".into()));
        assert!(options.is_read_only());
    }

    #[test]
    fn nested_mounts_inherit_restrictions() {
        let around = MountOptions::parse("ro,nosuid,nodev,noexec,sync,uid=7,subdir=/a,memory=1G,nonempty").unwrap();
        assert_eq!(around.within(), MountOptions::parse("ro,nosuid,nodev,noexec,sync,uid=7").unwrap());
        let remounted = around.within().remounted(&MountOptions::parse("remount,rw,exec,dirsync,uid=8").unwrap());
        assert_eq!(remounted, MountOptions::parse("rw,nosuid,nodev,exec,sync,dirsync,uid=7").unwrap());
    }

    #[test]
    fn flags_change_only_what_is_named() {
        let base = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::RDONLY | MountFlags::RELATIME;
        assert_eq!(MountOptions::default().flags(base), base);
        let options = MountOptions::parse("rw,noexec,suid,noatime").unwrap();
        assert_eq!(options.flags(base), MountFlags::NODEV | MountFlags::NOEXEC | MountFlags::NOATIME);
        assert_eq!(options.flag_words(), ["rw", "noexec", "suid", "noatime"]);
    }
}
