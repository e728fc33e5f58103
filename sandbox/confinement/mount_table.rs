//! Finds every place at which a file or a type of file system is mounted.

use std::io;
use std::path::{Path, PathBuf};

use nexus_mountinfo::{Mount, MountInfo};
use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags};

/// The mounts of this process's namespace.
pub(crate) struct MountTable(Vec<Mount>);

impl MountTable {
    pub(crate) fn read() -> io::Result<MountTable> {
        let table = MountInfo::read()?;
        // A mount that is missing from the table could show what the sandbox must hide.
        if table.malformed_lines > 0 {
            return Err(io::Error::other("a line is malformed"));
        }
        Ok(MountTable(table.mounts))
    }

    /// The mount points of a type of file system.
    pub(crate) fn of_type(&self, fs_type: &str) -> impl Iterator<Item = PathBuf> {
        self.0.iter().filter(move |mount| mount.fs_type == fs_type).map(|mount| mount.target.clone())
    }

    /// The mount points at and beneath `dir`.
    pub(crate) fn beneath(&self, dir: &Path) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|mount| mount.target.as_path()).filter(move |target| target.starts_with(dir))
    }

    /// The other paths at which the canonical `path`, or a part of it, appears.
    pub(crate) fn aliases(&self, path: &Path) -> Vec<PathBuf> {
        let mount_id = |path: &Path| stat(path).ok().map(|stat| stat.stx_mnt_id);
        let Some(own) = mount_id(path).and_then(|id| self.0.iter().find(|mount| mount.id == id)) else {
            return Vec::new();
        };
        let in_file_system = own.root.join(path.strip_prefix(&own.target).unwrap_or(path));
        let alias_in = |other: &Mount| {
            let alias: PathBuf = match in_file_system.strip_prefix(&other.root) {
                Ok(rest) => other.target.components().chain(rest.components()).collect(),
                Err(_) if other.root.starts_with(&in_file_system) => other.target.clone(),
                Err(_) => return None,
            };
            // Another mount may cover it.
            (mount_id(&alias) == Some(other.id)).then_some(alias)
        };
        self.0.iter().filter(|other| other.device == own.device && other.id != own.id).filter_map(alias_in).collect()
    }
}

/// Examines `path` without asking its file system, whose server may be dead or another user's.
fn stat(path: &Path) -> rustix::io::Result<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    rustix::fs::statx(CWD, path, flags, StatxFlags::empty())
}

/// The type of `path`. The root of another user's FUSE mount tells none, and counts as a directory.
pub(crate) fn file_type(path: &Path) -> rustix::io::Result<FileType> {
    match FileType::from_raw_mode(stat(path)?.stx_mode.into()) {
        FileType::Unknown => Ok(FileType::Directory),
        known => Ok(known),
    }
}
