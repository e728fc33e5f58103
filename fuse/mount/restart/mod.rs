//! The processes that replace a daemon: at `nexus-fuse restart`, and after a crash. `docs/internals/restart.md` has the
//! protocol, and `daemon/handover/` saves and restores the state.

pub(crate) mod descriptor;
pub mod handover;
pub mod program;
pub(crate) mod recovery;
pub(crate) mod supervisor;

use std::io::{self, Write};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The exit status of a daemon that has failed and left its mounts behind (EX_SOFTWARE in sysexits(3)).
pub(crate) const FAILED_STATUS: i32 = 70;

/// The version of all that one daemon passes to the next: state, messages, arguments and the mount helper's protocol.
/// A release must accept the version of the release before it.
const VERSION: u32 = 2;
/// The major and minor number of the oldest release that can hand over to this one. [`VERSION`] does not tell, because
/// a new field needs no new version.
const OLDEST_RELEASE: (u32, u32) = (0, 5);

/// The report of a successful restart.
#[derive(Serialize, Deserialize)]
pub struct Restarted {
    /// The new daemon's process id.
    pub pid: u32,
    /// Its release.
    pub version: String,
    /// For how long no requests were taken.
    pub pause_ms: u64,
    /// What it could not restore.
    pub warnings: Vec<String>,
}

/// What `nexus-fuse restart` is told. The error is only text, because a 0.5.0 command rejects anything more.
pub type Outcome = Result<Restarted, String>;

/// A time that processes can compare.
pub(crate) fn now() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::Boottime).try_into().unwrap_or_default()
}

/// Writes one line of JSON.
pub(crate) fn send(mut to: impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    to.write_all(&line)
}
