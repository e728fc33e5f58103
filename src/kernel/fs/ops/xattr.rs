//! Operations on extended attributes, and validation of their namespaces.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::command::{Command, SmallBytes};
use crate::error::{Error, Result};
use crate::fs::{Caller, NexusFs, XattrFlags, existing_inode};
use crate::ids::FileId;
use crate::machine::{MAX_XATTR_BYTES, MAX_XATTR_NAME_BYTES};
use crate::model::{FileKind, Inode, InodeFlags, XATTR_ACL_ACCESS, XATTR_ACL_DEFAULT, keys};
use crate::ports::metastore::Table;

/// A virtual attribute: the bytes of a file that have not been uploaded yet. Like computed attributes on other file
/// systems, it is not listed.
const XATTR_PENDING: &[u8] = b"nexus.pending";
/// Linux queries this on almost every write, and it is rarely set.
pub(crate) const XATTR_CAPABILITY: &[u8] = b"security.capability";
/// An inode with none of these flags has no extended attributes.
const ANY: u32 = InodeFlags::XATTR.0 | InodeFlags::ACL_ACCESS.0 | InodeFlags::ACL_DEFAULT.0 | InodeFlags::CAPABILITY.0;

/// The namespace of a validated attribute name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Namespace {
    User,
    Trusted,
    Security,
    AclAccess,
    AclDefault,
}

impl Namespace {
    fn of(name: &[u8]) -> Result<Namespace> {
        if name.is_empty() || name.len() > MAX_XATTR_NAME_BYTES {
            return Err(Error::Range);
        }
        if name.contains(&0) {
            return Err(Error::Invalid);
        }
        let of_prefix = |prefix: &[u8], namespace| {
            name.strip_prefix(prefix).map(|rest| if rest.is_empty() { Err(Error::Invalid) } else { Ok(namespace) })
        };
        if name == XATTR_ACL_ACCESS {
            return Ok(Namespace::AclAccess);
        }
        if name == XATTR_ACL_DEFAULT {
            return Ok(Namespace::AclDefault);
        }
        of_prefix(b"user.", Namespace::User)
            .or_else(|| of_prefix(b"trusted.", Namespace::Trusted))
            .or_else(|| of_prefix(b"security.", Namespace::Security))
            .unwrap_or(Err(Error::NotSupported))
    }

    fn is_acl(self) -> bool {
        matches!(self, Namespace::AclAccess | Namespace::AclDefault)
    }

    /// Returns the inode flag that is always set if the attribute exists.
    fn flag(self, name: &[u8]) -> InodeFlags {
        match self {
            Namespace::AclAccess => InodeFlags::ACL_ACCESS,
            Namespace::AclDefault => InodeFlags::ACL_DEFAULT,
            Namespace::Security if name == XATTR_CAPABILITY => InodeFlags::CAPABILITY,
            Namespace::User | Namespace::Trusted | Namespace::Security => InodeFlags::XATTR,
        }
    }

    /// Rejects changes to an attribute that this file type cannot have.
    fn check_change(self, inode: &Inode) -> Result<()> {
        let file_or_dir = matches!(inode.kind, FileKind::Regular | FileKind::Directory);
        match self {
            Namespace::User if !file_or_dir => Err(Error::NotPermitted),
            Namespace::AclAccess | Namespace::AclDefault if inode.kind == FileKind::Symlink => Err(Error::NotSupported),
            Namespace::User
            | Namespace::Trusted
            | Namespace::Security
            | Namespace::AclAccess
            | Namespace::AclDefault => Ok(()),
        }
    }
}

impl NexusFs {
    /// Sets an extended attribute.
    pub fn setxattr(&self, file: FileId, name: &[u8], value: &[u8], flags: XattrFlags) -> Result<()> {
        self.writable()?;
        let namespace = Namespace::of(name)?;
        if value.len() > MAX_XATTR_BYTES {
            return Err(Error::TooLong);
        }
        let (zone, ino) = self.router.resolve(file)?;
        let inode = existing_inode(&*zone, ino)?;
        namespace.check_change(&inode)?;
        if namespace == Namespace::AclDefault && !inode.is_dir() {
            return Err(Error::AccessDenied);
        }
        let command = Command::SetXattr {
            ino,
            name: SmallBytes::from(name),
            value: value.to_vec(),
            mode: flags.mode,
            kill_setgid: flags.kill_setgid,
            now: zone.now(),
        };
        self.authorship.propose(&*zone, command).map(|_| ())
    }

    /// Returns the value of an extended attribute.
    pub fn getxattr(&self, file: FileId, name: &[u8]) -> Result<Bytes> {
        if name == XATTR_PENDING {
            return Ok(self.pending_upload_bytes(file)?.to_string().into());
        }
        let namespace = Namespace::of(name)?;
        let (zone, ino) = self.router.resolve(file)?;
        let inode = existing_inode(&*zone, ino)?;
        if namespace.is_acl() && inode.kind == FileKind::Symlink {
            return Err(Error::NotSupported);
        }
        if !inode.flags.has(namespace.flag(name)) {
            return Err(Error::NoAttribute);
        }
        let mut value = None;
        zone.read(&mut |state| {
            value = state.get(Table::Xattr, &keys::xattr(ino, name))?;
            Ok(())
        })?;
        value.ok_or(Error::NoAttribute)
    }

    /// Returns the names of all extended attributes, each followed by NUL, as listxattr(2) does. Only the superuser
    /// sees `trusted.` names.
    pub fn listxattr(&self, caller: &Caller, file: FileId) -> Result<Vec<u8>> {
        let (zone, ino) = self.router.resolve(file)?;
        let mut names = Vec::new();
        if existing_inode(&*zone, ino)?.flags.0 & ANY == 0 {
            return Ok(names);
        }
        let (start, end) = keys::prefix(ino.0);
        zone.read(&mut |state| {
            names.clear();
            state.try_scan(Table::Xattr, &start, &end, &mut |key, _| {
                let name = keys::parse_xattr_name(key)?;
                if caller.uid == 0 || !name.starts_with(b"trusted.") {
                    names.extend_from_slice(name);
                    names.push(0);
                }
                Ok(ControlFlow::Continue(()))
            })
        })?;
        Ok(names)
    }

    /// Removes an extended attribute.
    pub fn removexattr(&self, file: FileId, name: &[u8]) -> Result<()> {
        self.writable()?;
        let namespace = Namespace::of(name)?;
        let (zone, ino) = self.router.resolve(file)?;
        namespace.check_change(&existing_inode(&*zone, ino)?)?;
        let command = Command::RemoveXattr { ino, name: SmallBytes::from(name), now: zone.now() };
        self.authorship.propose(&*zone, command).map(|_| ())
    }
}
