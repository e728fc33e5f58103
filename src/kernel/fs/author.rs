//! [`Authorship`]: attributes the changes of one mount to a user or agent, so that the journal records them as theirs.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::command::{Command, JournalOp, Outcome};
use crate::error::Result;
use crate::ids::{FileId, SnapshotId};
use crate::model::Author;
use crate::ports::zone::Zone;
use crate::query::history::{head, read};
use crate::router::VfsRouter;

/// Whose changes a mount makes. The default is the volume's owner, whose commands stay as they are.
#[derive(Default)]
pub(super) struct Authorship {
    author: Option<Author>,
    /// The open handles that have written, each with the epoch of its last entry.
    pub written: Mutex<HashMap<u64, SnapshotId>>,
}

impl Authorship {
    pub(super) fn of(author: Author) -> Authorship {
        Authorship { author: Some(author), written: Mutex::default() }
    }

    pub(super) fn author(&self) -> Option<&Author> {
        self.author.as_ref()
    }

    pub(super) fn is_owner(&self) -> bool {
        self.author.is_none()
    }

    /// Proposes a change of names or attributes.
    pub(super) fn propose(&self, zone: &dyn Zone, command: Command) -> Result<Outcome> {
        match &self.author {
            None => zone.propose(&command),
            author => zone.propose(&Command::Authored { command: Box::new(command), author: author.clone() }),
        }
    }

    /// Prepares a command for which an author's change gets no entry, because it is part of one that has.
    pub(super) fn covered(&self, command: Command) -> Command {
        if self.is_owner() { command } else { Command::Authored { command: Box::new(command), author: None } }
    }

    /// Records a handle's first change of content, and its first after each snapshot, which undo must know of. The entry
    /// precedes the change, so a crash cannot leave that out.
    pub(super) fn record_write(&self, router: &VfsRouter, file: FileId, handle: u64) -> Result<()> {
        let Some(author) = &self.author else { return Ok(()) };
        let ((zone, ino), mut written) = (router.resolve(file)?, self.written.lock());
        let (epoch, last) = (read(&*zone, head)?.unwrap_or_default().epoch, written.get(&handle).copied());
        if last != Some(epoch) {
            let (author, continues) = (author.clone(), last.is_some());
            zone.propose(&JournalOp::Written { ino, author, continues, now: zone.now() }.into())?;
            written.insert(handle, epoch);
        }
        Ok(())
    }

    /// Forgets a handle that has been released.
    pub(super) fn release(&self, handle: u64) {
        if !self.is_owner() {
            self.written.lock().remove(&handle);
        }
    }
}
