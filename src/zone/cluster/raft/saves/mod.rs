//! Keeps a save from destroying text when the quorum, the disk's space or the caller goes away in the middle of it.
//! docs/internals/saves.md explains the design.
//!
//! For example, `cp new notes` opens, truncates, writes and closes. The truncation first waits for a quorum, so an outage
//! that began earlier changes nothing. It then notes the [`OldText`]. If the close succeeds, that is forgotten. If any step
//! fails, it is kept with the rejected changes.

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
