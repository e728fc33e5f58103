//! [`Moved`]: what has gone into zones of its own since the volume was opened. The kernel opens this zone's files without
//! telling, so a program may still have one; what it changed there would be lost without a word. It gets ESTALE instead,
//! upon which a call with a path looks that up anew, and finds the new zone.

use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::{Command, Error, Ino, Result};
use parking_lot::Mutex;

use crate::ranges::Ranges;

/// A directory that has become a zone.
pub struct Subtree {
    /// It.
    pub top: Ino,
    /// All that was below it.
    pub below: Vec<Ino>,
}

/// All such inodes, whose numbers are never used again.
#[derive(Default)]
pub struct Moved {
    count: AtomicU64,
    /// With the directory that was shared last.
    inodes: Mutex<(Ranges, Option<Ino>)>,
}

impl Moved {
    /// Directories that were shared so far.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// One more.
    pub fn add(&self, tree: &Subtree) {
        let (inodes, last) = &mut *self.inodes.lock();
        tree.below.iter().for_each(|ino| inodes.add(ino.0, ino.0 + 1));
        *last = Some(tree.top);
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Refuses a change of any of them, which was handed in at the count `seen`.
    pub fn check(&self, command: &Command, seen: u64) -> Result<()> {
        let count = self.count();
        let has_waited = seen != count;
        let passes = match command {
            // What is left here is cleared away by these, once it has moved.
            Command::Unlink { .. } | Command::RemoveDir { .. } | Command::UnmountZone { .. } => !has_waited,
            Command::SetProtection { protection, .. } => !protection.is_set() && !has_waited,
            Command::Reap { .. } | Command::SetAtime { .. } => true,
            command => command.is_upkeep(),
        };
        if count == 0 || passes {
            return Ok(());
        }
        let (inodes, last) = &*self.inodes.lock();
        let has_moved = |ino: &Ino| inodes.missing(ino.0, ino.0 + 1).is_empty() || has_waited && *last == Some(*ino);
        if command.inodes().iter().any(has_moved) { Err(Error::Stale) } else { Ok(()) }
    }
}
