//! Runs the commands of hooks, jobs and manifests in a sandbox, for a daemon or a worker.
//!
//! The sandbox needs a caller with a single thread, so the program starts itself once more (`child`), with a socket as
//! its standard input. The parent (`process`) sends an `Order` as a line of JSON. The child answers with a byte that
//! carries the FUSE device, and gets a byte back once that is served. Anything else that it sends is a `Notice` on each
//! line. Unless one says that the command has failed to start, its exit status is the command's.

pub mod child;
mod containment;
mod process;
pub mod secrets;

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use nexus_errors::{CodedResult, Context};
use nexus_kernel::util::text::printable;
use nexus_sandbox::User;
use nexus_services::api::{Bundle, Connection, Containment, HostUser, Launch, RawPath};
use serde::{Deserialize, Serialize};

use crate::adapter::Ownership;
pub use containment::{contain, take_connections};
pub use process::run;

/// The `argv[0]` that makes the program run as the child.
pub const PROCESS_NAME: &str = "nexus-task";

/// What the child is to run.
#[derive(Serialize, Deserialize)]
struct Order {
    /// Its `argv` has only the program and its arguments.
    launch: Launch,
    containment: Vec<Containment>,
    /// The parent's private files.
    hide: Vec<RawPath>,
}

impl Order {
    /// The lowest of the launch's timeout and those of its rules.
    fn timeout(&self) -> Duration {
        let of_rules = self.containment.iter().filter_map(|one| one.timeout_sec).map(Duration::from_secs);
        of_rules.fold(Duration::from_millis(self.launch.timeout_ms), Duration::min)
    }
}

/// What the child tells its parent.
#[derive(Serialize, Deserialize)]
enum Notice {
    /// The command has not started, for this reason.
    Failed(String),
    Connection(Connection),
    LimitHit(String),
}

/// Treats the ids that cannot be an unprivileged user's as nobody.
fn effective_user(user: HostUser) -> HostUser {
    if matches!(user, HostUser::Uid(0 | u32::MAX)) { HostUser::Nobody } else { user }
}

/// The apparent owner of the files in a command's view. `own` is that for [`HostUser::Own`].
pub fn ownership(user: HostUser, own: Ownership) -> Ownership {
    match effective_user(user) {
        HostUser::Own => own,
        HostUser::Uid(_) => Ownership::default(),
        HostUser::Nobody => Ownership { uid: Some(User::NOBODY.uid), gid: Some(User::NOBODY.gid) },
    }
}

/// Writes the files of a bundle into `dir`, in their order. It creates directories, and replaces no file.
pub fn write_bundle(bundle: &Bundle, dir: &Path) -> CodedResult<()> {
    bundle.check()?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", printable(dir)))?;
    bundle.0.iter().try_for_each(|file| {
        let (path, mode) = (dir.join(&file.path.0), if file.executable { 0o777 } else { 0o666 });
        fs::create_dir_all(path.parent().unwrap_or(dir))
            .and_then(|()| OpenOptions::new().write(true).create_new(true).mode(mode).open(&path))
            .and_then(|mut created| created.write_all(&file.content.0))
            .with_context(|| format!("cannot write {}", printable(&path)))
    })
}
