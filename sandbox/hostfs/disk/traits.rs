//! [`HostTraits`]: how the file system of a project differs from ext4.

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use parking_lot::RwLock;
use rustix::fs::{AtFlags, StatxFlags};

/// The magic numbers of statfs(2).
const EXT4: u32 = 0xEF53;
const XFS: u32 = 0x5846_5342;
const BTRFS: u32 = 0x9123_683E;
const TMPFS: u32 = 0x0102_1994;
const F2FS: u32 = 0xF2F5_2010;
const ZFS: u32 = 0x2FC1_2FC1;
const BCACHEFS: u32 = 0xCA45_1A4E;
const OVERLAYFS: u32 = 0x794C_7630;
const FAT: u32 = 0x4D44;
const EXFAT: u32 = 0x2011_BAB0;

/// The ids of the mounts whose birth times can change, among those of all directories that have been examined.
static MOUNTS_WITH_REBIRTH: RwLock<Vec<u64>> = RwLock::new(Vec::new());

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HostTraits {
    /// No other machine or mount can change it, so inotify reports all changes.
    pub is_local: bool,
    /// A file keeps its birth time. On overlayfs, the first change of a file from a lower layer makes a copy.
    pub keeps_birth: bool,
    /// It may give a new file an extended attribute by itself, as NFS 4 does with its ACL, and Btrfs for compression.
    pub adds_xattrs: bool,
    magic: u32,
}

impl HostTraits {
    /// Examines the file system of an open directory. One that does not answer counts as unknown.
    pub fn of(dir: impl AsFd) -> HostTraits {
        let magic = rustix::fs::fstatfs(&dir).map_or(0, |stats| stats.f_type as u32);
        let keeps_birth = magic != OVERLAYFS;
        if let Ok(status) = rustix::fs::statx(&dir, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID) {
            // Linux reuses the ids of mounts that are gone.
            let mut mounts = MOUNTS_WITH_REBIRTH.write();
            mounts.retain(|id| *id != status.stx_mnt_id);
            mounts.extend((!keeps_birth).then_some(status.stx_mnt_id));
        }
        HostTraits {
            is_local: [EXT4, XFS, BTRFS, TMPFS, F2FS, ZFS, BCACHEFS, OVERLAYFS].contains(&magic),
            keeps_birth,
            adds_xattrs: ![EXT4, XFS, TMPFS].contains(&magic),
            magic,
        }
    }

    /// Like [`HostTraits::of`], by the directory's path.
    pub fn at(dir: &Path) -> Option<HostTraits> {
        std::fs::File::open(dir).ok().map(HostTraits::of)
    }

    /// Whether a directory finds its entries under other spellings, such as `.Env` for `.env`. That can differ between the
    /// directories of one file system. It writes nothing, so the nearest directory that has a name with a letter decides.
    pub fn ignores_case(dir: &Path) -> bool {
        let tried = finds_other_spelling(dir).or_else(|| {
            let is_fat = HostTraits::at(dir).is_some_and(|traits| [FAT, EXFAT].contains(&traits.magic));
            if is_fat { Some(true) } else { dir.ancestors().skip(1).find_map(finds_other_spelling) }
        });
        tried.unwrap_or(false)
    }
}

/// Whether the birth times on the mount with this id tell its files apart.
pub(super) fn keeps_birth(mount_id: u64) -> bool {
    !MOUNTS_WITH_REBIRTH.read().contains(&mount_id)
}

/// Looks up one entry with the case of its letters swapped. Returns `None` if no entry has a letter.
fn finds_other_spelling(dir: &Path) -> Option<bool> {
    let names = || dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name());
    let name = names().find(|name| name.as_bytes().iter().any(u8::is_ascii_alphabetic))?;
    let swap = |byte: &u8| if byte.is_ascii_alphabetic() { byte ^ 0x20 } else { *byte };
    let swapped: Vec<u8> = name.as_bytes().iter().map(swap).collect();
    let swapped = OsStr::from_bytes(&swapped);
    Some(dir.join(swapped).symlink_metadata().is_ok() && names().all(|name| name != swapped))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_files_that_differ_in_case_are_not_one_with_two_spellings() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["readme", "README"] {
            std::fs::write(dir.path().join(name), "").unwrap();
            assert!(!HostTraits::ignores_case(dir.path()));
        }
    }
}
