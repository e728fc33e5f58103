//! [`Owners`]: translates between the user and group ids that a zone stores and those of this machine.
//!
//! Other members choose what is stored, so a translated file must never carry a privilege: its setuid and setgid bits,
//! its capabilities and its device number are hidden.

use std::sync::Arc;

use crate::command::NewKind;
use crate::error::{Error, Result};
use crate::model::mode::{S_ISGID, S_ISUID};
use crate::model::{Acl, AclEntry, AclTag, Inode, InodeFlags};

/// The id that stands for a user or group that this machine does not have. It is not that of `nobody`, because
/// programs run as that user and would get the owner's rights.
const UNKNOWN_ID: u32 = u32::MAX - 1;

/// Whether an id is that of a user or of a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum IdKind {
    /// A user id.
    User,
    /// A group id.
    Group,
}

/// A mapping between a zone's ids and this machine's. Implementors guarantee that `to_local` undoes `to_stored`.
pub trait IdMap: Send + Sync {
    /// The local id of a stored one, or `None` if this machine has no such user or group.
    fn to_local(&self, kind: IdKind, stored: u32) -> Option<u32>;

    /// The stored id of a local one. May propose a command.
    fn to_stored(&self, kind: IdKind, local: u32) -> Result<u32>;
}

/// Who owns a zone's files on this machine, if the stored ids do not apply as they are.
#[derive(Clone)]
pub enum Owners {
    /// One user and group own every file, and ACL entries for others do not apply.
    Sole {
        /// The owner.
        uid: u32,
        /// The group.
        gid: u32,
    },
    /// Each id is translated.
    Mapped(Arc<dyn IdMap>),
}

impl Owners {
    /// An inode as this machine sees it.
    pub(crate) fn show(&self, stored: Inode) -> Inode {
        let (uid, gid) = (self.owner(IdKind::User, stored.uid), self.owner(IdKind::Group, stored.gid));
        let mut inode = Inode { uid, gid, mode: Owners::safe_mode(stored.mode, stored.is_dir()), rdev: 0, ..stored };
        inode.flags.set(InodeFlags::CAPABILITY, false);
        inode
    }

    /// `mode` without the bits that would run a program as its owner or group.
    pub(crate) fn safe_mode(mode: u32, is_dir: bool) -> u32 {
        if is_dir { mode } else { mode & !(S_ISUID | S_ISGID) }
    }

    /// Rejects device nodes, except whiteouts, which lead to no device.
    pub(crate) fn check_kind(kind: &NewKind) -> Result<()> {
        match kind {
            NewKind::CharDevice(1..) | NewKind::BlockDevice(_) => Err(Error::NotPermitted),
            _ => Ok(()),
        }
    }

    /// The id to store in a file that `local` creates.
    pub(crate) fn creator(&self, kind: IdKind, local: u32) -> Result<u32> {
        match self {
            // Builds without the mapping show this id.
            Owners::Sole { .. } => Ok(local),
            Owners::Mapped(map) => map.to_stored(kind, local),
        }
    }

    /// The id to store for a chown from `stored` to the local id `wanted`. `None` leaves it as it is.
    pub(crate) fn chown(&self, kind: IdKind, stored: u32, wanted: Option<u32>) -> Result<Option<u32>> {
        match (self, wanted.filter(|wanted| *wanted != self.owner(kind, stored))) {
            (_, None) => Ok(None),
            (Owners::Sole { .. }, Some(_)) => Err(Error::NotPermitted),
            (Owners::Mapped(map), Some(wanted)) => map.to_stored(kind, wanted).map(Some),
        }
    }

    /// An ACL as this machine sees it: without the entries of users and groups that it does not have.
    pub(crate) fn show_acl(&self, stored: &Acl) -> Result<Acl> {
        Acl::from_entries(stored.entries().iter().filter_map(|entry| self.show_entry(entry)).collect())
    }

    /// The ACL to store in place of `old`. The entries that this machine cannot see are kept, unless `wanted` is
    /// equivalent to mode bits.
    pub(crate) fn store_acl(&self, wanted: &Acl, old: Option<&Acl>) -> Result<Acl> {
        let store = |entry: &AclEntry| match (self, id_kind(entry)) {
            (_, None) => Ok(*entry),
            (Owners::Sole { .. }, Some(_)) => Err(Error::NotSupported),
            (Owners::Mapped(map), Some(kind)) => Ok(AclEntry { id: map.to_stored(kind, entry.id)?, ..*entry }),
        };
        let mut entries = wanted.entries().iter().map(store).collect::<Result<Vec<_>>>()?;
        let old = old.filter(|_| !wanted.is_minimal()).map(Acl::entries).unwrap_or_default();
        entries.extend(old.iter().filter(|entry| self.show_entry(entry).is_none()));
        Acl::from_entries(entries)
    }

    fn owner(&self, kind: IdKind, stored: u32) -> u32 {
        match (self, kind) {
            (Owners::Sole { uid, .. }, IdKind::User) => *uid,
            (Owners::Sole { gid, .. }, IdKind::Group) => *gid,
            (Owners::Mapped(map), _) => map.to_local(kind, stored).unwrap_or(UNKNOWN_ID),
        }
    }

    fn show_entry(&self, entry: &AclEntry) -> Option<AclEntry> {
        match (self, id_kind(entry)) {
            (_, None) => Some(*entry),
            (Owners::Sole { .. }, Some(_)) => None,
            (Owners::Mapped(map), Some(kind)) => map.to_local(kind, entry.id).map(|id| AclEntry { id, ..*entry }),
        }
    }
}

/// The kind of id that an ACL entry names, if it names one.
pub fn id_kind(entry: &AclEntry) -> Option<IdKind> {
    match entry.tag {
        AclTag::User => Some(IdKind::User),
        AclTag::Group => Some(IdKind::Group),
        AclTag::UserObj | AclTag::GroupObj | AclTag::Mask | AclTag::Other => None,
    }
}
