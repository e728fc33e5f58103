//! Lets the benchmark, which runs as root in a mount namespace of its own, start commands as an ordinary user.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use nexus_bench::{Context, Failure};
use rustix::fs::{CWD, FileType, Mode};
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};
use tempfile::TempDir;

use super::Bench;
use crate::worker::group::time_program;

/// The words before a command that the user runs.
pub const AS_USER: [&str; 4] = ["setpriv", "--reuid=daemon", "--regid=daemon", "--clear-groups"];
const DEVICE: &str = "/dev/fuse";

/// The user's access to the FUSE device, the program and the Rust toolchain, all of which may be root's alone.
pub struct Account {
    tools: TempDir,
    mounts: Vec<PathBuf>,
}

impl Account {
    pub fn new(bench: &Bench<'_>) -> Result<Account, Failure> {
        let mut account = Account { tools: bench.scratch()?, mounts: Vec::new() };
        account.prepare(bench).during(|| "preparing an ordinary user's tools".to_owned())?;
        Ok(account)
    }

    fn prepare(&mut self, bench: &Bench<'_>) -> std::io::Result<()> {
        let tools = self.tools.path().to_owned();
        for dir in [bench.directory, &tools] {
            fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        }
        fs::copy(bench.program, self.program())?;

        let device = tools.join("fuse");
        rustix::fs::mknodat(CWD, &device, FileType::CharacterDevice, Mode::empty(), fs::metadata(DEVICE)?.rdev())?;
        fs::set_permissions(&device, Permissions::from_mode(0o666))?;
        mount_bind(&device, DEVICE)?;
        self.mounts.push(DEVICE.into());

        if let Ok(sysroot) = Command::new("rustc").args(["--print", "sysroot"]).output() {
            let toolchain = tools.join("rust");
            fs::create_dir(&toolchain)?;
            mount_bind(String::from_utf8_lossy(&sysroot.stdout).trim_end(), &toolchain)?;
            self.mounts.push(toolchain.clone());
            mount_remount(&toolchain, MountFlags::BIND | MountFlags::RDONLY, "")?;
        }
        Ok(())
    }

    /// The user's copy of nexus-fuse.
    pub fn program(&self) -> PathBuf {
        self.tools.path().join("nexus-fuse")
    }

    /// The user's `PATH`.
    pub fn search_path(&self) -> OsString {
        let mut path = self.tools.path().join("rust/bin").into_os_string();
        path.push(":/usr/local/bin:/usr/bin:/bin");
        path
    }

    /// Makes the user the owner of a tree.
    pub fn give(bench: &Bench<'_>, tree: &Path) -> Result<(), Failure> {
        time_program(bench.interrupt, Command::new("chown").args(["-hR", "daemon:"]).arg(tree)).map(drop)
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        for mount in &self.mounts {
            let _ = unmount(mount, UnmountFlags::DETACH);
        }
    }
}
