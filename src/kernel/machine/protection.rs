//! Sets and enforces the immutable and append-only attributes.
//!
//! They are enforced here because only the state machine orders a change against a concurrent `chattr` on
//! another member, and because Linux does not enforce them for FUSE file systems.

use crate::command::{AttrChange, Command, Outcome, RangeOp};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::machine::txn::Txn;
use crate::model::{self, FileKind, Inode, Protection, keys};
use crate::ports::clock::Timestamp;
use crate::ports::metastore::{MetaRead, Table};

/// Key in the `sys` table: the command version that a build needs to apply this zone's commands correctly.
pub const REQUIRED_VERSION_KEY: &str = "required-version";
/// What a zone without that key requires.
const BASE_VERSION: u8 = 10;
/// The command version that introduced protection.
pub(crate) const PROTECTION_VERSION: u8 = 11;

/// The command version that a new member must know, at most, to join a zone with this state. It rises only when
/// the zone starts to use a newer feature, so that older builds can join until then.
pub fn required_version(state: &dyn MetaRead) -> Result<u8> {
    let stored = state.get(Table::Sys, &keys::sys(REQUIRED_VERSION_KEY))?;
    stored.map_or(Ok(BASE_VERSION), |bytes| model::decode("required version", &bytes))
}

impl Txn<'_> {
    pub(super) fn set_protection(&mut self, ino: Ino, protection: Protection, now: Timestamp) -> Result<Outcome> {
        let mut inode = self.inode(ino)?;
        if !matches!(inode.kind, FileKind::Regular | FileKind::Directory) {
            return Err(Error::NotSupported);
        }
        inode.set_protection(protection);
        inode.ctime = now;
        self.put_inode(ino, Some(inode));
        self.require_version(PROTECTION_VERSION)?;
        Ok(Outcome { inode: Some((ino, inode)), ..Outcome::default() })
    }

    pub(super) fn require_version(&mut self, version: u8) -> Result<()> {
        if required_version(self)? < version {
            self.put(Table::Sys, keys::sys(REQUIRED_VERSION_KEY), model::encode(&version)?);
        }
        Ok(())
    }

    /// Rejects a command that the protection of the inodes it names forbids. Inodes that a command reaches by name
    /// are checked with [`unprotected`] once they are found; each range of a write is checked as it is applied.
    pub(super) fn check_protection(&mut self, command: &Command) -> Result<()> {
        let mut check = |ino: &Ino, appends: bool| match self.find_inode(*ino)?.map(|inode| inode.protection()) {
            Some(found) if found.immutable || found.append_only && !appends => Err(Error::NotPermitted),
            _ => Ok(()),
        };
        match command {
            Command::Create { parent, .. } | Command::CreateUnnamed { parent, .. } => check(parent, true),
            Command::Link { ino, parent, .. } => check(ino, false).and_then(|()| check(parent, true)),
            Command::Unlink { parent, .. } | Command::RemoveDir { parent, .. } => check(parent, false),
            Command::Rename { parent, new_parent, .. } => check(parent, false).and_then(|()| check(new_parent, true)),
            Command::SetAttr { change, .. } if *change == AttrChange::default() => Ok(()),
            Command::SetAttr { ino, change, now } => check(ino, may_accompany_append(change, *now)),
            Command::Range { ino, op, .. } => check(ino, matches!(op, RangeOp::Allocate | RangeOp::AllocateKeepSize)),
            Command::Clone { to: ino, .. } | Command::SetXattr { ino, .. } | Command::RemoveXattr { ino, .. } => {
                check(ino, false)
            }
            _ => Ok(()),
        }
    }
}

/// Rejects an inode that is about to lose or change a name, or a directory that is about to lose an entry.
pub(super) fn unprotected(inode: &Inode) -> Result<()> {
    if inode.protection().is_set() { Err(Error::NotPermitted) } else { Ok(()) }
}

/// Whether a change does no more than an append would: it clears setuid, or sets times to the current time.
fn may_accompany_append(change: &AttrChange, now: Timestamp) -> bool {
    let AttrChange { mode, uid, gid, size, atime, mtime, kill_privileges: _ } = *change;
    (mode, uid, gid, size) == (None, None, None, None) && [atime, mtime].into_iter().flatten().all(|time| time == now)
}
