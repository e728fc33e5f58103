//! Operations related to the immutable and append-only attributes.

use crate::command::{AttrChange, Command, ReadSet};
use crate::error::Result;
use crate::fs::{Attr, NexusFs, existing_inode, outcome_attr};
use crate::ids::FileId;
use crate::model::Protection;

impl NexusFs {
    /// Sets the restrictions of a regular file or directory. The caller has checked the privilege to do so. Fails with
    /// [`Error::NotSupported`](crate::Error::NotSupported) in a zone that has members below command version 11.
    pub fn set_protection(&self, file: FileId, protection: Protection) -> Result<()> {
        self.writable()?;
        let (zone, ino) = self.router.resolve(file)?;
        zone.read_barrier(ReadSet::Inode(ino))?;
        if existing_inode(&*zone, ino)?.protection() == protection {
            return Ok(());
        }
        self.authorship.propose(&*zone, Command::SetProtection { ino, protection, now: zone.now() }).map(drop)
    }

    /// Sets atime and mtime to the current time: the only change of times that an append-only inode allows.
    pub(crate) fn set_times_to_now(&self, file: FileId) -> Result<Attr> {
        self.writable()?;
        let (zone, ino) = self.router.resolve(file)?;
        let now = zone.now();
        let change = AttrChange { atime: Some(now), mtime: Some(now), ..AttrChange::default() };
        outcome_attr(file.zone(), &self.authorship.propose(&*zone, Command::SetAttr { ino, change, now })?)
    }
}
