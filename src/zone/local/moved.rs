//! Tracks the inodes that have moved into zones of their own since the volume was opened.
//!
//! Linux opens this zone's files without sending OPEN, so a program may still have a moved file open, and its changes
//! would be lost silently. They fail with ESTALE instead. For a call with a path, Linux then repeats the lookup and
//! finds the new zone.

use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{Command, Error, Ino, Result};
use parking_lot::Mutex;

/// A directory that has become a zone.
pub struct Subtree {
    /// The directory itself.
    pub top: Ino,
    /// All inodes below it.
    pub below: Vec<Ino>,
}

/// The set of moved inodes. Their numbers are never reused.
#[derive(Default)]
pub(crate) struct Moved {
    count: AtomicU64,
    /// The moved inodes, and the most recently shared directory.
    inodes: Mutex<(Ranges, Option<Ino>)>,
}

impl Moved {
    /// The number of directories shared so far.
    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Records a shared directory.
    pub(super) fn add(&self, tree: &Subtree) {
        let (inodes, last) = &mut *self.inodes.lock();
        tree.below.iter().for_each(|ino| inodes.add(ino.0, ino.0 + 1));
        *last = Some(tree.top);
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Rejects a command that changes a moved inode. `seen` is the value of [`Moved::count`] when the command was
    /// submitted.
    pub(super) fn check(&self, command: &Command, seen: u64) -> Result<()> {
        let count = self.count();
        let has_waited = seen != count;
        let command = match command {
            Command::Authored { command, author: None } => command,
            command => command,
        };
        let passes = match command {
            // After a move, these commands clean up the old copy.
            Command::Unlink { .. } | Command::RemoveDir { .. } | Command::UnmountZone { .. } => !has_waited,
            Command::SetProtection { protection, .. } => !protection.is_set() && !has_waited,
            Command::Reap { .. } | Command::SetAtime { .. } => true,
            command => command.is_maintenance(),
        };
        if count == 0 || passes {
            return Ok(());
        }
        let (inodes, last) = &*self.inodes.lock();
        let has_moved = |ino: &Ino| inodes.missing(ino.0, ino.0 + 1).is_empty() || has_waited && *last == Some(*ino);
        if command.inodes().iter().any(has_moved) { Err(Error::Stale) } else { Ok(()) }
    }
}
