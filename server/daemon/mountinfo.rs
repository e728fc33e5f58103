//! Finds the mounts of Nexus in the Linux mount table.

use std::io;
use std::path::{Path, PathBuf};

use nexus_mountinfo::{Mount, MountInfo};
use rustix::mount::MountFlags;

/// File system type of every mount, as /proc/mounts shows it.
pub const FS_TYPE: &str = "fuse.nexus";

/// File system type of a bucket that is attached to a mount.
pub const ATTACHED_TYPE: &str = "fuse.nexus-attached";

/// File system type of a zone that is mounted inside a mount.
pub const ZONE_TYPE: &str = "fuse.nexus-zone";

/// File system type of a mounted branch.
pub const BRANCH_TYPE: &str = "fuse.nexus-branch";

/// File system type of a mount of a server's files.
pub const REMOTE_TYPE: &str = "fuse.nexus-remote";

/// One line of the mount table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Device number of the mounted file system.
    pub device: (u32, u32),
    /// Where it is mounted.
    pub target: PathBuf,
    /// Options of this mount.
    pub options: String,
    /// File system type, with its subtype.
    pub fs_type: String,
    /// What is mounted: the volume's name.
    pub source: String,
    /// Options of the file system.
    pub super_options: String,
}

impl Entry {
    fn of(mount: Mount) -> Entry {
        let Mount { device, target, options, fs_type, source, super_options, .. } = mount;
        Entry { device, target, options, fs_type, source, super_options }
    }

    /// Whether this is a mount of a Nexus volume.
    pub fn is_nexus(&self) -> bool {
        self.fs_type == FS_TYPE
    }

    /// Whether this is a mount of a Nexus volume, zone, branch or attached bucket.
    pub fn is_ours(&self) -> bool {
        self.is_nexus() || [ATTACHED_TYPE, ZONE_TYPE, BRANCH_TYPE].contains(&self.fs_type.as_str())
    }

    /// Whether this is a mount of a server's files.
    pub fn is_remote(&self) -> bool {
        self.fs_type == REMOTE_TYPE
    }

    /// Whether any Nexus daemon has mounted this, be it that of a volume or a client.
    pub fn is_ours_or_remote(&self) -> bool {
        self.is_ours() || self.is_remote()
    }

    /// Whether this is a nested mount of a zone.
    pub fn is_zone(&self) -> bool {
        self.fs_type == ZONE_TYPE
    }

    /// Whether this is a mount of a branch.
    pub fn is_branch(&self) -> bool {
        self.fs_type == BRANCH_TYPE
    }

    /// Whether Linux checks permissions on this mount. It does not with `root_only`.
    pub fn checks_permissions(&self) -> bool {
        self.super_options.split(',').any(|word| word == "default_permissions")
    }

    /// Whether the mount is read-only.
    pub fn is_read_only(&self) -> bool {
        self.words().any(|word| word == "ro")
    }

    /// Its mount(2) flags.
    pub fn flags(&self) -> MountFlags {
        self.words().fold(MountFlags::empty(), |flags, word| {
            flags
                | match word {
                    "ro" => MountFlags::RDONLY,
                    "nosuid" => MountFlags::NOSUID,
                    "nodev" => MountFlags::NODEV,
                    "nosymfollow" => MountFlags::NOSYMFOLLOW,
                    "noexec" => MountFlags::NOEXEC,
                    "noatime" => MountFlags::NOATIME,
                    "nodiratime" => MountFlags::NODIRATIME,
                    "relatime" => MountFlags::RELATIME,
                    "sync" => MountFlags::SYNCHRONOUS,
                    "dirsync" => MountFlags::DIRSYNC,
                    _ => MountFlags::empty(),
                }
        })
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        self.options.split(',').chain(self.super_options.split(','))
    }
}

/// All mounts that this process can see, the oldest first.
pub fn mounts() -> io::Result<Vec<Entry>> {
    Ok(MountInfo::read()?.mounts.into_iter().map(Entry::of).collect())
}

/// All mounts of Nexus volumes, the oldest first.
pub fn nexus_mounts() -> io::Result<Vec<Entry>> {
    Ok(mounts()?.into_iter().filter(Entry::is_nexus).collect())
}

/// The topmost mount on `target`, which must be a canonical path.
pub fn mount_at(target: &Path) -> io::Result<Option<Entry>> {
    Ok(mounts()?.into_iter().rev().find(|entry| entry.target == target))
}

/// The mount that contains the canonical `path`: the deepest, and the newest of those on the same mount point.
pub fn containing(path: &Path) -> io::Result<Option<Entry>> {
    let over = mounts()?.into_iter().filter(|entry| path.starts_with(&entry.target));
    Ok(over.max_by_key(|entry| entry.target.components().count()))
}

/// The mount point of a volume or branch that contains `path`. `planned` counts as one.
pub fn mount_around(path: &Path, planned: Option<&Path>) -> Option<PathBuf> {
    let table = mounts().unwrap_or_default();
    let ours = table.iter().filter(|entry| entry.is_nexus() || entry.is_branch());
    ours.map(|entry| entry.target.as_path()).chain(planned).find(|mount| path.starts_with(mount)).map(Path::to_owned)
}

/// Whether the canonical `path` is below the mount point of a Nexus volume, zone, branch or bucket.
pub fn is_inside_ours(path: &Path) -> bool {
    path.parent().and_then(|parent| containing(parent).ok()?).is_some_and(|around| around.is_ours())
}

/// The directory of its file system that a mount shows, without the leading slash. It is empty except in a bind mount.
pub fn bound_directory(entry: &Entry) -> Option<PathBuf> {
    let table = MountInfo::read().ok()?;
    let mount = table.mounts.into_iter().rfind(|mount| Entry::of(mount.clone()) == *entry)?;
    Some(mount.root.strip_prefix("/").ok()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_with_and_without_tags() {
        let text = b"22 1 254:0 / / rw,relatime shared:1 master:2 - ext4 /dev/vda rw,discard\n\
                     40 22 0:35 / /mnt/a\\040b\\134c ro,nosuid,nodev,relatime - fuse.nexus my\\040vol ro,sync,user_id=0\n\
                     garbage line\n\
                     41 22 0:x / /bad rw - tmpfs tmpfs rw\n";
        let entries: Vec<Entry> = MountInfo::parse(text).mounts.into_iter().map(Entry::of).collect();
        assert_eq!(entries.len(), 2);
        assert_eq!(entries[0].fs_type, "ext4");
        assert_eq!(entries[0].device, (254, 0));
        let ours = &entries[1];
        assert!(ours.is_nexus() && ours.is_read_only());
        assert_eq!(ours.target, Path::new("/mnt/a b\\c"));
        assert_eq!(ours.source, "my vol");
        let flags = MountFlags::RDONLY
            | MountFlags::NOSUID
            | MountFlags::NODEV
            | MountFlags::RELATIME
            | MountFlags::SYNCHRONOUS;
        assert_eq!(ours.flags(), flags);
    }

    #[test]
    fn this_machines_mounts_parse() {
        let mounts = mounts().unwrap();
        assert!(mounts.iter().any(|entry| entry.target == Path::new("/proc") && entry.fs_type == "proc"));
        assert_eq!(mount_at(Path::new("/proc/self")).unwrap(), None);
    }
}
