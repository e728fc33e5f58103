//! Confines a command with Linux namespaces, Landlock and seccomp.
//!
//! The command sees the machine read-only, with a private `/tmp`, `/run`, `/dev`, `/proc` and home directory. It has no
//! capabilities and cannot gain any. Its network is the host's, unless it has rules (`network`).
//!
//! ```no_run
//! let mut sandbox = nexus_sandbox::Sandbox::new(vec!["make".into(), "test".into()]);
//! sandbox.write.push("/srv/project".into());
//! sandbox.hide.push("/srv/project/secrets".into());
//! sandbox.working_dirs.push("/srv/project".into());
//! let status = sandbox.run(|_device| Ok(()), &mut |_monitor| (), &mut |_monitor, _ended| ())?;
//! # Ok::<(), nexus_sandbox::Error>(())
//! ```
//!
//! Three processes take part. The caller (`supervisor`) stays outside and relays signals. Its child (`init`) is process
//! 1 of the new namespaces: it decides what to mount (`plan`), mounts it (`mounts`), gives up its privileges
//! (`restrict`, `seccomp`), and starts the command. When the command or the caller ends, so does init, and Linux
//! removes every process and mount of the sandbox.

mod cgroup;
mod channel;
mod connection;
mod covers;
mod defaults;
mod detached;
mod error;
mod followed;
mod init;
mod monitor;
mod mount_table;
mod mounts;
mod namespaces;
mod network;
mod plain_builds;
mod plan;
mod resolve;
mod restrict;
mod supervisor;
mod support;
mod sys;
pub mod transfer;
mod user;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use cgroup::Limits;
pub use cgroup::units::{move_to_own_unit, warning_about_unit};
pub use connection::Connection;
pub use covers::{Overlay, is_system_path};
pub use detached::{Detached, Exec};
pub use error::Error;
pub use init::{replay, restart::resume_init};
pub use monitor::Monitor;
pub use namespaces::FileNumber;
pub use network::host_sockets;
pub use nexus_relay as relay;
pub use plain_builds::{Admitted, BuildDirectories};
pub use plan::Shown;
pub use resolve::{Resolved, resolve};
pub use restrict::has_landlock;
pub use support::{check_namespaces, check_restrictions};
pub use user::User;

/// What a sandbox without Landlock does not prevent.
pub const WITHOUT_LANDLOCK: &str = "the command can then write to the named pipes that it sees, and to a file that is \
    its standard input";

/// The source of a sandbox's mounts in memory, such as /dev. A program can tell from it that it is inside one.
pub const MOUNT_SOURCE: &str = "nexus-sandbox";

/// The exit status of a command that has run out of time, as with timeout(1).
pub const TIMED_OUT: u8 = 124;

/// A command, and what it may reach. All paths are absolute, and mean the same inside the sandbox as outside.
#[derive(Default)]
pub struct Sandbox {
    /// The program and its arguments. The program is looked up inside the sandbox.
    pub command: Vec<OsString>,
    /// The command's whole environment, except for `PWD`.
    pub env: BTreeMap<OsString, OsString>,
    /// The command starts in the first of these directories that the sandbox shows, or else in `/`.
    pub working_dirs: Vec<PathBuf>,
    /// Directories to replace with empty, writable ones. `read` and `write` can show parts of them.
    pub homes: Vec<PathBuf>,
    /// Paths to show read-only.
    pub read: Vec<PathBuf>,
    /// Paths to show read-only, unless they are missing, hidden or shown already.
    pub read_if_present: Vec<PathBuf>,
    /// Paths to show writable.
    pub write: Vec<PathBuf>,
    /// Paths that stay out of reach, also beneath a path that is shown and wherever else they are mounted.
    pub hide: Vec<PathBuf>,
    /// File system types, such as `fuse.sshfs`, whose mounts stay out of reach.
    pub hide_fs_types: Vec<String>,
    /// A FUSE file system to mount inside the sandbox.
    pub fuse: Option<FuseMount>,
    /// A directory of that file system to show at a further path, which is empty if the server does not have it.
    pub part_of_fuse: Option<Bind>,
    /// Files that exist only inside the sandbox.
    pub files: Option<Files>,
    /// The user to run as instead of the caller, who must be root. See [`Sandbox::switch_to`].
    pub user: Option<User>,
    /// Whether SIGTERM to the caller kills the sandbox, instead of passing to the command.
    pub is_killed_by_sigterm: bool,
    /// Whether to go on where Linux has no usable Landlock. See [`WITHOUT_LANDLOCK`].
    pub may_lack_landlock: bool,
    /// Directories of the host to show writable at other paths, or on top of the FUSE mount.
    pub binds: Vec<Bind>,
    /// Files to show in place of the host's. They can be changed where the sandbox has a directory of its own.
    pub copies: Vec<FileCopy>,
    /// Whether the command may start sandboxes of its own. That costs Landlock's rules for files.
    pub is_nested: bool,
    /// The command reaches only what all of these allow. Without any, it has the host's network.
    pub network: Vec<relay::Rules>,
    /// How much of the machine it may use.
    pub limits: Limits,
    /// The time after which it is killed.
    pub timeout: Option<Duration>,
    /// Makes the sandbox run the commands of its clients instead of `command`.
    pub detached: Option<Detached>,
    /// A read-only file, in a directory of its own, that [`Monitor::write_status`] replaces while the command runs.
    pub status: Option<FileCopy>,
    /// The secrets that the relay puts into the command's requests.
    pub interceptor: Option<Arc<relay::secrets::Interceptor>>,
    /// Init drops its copy of the caller's memory by executing the program again, under this name. The program must
    /// then call [`resume_init`].
    pub restart_init_as: Option<&'static str>,
    /// None of them is beneath another.
    pub overlays: Vec<Overlay>,
    /// Canonical paths that stay read-only if they are in an overlay.
    pub read_only: Vec<PathBuf>,
    /// Canonical paths that are covered wherever they are mounted. Unlike `hide`, this yields to all that is shown.
    pub covered: Vec<PathBuf>,
    /// An empty directory of the host that holds the first home directory, which is in memory otherwise. It gets the mount
    /// points and copies before the FUSE mount is served.
    pub home_source: Option<PathBuf>,
    /// Executables of the host to show read-only at further paths, even if they are hidden.
    pub programs: Vec<Bind>,
    /// Read-only files to show among the host's, which need not have them or their directories.
    pub added_files: Vec<FileCopy>,
    /// Decides which directories of the FUSE mount are replaced with the host's own.
    pub build_directories: Option<Arc<dyn BuildDirectories>>,
    /// The command's standard input and output, instead of the caller's. The start takes them, so that they close with
    /// the sandbox.
    pub streams: RefCell<Option<[OwnedFd; 2]>>,
}

/// A file or directory of the host that the command can change.
#[derive(Clone, Debug)]
pub struct Bind {
    /// Its path on the host.
    pub source: PathBuf,
    /// Its path in the sandbox.
    pub target: PathBuf,
}

/// A file in memory.
#[derive(Clone, Debug)]
pub struct FileCopy {
    /// Its path in the sandbox.
    pub path: PathBuf,
    /// What it starts with.
    pub content: Vec<u8>,
}

/// A read-only directory in memory.
pub struct Files {
    /// Where the command sees it. It need not exist on the host.
    pub dir: PathBuf,
    /// Fills it.
    pub write: Box<WriteFiles>,
}

/// Writes files into the empty directory that it is given.
pub type WriteFiles = dyn Fn(&Path) -> Result<(), String>;

/// A FUSE mount that exists only inside the sandbox.
#[derive(Clone, Debug)]
pub struct FuseMount {
    /// The mount point, which need not exist on the host. The mount replaces everything at and beneath it.
    pub target: PathBuf,
    /// The type, such as `fuse.sshfs`.
    pub fs_type: String,
    /// The source that the mount table shows.
    pub source: String,
}

impl Sandbox {
    /// A sandbox with the default profile: a few harmless variables of this process's environment, and a home directory
    /// that holds only the user's toolchains, read-only and without their credentials.
    pub fn new(command: Vec<OsString>) -> Sandbox {
        let mut sandbox = Sandbox { command, ..defaults::profile(&std::env::vars_os().collect()) };
        sandbox.copies.extend(User::current().account_files());
        sandbox
    }

    /// Has root run the command as another user, without the toolchains and the home directory of either.
    pub fn switch_to(&mut self, user: User) {
        defaults::switch_user(self, user.uid);
        self.copies.extend(user.account_files());
        self.user = Some(user);
    }

    /// Runs the command on this process's standard streams, and returns its exit status, or 128 plus the number of the
    /// signal that killed it.
    ///
    /// If there is a [`FuseMount`], `serve` gets its device once the rest of the sandbox is built. It must return only
    /// when a server answers on the device, in another process: the calling process must have a single thread, because
    /// it forks, and because it takes over the signals that it forwards.
    ///
    /// Another thread calls `watch` when the command starts, a few times a second while it runs, and once after it has
    /// ended. A further thread calls `answer` once, when the command starts. That must return when its descriptor becomes
    /// readable, at the end of the sandbox.
    pub fn run(
        &self,
        serve: impl FnOnce(OwnedFd) -> Result<(), String>,
        watch: &mut (dyn FnMut(&Monitor) + Send),
        answer: &mut (dyn FnMut(&Monitor, BorrowedFd<'_>) + Send),
    ) -> Result<u8, Error> {
        supervisor::run(self, serve, watch, answer)
    }

    /// What the command would find at each path, and beneath it unless a deeper path says otherwise.
    pub fn explain(&self) -> Result<BTreeMap<PathBuf, Shown>, Error> {
        let table = error::Context::context(mount_table::MountTable::read(), "read the mount table")?;
        Ok(plan::Plan::new(self, &network::HostNetwork::read(self), &table, true)?.explain())
    }
}
