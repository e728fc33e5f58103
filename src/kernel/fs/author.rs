//! Attributes the changes of one mount to a user or agent, so that the journal records them as theirs.

use std::collections::HashMap;

use parking_lot::Mutex;

use super::NexusFs;
use crate::command::{Command, JournalOp, Outcome};
use crate::error::Result;
use crate::ids::{FileId, SnapshotId};
use crate::model::Author;
use crate::ports::zone::Zone;
use crate::query::history::{head, read};

/// The author of a mount's changes.
pub(super) struct Authorship {
    author: Author,
    /// The open handles that have written, each with the epoch of its last entry.
    written: Mutex<HashMap<u64, SnapshotId>>,
}

impl NexusFs {
    /// Like [`NexusFs::new_mount`], for a handle whose changes are recorded as those of `author`. They fail in a zone
    /// whose journal has never been started, and do not use write-behind, which would lose the author.
    pub fn new_mount_as(&self, author: Author) -> NexusFs {
        let mut fs = self.new_mount();
        fs.authorship = Some(Authorship { author, written: Mutex::default() });
        fs
    }

    /// Proposes a change of names or attributes.
    pub(super) fn propose(&self, zone: &dyn Zone, command: Command) -> Result<Outcome> {
        match &self.authorship {
            None => zone.propose(&command),
            Some(Authorship { author, .. }) => {
                zone.propose(&Command::Authored { command: Box::new(command), author: Some(author.clone()) })
            }
        }
    }

    /// Prepares a command for which an author's change gets no entry, because it is part of one that has.
    pub(super) fn covered(&self, command: Command) -> Command {
        match self.authorship {
            None => command,
            Some(_) => Command::Authored { command: Box::new(command), author: None },
        }
    }

    /// Records a handle's first change of content, and its first after each snapshot, which undo must know of. The entry
    /// precedes the change, so a crash cannot leave that out.
    pub(super) fn record_write(&self, file: FileId, handle: u64) -> Result<()> {
        let Some(Authorship { author, written }) = &self.authorship else { return Ok(()) };
        let ((zone, ino), mut written) = (self.router.resolve(file)?, written.lock());
        let (epoch, last) = (read(&*zone, head)?.unwrap_or_default().epoch, written.get(&handle).copied());
        if last != Some(epoch) {
            self.writable()?;
            let (author, continues) = (author.clone(), last.is_some());
            zone.propose(&JournalOp::Written { ino, author, continues, now: zone.now() }.into())?;
            written.insert(handle, epoch);
        }
        Ok(())
    }

    /// Forgets a handle that has been released.
    pub(super) fn forget_writes(&self, handle: u64) {
        if let Some(authorship) = &self.authorship {
            authorship.written.lock().remove(&handle);
        }
    }
}
