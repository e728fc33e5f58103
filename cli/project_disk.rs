//! Says how the file system of a project affects a run, for `doctor` and `run --explain`.

use std::path::Path;

use nexus_hostfs::HostTraits;
use nexus_kernel::util::text::printable;
use nexus_mountinfo::MountInfo;

pub(crate) struct ProjectDisk {
    /// As the mount table has it.
    pub fs_type: String,
    traits: HostTraits,
    pub ignores_case: bool,
}

impl ProjectDisk {
    /// Returns the type of the file system that has a canonical path, without touching it.
    pub(crate) fn type_at(dir: &Path) -> Option<String> {
        let around = MountInfo::read().ok()?.mounts.into_iter().filter(|mount| dir.starts_with(&mount.target));
        // Of several mounts at one path, this takes the last, which is on top.
        around.max_by_key(|mount| mount.target.components().count()).map(|mount| mount.fs_type)
    }

    pub(crate) fn examine(dir: &Path) -> Option<ProjectDisk> {
        let fs_type = ProjectDisk::type_at(dir)?;
        Some(ProjectDisk { fs_type, traits: HostTraits::at(dir)?, ignores_case: HostTraits::ignores_case(dir) })
    }

    pub(crate) fn describe(&self) -> String {
        let mut text = printable(&self.fs_type).to_string();
        text += match self.traits.is_local {
            true => ", where a run sees the changes of others at once",
            false => ", where a run sees the changes of others within a second, and is slower",
        };
        if !self.traits.keeps_birth {
            text += "; files are told apart without their birth times";
        }
        if self.ignores_case {
            text += "; it ignores case, so no file can be hidden or protected";
        }
        text
    }
}
