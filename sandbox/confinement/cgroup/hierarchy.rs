//! Finds the directories of a process's cgroups.

use std::io;
use std::path::{Path, PathBuf};

use nexus_mountinfo::{Mount, MountInfo};
use nix::unistd::Pid;

use super::Controller;
use super::group::read;

/// The cgroups of a process, and the mounts that show them.
pub(super) struct Hierarchies {
    /// The text of /proc/PID/cgroup.
    pub memberships: String,
    /// The mounts of this process.
    pub mounts: Vec<Mount>,
}

/// A cgroup in a mounted hierarchy.
#[derive(Debug, PartialEq)]
pub(super) struct Location {
    pub mount: PathBuf,
    pub dir: PathBuf,
}

impl Location {
    /// The cgroup and its visible ancestors, nearest first.
    pub(super) fn ancestors(&self) -> impl Iterator<Item = &Path> {
        self.dir.ancestors().take_while(|dir| dir.starts_with(&self.mount))
    }
}

impl Hierarchies {
    pub(super) fn of(process: Pid) -> io::Result<Hierarchies> {
        let memberships = read(Path::new(&format!("/proc/{process}/cgroup")))?;
        let table = MountInfo::read()
            .map_err(|error| io::Error::new(error.kind(), format!("failed to read the mount table: {error}")))?;
        Ok(Hierarchies { memberships, mounts: table.mounts })
    }

    pub(super) fn v1(&self, controller: Controller) -> Option<Location> {
        let is_listed = |list: &str| list.split(',').any(|name| name == controller.name());
        self.locate(self.path(is_listed)?, "cgroup", is_listed)
    }

    pub(super) fn v2(&self) -> Option<Location> {
        self.locate(self.path(str::is_empty)?, "cgroup2", |_| true)
    }

    fn path(&self, has_controllers: impl Fn(&str) -> bool) -> Option<&Path> {
        let path = self.memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            has_controllers(controllers).then_some(Path::new(path))
        })?;
        // Such a cgroup is outside this cgroup namespace.
        (!path.starts_with("/..")).then_some(path)
    }

    fn locate(&self, path: &Path, fs_type: &str, has_options: impl Fn(&str) -> bool) -> Option<Location> {
        let locations = self.mounts.iter().filter_map(|mount| {
            if mount.fs_type != fs_type || !has_options(mount.super_options.as_str()) {
                return None;
            }
            let below_root = path.strip_prefix(&mount.root).ok()?;
            let dir = mount.target.components().chain(below_root.components()).collect();
            Some(Location { mount: mount.target.clone(), dir })
        });
        // Other mounts are often read-only copies for containers.
        locations.min_by_key(|location| !location.mount.starts_with("/sys/fs/cgroup"))
    }
}
