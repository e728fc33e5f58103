//! A mounted volume, and the `nexus-fuse` commands that act on it.

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nexus_bench::{Context, Failure};
use rustix::mount::{UnmountFlags, unmount};
use tempfile::TempDir;

use super::Bench;
use crate::interrupt::Interrupt;
use crate::subject::lineup::nexus_data;
use crate::subject::{Subject, Usage};
use crate::worker::group::time_program;

/// The name of the working directory, in every mount of a volume.
pub const WORK: &str = "work";

/// A new volume with a daemon of its own. It is unmounted and deleted on drop.
pub struct Volume<'a> {
    /// The mount.
    pub subject: Subject,
    /// The directory in which the workloads run.
    pub work: PathBuf,
    program: &'a Path,
    interrupt: &'a Interrupt,
    /// How many snapshots, branches and mounts have been named.
    names: Cell<u64>,
    /// Holds the data and all mount points, so it must drop after `subject`.
    directory: TempDir,
}

/// A mount point that is detached on drop.
pub struct MountPoint(pub PathBuf);

/// A mounted branch.
pub struct Branch {
    /// Its name.
    pub name: String,
    /// Where it is mounted.
    pub at: MountPoint,
}

/// The resident memory of a daemon.
#[derive(Clone, Copy)]
pub struct Memory {
    /// The current value.
    pub now_mib: f64,
    /// The highest value since the last reset.
    pub peak_mib: f64,
}

impl From<Usage> for Memory {
    fn from(usage: Usage) -> Memory {
        Memory { now_mib: usage.rss_kib as f64 / 1024.0, peak_mib: usage.peak_rss_kib as f64 / 1024.0 }
    }
}

impl Memory {
    /// Describes the change since `before`, and whether the peak is within `limit_mib`.
    pub fn describe(self, before: Memory, limit_mib: f64) -> String {
        let met = if self.peak_mib <= limit_mib { "met" } else { "not met" };
        format!(
            "{:.0} MiB before, {:.0} MiB after, peak {:.0} MiB; ≤{limit_mib:.0} MiB {met}",
            before.now_mib, self.now_mib, self.peak_mib
        )
    }
}

impl<'a> Volume<'a> {
    /// Mounts a new volume with `program`.
    pub fn start<S>(bench: &Bench<'a, S>, program: &'a Path, column: nexus_bench::Subject) -> Result<Self, Failure> {
        Volume::start_with(bench, program, column, &|_| {})
    }

    /// Mounts a new volume with `program`, after `configure` has added to the daemon's command.
    pub fn start_with<S>(
        bench: &Bench<'a, S>,
        program: &'a Path,
        column: nexus_bench::Subject,
        configure: &dyn Fn(&mut Command),
    ) -> Result<Self, Failure> {
        let directory = bench.scratch()?;
        let subject = bench.options.start_nexus(program, column, directory.path(), configure, bench.interrupt)?;
        let work = subject.root.join(WORK);
        fs::create_dir(&work).during(|| format!("creating {}", work.display()))?;
        Ok(Volume { subject, work, program, interrupt: bench.interrupt, names: Cell::new(0), directory })
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        nexus_data(self.directory.path())
    }

    /// Runs `nexus-fuse` on this volume, and returns its time and standard output.
    pub fn run(&self, arguments: &[&str]) -> Result<(Duration, String), Failure> {
        let mut command = Command::new(self.program);
        command.args(arguments).arg("--mount").arg(&self.subject.root);
        let (time, output) = time_program(self.interrupt, &mut command)?;
        Ok((time, String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    /// Adds a mount of the volume: the view of `principal`, or an unfiltered one.
    pub fn mount_again(&self, principal: Option<&str>) -> Result<MountPoint, Failure> {
        let at = MountPoint(self.directory.path().join(self.new_name("mount")));
        let mut command = Command::new(self.program);
        command.arg("mount").arg(&at.0).arg("--data").arg(nexus_data(self.directory.path()));
        command.args(principal.iter().flat_map(|principal| ["--as", principal]));
        time_program(self.interrupt, &mut command).map(|_| at)
    }

    /// Takes a snapshot of the working directory, and returns the command's time and the snapshot's name.
    pub fn snapshot(&self) -> Result<(Duration, String), Failure> {
        let name = self.new_name("snapshot");
        let (time, _) = self.run(&["snapshot", "create", &self.work.to_string_lossy(), &name])?;
        Ok((time, name))
    }

    /// Waits for the first build of the name index, which a diff needs, and returns how long that took. Nothing may have
    /// changed since `snapshot`.
    pub fn await_index(&self, snapshot: &str) -> Result<Duration, Failure> {
        match self.run(&["diff", snapshot, "--name-status"])? {
            (time, changes) if changes.is_empty() => Ok(time),
            (_, changes) => Err(Failure::new(format!("diff reports changes in an unchanged directory: {changes}"))),
        }
    }

    /// Creates and mounts a branch of the working directory, and returns the command's time.
    pub fn branch(&self) -> Result<(Duration, Branch), Failure> {
        let name = self.new_name("branch");
        let at = MountPoint(self.directory.path().join(&name));
        let (dir, point) = (self.work.to_string_lossy(), at.0.to_string_lossy());
        let (time, _) = self.run(&["branch", "create", &dir, &name, "--at", &point])?;
        Ok((time, Branch { name, at }))
    }

    /// Unmounts and removes a branch.
    pub fn remove(&self, branch: Branch) -> Result<(), Failure> {
        self.run(&["branch", "rm", &branch.name]).map(drop)
    }

    /// The daemon's memory.
    pub fn memory(&self) -> Result<Memory, Failure> {
        let usage = self.subject.usage().filter(|usage| usage.rss_kib > 0);
        let usage = usage.ok_or_else(|| Failure::new("the daemon has exited"))?;
        Ok(Memory::from(usage))
    }

    fn new_name(&self, kind: &str) -> String {
        format!("{kind}-{}", self.names.replace(self.names.get() + 1))
    }
}

impl Drop for MountPoint {
    fn drop(&mut self) {
        // It may be unmounted already.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}
