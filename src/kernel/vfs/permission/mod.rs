//! The mode and ACL check that Linux makes before a FUSE request, for callers that do not come through Linux.

mod layer;

pub use layer::PermissionCheck;

use super::{FileSystem, OpenFlags, RequestContext};
use crate::error::{Error, Result};
use crate::fs::Attr;
use crate::model::{Acl, AclEntry, AclTag, Inode, InodeFlags, XATTR_ACL_ACCESS};

/// A set of permissions, in the bits of access(2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Access(pub u32);

impl Access {
    /// Read a file, or list a directory.
    pub const READ: Access = Access(4);
    /// Write a file.
    pub const WRITE: Access = Access(2);
    /// Execute a file, or search a directory.
    pub const EXECUTE: Access = Access(1);
    /// Add or remove a directory's entries.
    pub const CHANGE_ENTRIES: Access = Access(3);

    /// What opening a file with these flags needs.
    pub fn to_open(flags: OpenFlags) -> Access {
        Access(u32::from(flags.read) << 2 | u32::from(flags.write || flags.truncate) << 1)
    }

    fn is_within(self, bits: u32) -> bool {
        bits & self.0 == self.0
    }
}

/// Fails with [`Error::AccessDenied`] unless the file's mode and ACL grant `wanted`. `fs` supplies the ACL.
pub fn check_access(fs: &dyn FileSystem, ctx: &RequestContext, file: &Attr, wanted: Access) -> Result<()> {
    let inode = &file.inode;
    let is_granted = if ctx.is_root() {
        inode.is_dir() || wanted.0 & Access::EXECUTE.0 == 0 || inode.mode & 0o111 != 0
    } else if ctx.uid == inode.uid {
        wanted.is_within(inode.mode >> 6)
    } else {
        let entries = match access_acl(fs, ctx, file)? {
            Some(acl) => acl.entries().to_vec(),
            None => vec![AclEntry { tag: AclTag::GroupObj, perm: (inode.mode >> 3 & 7) as u16, id: 0 }],
        };
        grants(ctx, inode, &entries, wanted)
    };
    if is_granted { Ok(()) } else { Err(Error::AccessDenied) }
}

fn access_acl(fs: &dyn FileSystem, ctx: &RequestContext, file: &Attr) -> Result<Option<Acl>> {
    // Like Linux, ignore an ACL whose mask is empty.
    if !file.inode.flags.has(InodeFlags::ACL_ACCESS) || file.inode.mode & 0o070 == 0 {
        return Ok(None);
    }
    match fs.getxattr(ctx, file.node, XATTR_ACL_ACCESS) {
        Err(Error::NoAttribute) => Ok(None),
        value => Acl::parse(&value?),
    }
}

/// The algorithm of acl(5) for anybody but the owner. The mode's group bits are the mask. If the caller's groups are
/// unknown, access must be granted whichever they are.
fn grants(ctx: &RequestContext, inode: &Inode, entries: &[AclEntry], wanted: Access) -> bool {
    let allows = |entry: &AclEntry| wanted.is_within(u32::from(entry.perm) & inode.mode >> 3);
    if let Some(entry) = entries.iter().find(|entry| entry.tag == AclTag::User && entry.id == ctx.uid) {
        return allows(entry);
    }
    let mut may_be_excluded = false;
    for entry in entries {
        let is_member = match entry.tag {
            AclTag::GroupObj => ctx.in_group(inode.gid),
            AclTag::Group => ctx.in_group(entry.id),
            _ => continue,
        };
        if is_member == Some(true) && allows(entry) {
            return true;
        }
        may_be_excluded |= is_member != Some(false) && !allows(entry);
    }
    !may_be_excluded && wanted.is_within(inode.mode)
}
