//! [`JournalOp`]: the commands of the change journal. They are of version 12 unless noted.

use serde::{Deserialize, Serialize};

use crate::ids::{Ino, SnapshotId};
use crate::model::{Author, JournalEntry};
use crate::ports::clock::Timestamp;

/// A change to a zone's journal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "fields are named as in the model")]
pub enum JournalOp {
    /// Starts recording, or changes the capacity. Paths need the name index: while that is incomplete, this only
    /// switches the index on, and the outcome's count is 1.
    Start { capacity: u64 },
    /// Stops recording changes that have no author.
    Stop,
    /// Records that an author is about to write through a handle for the first time, or with `continues`, for the first
    /// time since a snapshot.
    Written { ino: Ino, author: Author, continues: bool, now: Timestamp },
    /// Adds an entry that stands for no change of this zone.
    Note(JournalEntry),
    /// Marks the entries below `end` as copied, and deletes some of them, sparing the newest `keep` for other members.
    Copied { end: u64, keep: u64 },
    /// From now on, takes a snapshot of a run's directory before a file in it passes from one author to another. That ends
    /// with the directory's last snapshot of a run. Fails with `TooManyLinks` if the zone has too many. Since version 15.
    KeepVersions { run: SnapshotId },
}

impl JournalOp {
    /// Returns whether the command only adds an entry.
    pub fn is_entry(&self) -> bool {
        matches!(self, JournalOp::Written { .. } | JournalOp::Note(_))
    }
}
