//! The records of a zone's change journal. docs/internals/audit.md explains it.

use serde::{Deserialize, Serialize};

use super::history_keys::{self, JOURNAL};
use crate::ids::Ino;
use crate::ports::clock::Timestamp;
use crate::ports::metastore::Key;

/// The longest path in an entry. A longer one is cut, and ends with `...`.
pub const MAX_JOURNAL_PATH_BYTES: usize = 4096;

/// The user or agent on whose behalf a change is made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Author {
    /// Such as `user:bob` or `agent:fixer`.
    pub principal: String,
    /// The agent's run, or 0.
    pub generation: u64,
}

/// The extent of a journal. A sequence number without an entry stands for changes that were not recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JournalState {
    /// No entry has a lower sequence number.
    pub first: u64,
    /// The entries below this number have been copied to an audit log.
    pub copied: u64,
    /// The next entry's number.
    pub next: u64,
    /// With this many entries waiting to be copied, authors' changes fail. Others are recorded up to twice as many.
    pub capacity: u64,
    /// Changes whenever the path of a directory may have changed, so that paths can be cached.
    pub layout: u64,
    /// Whether the last sequence number has no entry. One such number covers any number of changes.
    pub ends_in_gap: bool,
}

impl JournalState {
    /// The key of this record.
    pub(crate) fn key() -> Key {
        history_keys::key(JOURNAL, &[])
    }

    /// The key of an entry.
    pub fn entry_key(number: u64) -> Key {
        history_keys::key(JOURNAL, &[0, number])
    }

    /// The key that says when a write to a file was last recorded without an author.
    pub(crate) fn last_write_key(ino: Ino) -> Key {
        history_keys::key(JOURNAL, &[1, ino.0])
    }
}

/// One change, or a note that a service has added.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct JournalEntry {
    /// When it happened.
    pub time: Timestamp,
    /// `None` for the owner of a volume.
    pub author: Option<Author>,
    /// What happened, such as `rename`.
    pub op: String,
    /// The file, or 0.
    pub ino: Ino,
    /// The file that a rename replaced or exchanged.
    pub replaced: Option<Ino>,
    /// The path from the root of the zone, as it was before the change.
    pub path: Vec<u8>,
    /// The destination of a rename.
    pub target: Option<Vec<u8>>,
    /// Further facts, such as the new mode.
    pub detail: String,
    /// The zone that a note concerns, if any.
    pub zone: Option<[u8; 16]>,
}
