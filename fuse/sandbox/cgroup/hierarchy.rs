//! Finds the directories of a process's cgroups.

use std::io;
use std::path::{Path, PathBuf};

use nix::unistd::Pid;

use super::Controller;
use super::group::read;

/// The cgroups of a process, and the mounts that show them.
pub(super) struct Hierarchies {
    /// The text of /proc/PID/cgroup.
    pub memberships: String,
    /// The text of /proc/self/mountinfo.
    pub mounts: String,
}

/// A cgroup in a mounted hierarchy.
#[derive(Debug, PartialEq)]
pub(super) struct Location {
    pub mount: PathBuf,
    pub dir: PathBuf,
}

impl Location {
    /// The cgroup and its visible ancestors, nearest first.
    pub fn ancestors(&self) -> impl Iterator<Item = &Path> {
        self.dir.ancestors().take_while(|dir| dir.starts_with(&self.mount))
    }
}

impl Hierarchies {
    pub fn of(process: Pid) -> io::Result<Hierarchies> {
        let memberships = read(Path::new(&format!("/proc/{process}/cgroup")))?;
        Ok(Hierarchies { memberships, mounts: read(Path::new("/proc/self/mountinfo"))? })
    }

    pub fn v1(&self, controller: Controller) -> Option<Location> {
        let is_listed = |list: &str| list.split(',').any(|name| name == controller.name());
        self.locate(self.path(is_listed)?, "cgroup", is_listed)
    }

    pub fn v2(&self) -> Option<Location> {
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
        let locations = self.mounts.lines().filter_map(|line| {
            let (mount, file_system) = line.split_once(" - ")?;
            let mut file_system = file_system.split(' ');
            if file_system.next()? != fs_type || !has_options(file_system.nth(1)?) {
                return None;
            }
            let mut fields = mount.split(' ').skip(3).map(|field| field.replace(r"\040", " ").replace(r"\134", r"\"));
            let below_root = path.strip_prefix(fields.next()?).ok()?;
            let mount = PathBuf::from(fields.next()?);
            Some(Location { dir: mount.components().chain(below_root.components()).collect(), mount })
        });
        // Other mounts are often read-only copies for containers.
        locations.min_by_key(|location| !location.mount.starts_with("/sys/fs/cgroup"))
    }
}
