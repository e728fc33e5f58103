//! Locates the programs of the peers: the other file systems that Nexus is compared with.

use std::path::{Path, PathBuf};
use std::process::Command;

use nexus_bench::{Context, Failure};

use crate::interrupt::Interrupt;
use crate::worker::group::time_program;

/// The programs that a peer consists of. `scripts/bench --peers` installs them.
pub struct Peer {
    /// The column's name.
    pub name: &'static str,
    /// The required programs.
    programs: &'static [&'static str],
    /// The program and the flag that print the version.
    version: (&'static str, &'static str),
}

/// bindfs, a FUSE passthrough to a local directory.
pub const BINDFS: Peer = Peer { name: "bindfs", programs: &["bindfs"], version: ("bindfs", "--version") };
/// fuse-overlayfs, which keeps the changes to a directory in another one.
const FUSE_OVERLAYFS: Peer =
    Peer { name: "fuse-overlayfs", programs: &["fuse-overlayfs"], version: ("fuse-overlayfs", "--version") };
/// JuiceFS.
pub const JUICEFS: Peer = Peer { name: "juicefs", programs: &["juicefs"], version: ("juicefs", "--version") };
/// btrfs, on a loop device.
pub const BTRFS: Peer = Peer { name: "btrfs", programs: &["btrfs", "mkfs.btrfs"], version: ("btrfs", "--version") };
/// s3fs, which presents objects as files.
pub const S3FS: Peer = Peer { name: "s3fs", programs: &["s3fs"], version: ("s3fs", "--version") };
/// rclone, which presents objects as files and writes through a cache.
pub const RCLONE: Peer = Peer { name: "rclone", programs: &["rclone"], version: ("rclone", "--version") };
/// sshfs, with an OpenSSH server.
pub const SSHFS: Peer =
    Peer { name: "sshfs", programs: &["sshfs", "sshd", "ssh-keygen"], version: ("sshfs", "--version") };
/// GlusterFS.
pub const GLUSTERFS: Peer =
    Peer { name: "glusterfs", programs: &["glusterfs", "glusterd", "gluster"], version: ("glusterd", "--version") };
/// MooseFS.
pub const MOOSEFS: Peer = Peer {
    name: "moosefs",
    programs: &["mfsmount", "mfsmaster", "mfschunkserver", "mfssetgoal", "mfsfileinfo"],
    version: ("mfsmaster", "-v"),
};
/// Syncthing.
pub const SYNCTHING: Peer = Peer { name: "syncthing", programs: &["syncthing"], version: ("syncthing", "--version") };

/// Variables that would redirect a peer away from the benchmark's server.
const IGNORED_VARIABLES: [&str; 3] = ["AWS_CA_BUNDLE", "AWS_PROFILE", "AWS_ENDPOINT_URL"];

impl Peer {
    /// Fails, with advice, if a program is missing.
    pub fn check(&self) -> Result<(), Failure> {
        match self.programs.iter().find(|name| program(name).is_none()) {
            None => Ok(()),
            Some(missing) => Err(Failure::new(format!(
                "{}: skipped, because {missing} is missing; `scripts/bench --peers` as root installs it",
                self.name
            ))),
        }
    }

    /// The first line of its version output.
    pub fn version(&self) -> Option<String> {
        let (name, flag) = self.version;
        let output = command(name).arg(flag).output().ok()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        // sshfs prints the version of fusermount3 first.
        stdout
            .lines()
            .find(|line| !line.starts_with("fusermount"))
            .map(|line| line.trim().to_owned())
            .filter(|line| !line.is_empty())
    }
}

/// Returns the versions of the peers whose names start one of the `columns`.
pub fn versions<'a>(columns: impl Iterator<Item = &'a str>) -> Vec<(String, String)> {
    const ALL: [&Peer; 9] =
        [&BINDFS, &FUSE_OVERLAYFS, &SSHFS, &JUICEFS, &S3FS, &RCLONE, &GLUSTERFS, &MOOSEFS, &SYNCTHING];
    let columns: Vec<&str> = columns.collect();
    let measured = ALL.into_iter().filter(|peer| columns.iter().any(|column| column.starts_with(peer.name)));
    measured.filter_map(|peer| Some((peer.name.to_owned(), peer.version()?))).collect()
}

/// Finds a peer's program where `scripts/bench --peers` installs it, in `PATH`, or in the sbin directories.
pub fn program(name: &str) -> Option<PathBuf> {
    let own = std::env::current_exe().ok()?.with_file_name(format!("../{name}/bin/{name}"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    std::iter::once(own).chain(directories.map(|directory| directory.join(name))).find(|path| path.is_file())
}

/// Returns a command for a peer's program.
pub fn command(name: &str) -> Command {
    let mut command = Command::new(program(name).unwrap_or_else(|| PathBuf::from(name)));
    for variable in IGNORED_VARIABLES {
        command.env_remove(variable);
    }
    command
}

/// Creates a JuiceFS volume with Badger metadata in `data`, and returns the command that mounts it. The cache is also
/// in `data`, not in the shared default location.
pub fn juicefs(data: &Path, storage: &[&str], target: &Path, interrupt: &Interrupt) -> Result<Command, Failure> {
    let metadata = format!("badger://{}", data.join("meta").display());
    let mut format = command("juicefs");
    format.arg("format").args(storage).args([&metadata, "bench"]);
    time_program(interrupt, &mut format).during(|| "creating a volume".to_owned())?;
    Ok(mount_juicefs(data, target))
}

/// The command that mounts a volume made by [`juicefs`].
pub fn mount_juicefs(data: &Path, target: &Path) -> Command {
    let mut mount = command("juicefs");
    mount.args(["mount", "--no-usage-report", "--cache-dir"]).arg(data.join("cache"));
    mount.arg(format!("badger://{}", data.join("meta").display())).arg(target);
    mount
}
