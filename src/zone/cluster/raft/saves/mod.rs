//! Keeps a save in a replicated zone from destroying text. docs/internals/saves.md explains the design.
//!
//! A save is several calls, and destroys the old content of a file, its *text*, before the new one is complete. To
//! *keep* a text is to copy it to the rejected changes, a directory on this node from which the user can recover it.
//! [`SaveGuard`] wraps each call, and guards against three dangers:
//!
//! | Danger | Response | Where |
//! |---|---|---|
//! | The quorum, the disk's space or the process goes away during the save | Keep the old text | `unfinished`, `recovery` |
//! | The program has read the file without a quorum, and missed a change | Refuse the save, or keep that change | `stale_reads` |
//! | In an eventual zone, a change has arrived after the program may have read | Keep it if the save drops it | `late` |
//!
//! For an example of the first, `cp new notes` takes these steps:
//!
//! | Step | If it fails, or the process stops |
//! |---|---|
//! | Wait for a quorum | Nothing has changed |
//! | Write a record of the [`OldText`] | The file still has its text, so the record is dropped |
//! | Truncate | A command that has timed out may still commit. [`Recovery`] finds out, and keeps the text if so |
//! | Write | The text is kept |
//! | Close, and then remove the record | The text is kept |
//!
//! If `cp` itself dies after the truncation has returned, nothing is kept, as on a local disk.

mod condition;
mod late;
mod old_text;
mod pins;
mod recovery;
mod stale_reads;
mod steps;
mod undecided;
mod unfinished;

use std::sync::Arc;

use nexus_kernel::query::names::InodeName;
use nexus_kernel::{ContentStore, Result};

pub(crate) use condition::Condition;
pub(crate) use late::{Lateness, Marks};
pub(crate) use old_text::{MAX_KEPT_BYTES, OldText};
pub(super) use pins::is_pinned;
pub(crate) use recovery::{Recovery, Users};
pub(crate) use stale_reads::StaleReads;
pub(super) use steps::SaveGuard;
pub(crate) use undecided::UndecidedContent;
pub(crate) use unfinished::Unfinished;

/// What the protection of saves needs from the node.
pub(crate) trait SaveHost: Send + Sync {
    /// The content of all members.
    fn content(&self) -> Arc<dyn ContentStore>;

    /// Durably keeps a text with the rejected changes. After an error, nothing of it is there.
    fn keep_text(&self, text: &OldText, cause: &str) -> Result<()>;

    /// Durably keeps late text that a save has displaced from a name. Such copies are notes, and have bounds of their own.
    fn keep_late_text(&self, name: &InodeName, text: &OldText) -> Result<()>;

    /// Deletes the copies of late text that exceed those bounds.
    fn expire_late_texts(&self);
}

/// Whether a name is that of a lock file, by the convention of git and many other programs.
pub(super) fn is_lock_name(name: &[u8]) -> bool {
    name.ends_with(b".lock")
}
