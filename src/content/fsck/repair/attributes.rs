//! Repairs symlink targets, extended attributes and ACLs.

use bytes::Bytes;
use nexus_kernel::model::{Acl, FileKind, InodeFlags, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT};

use super::Repair;

/// The replacement for a lost symlink target.
pub(in crate::fsck) const LOST_TARGET: &[u8] = b"#lost";
/// The mode bits that hold an access ACL's mask. Without the ACL they would become the group's permissions.
const GROUP_BITS: u32 = 0o070;

impl Repair {
    pub(super) fn attributes(&mut self) {
        self.targets();
        self.xattrs();
    }

    fn targets(&mut self) {
        let inodes = &self.model.inodes;
        let is_link = |ino: &u64| inodes.get(ino).is_some_and(|inode| inode.kind == FileKind::Symlink);
        let stray: Vec<u64> = self.model.symlinks.keys().copied().filter(|ino| !is_link(ino)).collect();
        let links: Vec<u64> = inodes.keys().copied().filter(is_link).collect();
        for ino in stray {
            if let Some(target) = self.model.symlinks.remove(&ino) {
                let shown = String::from_utf8_lossy(&target).into_owned();
                self.report(format_args!("inode {ino}: not a symlink; removed its target {shown:?}"));
            }
        }
        for ino in links {
            let len = match self.model.symlinks.get(&ino) {
                Some(target) => target.len(),
                None => {
                    self.model.symlinks.insert(ino, Bytes::from_static(LOST_TARGET));
                    self.report(format_args!("{}: its target is lost; set it to \"#lost\"", self.path(ino)));
                    LOST_TARGET.len()
                }
            };
            if let Some(inode) = self.model.inodes.get_mut(&ino)
                && inode.size != len as u64
            {
                inode.size = len as u64;
                self.report(format_args!("symlink {ino}: set its size to the target's length, {len} bytes"));
            }
        }
    }

    fn xattrs(&mut self) {
        let all: Vec<(u64, Bytes)> = self.model.xattrs.keys().cloned().collect();
        for (ino, name) in all {
            let shown = String::from_utf8_lossy(&name).into_owned();
            let flag = match &*name {
                XATTR_ACL_ACCESS => InodeFlags::ACL_ACCESS,
                XATTR_ACL_DEFAULT => InodeFlags::ACL_DEFAULT,
                b"security.capability" => InodeFlags::CAPABILITY,
                _ => InodeFlags::XATTR,
            };
            let is_acl = flag == InodeFlags::ACL_ACCESS || flag == InodeFlags::ACL_DEFAULT;
            let key = (ino, name);
            let readable = self.model.xattrs.get(&key).is_some_and(|value| matches!(Acl::parse(value), Ok(Some(_))));
            let Some(inode) = self.model.inodes.get_mut(&ino) else {
                self.model.xattrs.remove(&key);
                self.report(format_args!("removed attribute {shown:?} of inode {ino}, which does not exist"));
                continue;
            };
            if is_acl && !readable {
                // The flag is cleared below.
                self.model.xattrs.remove(&key);
                self.report(format_args!("inode {ino}: removed {shown}, which is not a valid ACL"));
            } else if !inode.flags.has(flag) {
                inode.flags.set(flag, true);
                self.report(format_args!("inode {ino}: set the flag for its attribute {shown:?}"));
            }
        }
        let acls = [(InodeFlags::ACL_ACCESS, XATTR_ACL_ACCESS), (InodeFlags::ACL_DEFAULT, XATTR_ACL_DEFAULT)];
        let mut lost = Vec::new();
        for (ino, inode) in &mut self.model.inodes {
            for (flag, name) in acls {
                if inode.flags.has(flag) && !self.model.xattrs.contains_key(&(*ino, Bytes::from_static(name))) {
                    inode.flags.set(flag, false);
                    // Losing the ACL must not grant anyone more access.
                    if flag == InodeFlags::ACL_ACCESS {
                        inode.mode &= !GROUP_BITS;
                    }
                    lost.push((*ino, String::from_utf8_lossy(name)));
                }
            }
        }
        for (ino, name) in lost {
            self.report(format_args!("{}: lost its {name}; review its permissions", self.path(ino)));
        }
    }
}
