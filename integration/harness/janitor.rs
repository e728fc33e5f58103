//! Cleans up after a test process, even if it is killed.
//!
//! Daemons run in their own process groups and mounts outlive their creator, so killing a test would leak both. A
//! watchdog process therefore waits for the end of a pipe from the test, and then runs the script `sweep`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

use crate::failure::{Check, During};
use crate::hosts::Hosts;

/// A directory for one test process. It is swept on drop, or when the process dies.
pub struct Janitor {
    path: PathBuf,
    watchdog: Child,
}

impl Janitor {
    /// Creates the directory in `parent` and starts the watchdog.
    pub fn start(parent: &Path) -> Check<Janitor> {
        // The name is short because socket paths below it are limited to 107 bytes.
        let path = parent.canonicalize().during(parent.display())?.join(format!("nx.{:06x}", std::process::id()));
        Janitor::watch(path, &Hosts::prefix())
    }

    /// Creates one more directory, in the system's temporary directory. Sweeping it leaves the process's others alone.
    pub fn temporary() -> Check<Janitor> {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        // The width is fixed because the sweep also matches longer paths that start with this one.
        let name = format!("nxt.{:06x}.{:04x}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        Janitor::watch(std::env::temp_dir().canonicalize()?.join(name), "")
    }

    fn watch(path: PathBuf, network_prefix: &str) -> Check<Janitor> {
        fs::create_dir(&path).during(format!("cannot create {}", path.display()))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        let mut command = Command::new("bash");
        command.args(["-c", concat!("read -r _\n", include_str!("sweep"))]);
        command.env("SCRATCH", &path).env("NETWORK_PREFIX", network_prefix);
        // Its own process group protects it from the signals that end the test.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        Ok(Janitor { path, watchdog: command.spawn().during("cannot start bash")? })
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        // `wait` closes the pipe first.
        let _ = self.watchdog.wait();
    }
}
