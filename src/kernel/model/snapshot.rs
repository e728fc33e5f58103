//! The records of snapshots and branches. Their keys are in [`super::history_keys`].

use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::ids::{BlobId, BranchId, Ino, SnapshotId};
use crate::model::{Extent, Usage};
use crate::ports::clock::Timestamp;

/// The maximum number of snapshots in one zone or branch.
pub const MAX_SNAPSHOTS: u32 = 16_384;
/// The maximum length of a chain of branches. Reading a file that none of them has changed visits each.
pub const MAX_BRANCH_DEPTH: u32 = 32;
/// The name of the hidden directory that lists a directory's snapshots.
pub const SNAPSHOTS_NAME: &[u8] = b".snapshots";

/// What the state machine needs to know about snapshots for every command. A zone has none until its first snapshot or
/// branch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HistoryHead {
    /// The id of the latest snapshot, even if it has been removed. Old values are saved under it.
    pub epoch: SnapshotId,
    /// No snapshot contains an inode with this number or a higher one, so their changes need not be saved.
    pub first_new_ino: Ino,
    /// The number of snapshots.
    pub snapshots: u32,
    /// The state of the index from inodes to their names.
    pub names: NameIndex,
    /// Whether this is the state of a branch. It has no blob records: the zone that stores it pins its content.
    pub is_branch: bool,
    /// Whether changes without an author are recorded in the journal.
    pub has_journal: bool,
}

/// The state of the index from inodes to their names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum NameIndex {
    /// There is none.
    #[default]
    Off,
    /// Changes maintain it, and the entries from this directory and position onwards have yet to be added.
    Building(Ino, u64),
    /// It covers every entry.
    Complete,
}

/// Why a snapshot was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// On request.
    Manual,
    /// By a [`Schedule`].
    Automatic,
    /// By a restore, so that it can be undone.
    BeforeRestore,
    /// As the base of a branch, or for the duration of a merge. `.snapshots` does not show it.
    Internal,
    /// Before an agent's run, so that its changes can be undone. It expires.
    Run,
    /// While a run can be undone, just before a file passed from one author to another. It expires with the run.
    Versions,
}

/// A branch's claim on the snapshot that it is based on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hold {
    /// The id of the zone that stores the branch, which identifies its volume.
    pub host: [u8; 16],
    /// The branch.
    pub branch: BranchId,
}

/// What is needed to read a snapshot. It never changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotPoint {
    /// The snapshot.
    pub id: SnapshotId,
    /// The directory that it was taken of.
    pub top: Ino,
    /// The whole zone's counters at that time.
    pub usage: Usage,
}

/// A snapshot of a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its id and top directory.
    pub point: SnapshotPoint,
    /// Its name, which is unique in the zone.
    pub name: String,
    /// Why it was taken.
    pub kind: SnapshotKind,
    /// The live directory that it belongs to: its top, unless that was removed and has been created again.
    pub home: Ino,
    /// The directory's path in the zone when the snapshot was taken, for finding its successor.
    pub path: Vec<u8>,
    /// When it was taken.
    pub created: Timestamp,
    /// When it is to be removed.
    pub expires: Option<Timestamp>,
    /// The branches that depend on it.
    pub holds: Vec<Hold>,
}

impl Snapshot {
    /// The start of the names of [offline bases](Snapshot::is_offline_base).
    pub const OFFLINE_BASE_PREFIX: &str = "offline-base-";

    /// Returns whether members of an eventual zone start from this snapshot when they go offline. Its view is exact for
    /// every inode, including those that it cannot reach.
    pub fn is_offline_base(&self) -> bool {
        self.kind == SnapshotKind::Internal && self.name.starts_with(Snapshot::OFFLINE_BASE_PREFIX)
    }

    /// Returns the name of a [`SnapshotKind::Versions`] of `dir` that precedes the journal entry `first_entry`.
    pub(crate) fn versions_name(first_entry: u64, dir: Ino) -> String {
        format!("versions-{first_entry}-{}", dir.0)
    }

    /// For a [`SnapshotKind::Versions`], returns the number of the first journal entry whose change it lacks.
    pub fn first_entry_after(&self) -> Option<u64> {
        self.name.split('-').nth(1).filter(|_| self.kind == SnapshotKind::Versions)?.parse().ok()
    }
}

/// A directory's automatic snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Schedule {
    /// The interval between two of them.
    pub every_secs: u64,
    /// How long each is kept.
    pub keep_secs: u64,
    /// The directory's path in the zone, for finding its successor.
    pub path: Vec<u8>,
}

/// Bounds on a directory's automatic snapshots, besides their age.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Retention {
    /// The oldest are removed while together they hold more content than this that no live file has.
    pub max_bytes: Option<u64>,
    /// This many of the newest are removed neither for their age nor for their size.
    pub keep_at_least: u32,
}

impl Schedule {
    /// Decodes a stored schedule, and the retention that follows it unless that is the default.
    pub fn decode(bytes: &[u8]) -> Result<(Schedule, Retention)> {
        let alone = super::decode("schedule", bytes).map(|schedule| (schedule, Retention::default()));
        alone.or_else(|_| super::decode("schedule", bytes))
    }
}

/// The zone or branch that has a branch's base snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum BranchParent {
    /// The zone that stores the branch.
    Host,
    /// The replicated zone with this id.
    Zone([u8; 16]),
    /// Another branch.
    Branch(BranchId),
}

/// What a branch is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BranchRole {
    /// It is a user's branch.
    Working,
    /// It is the merge base of another branch: their common snapshot, plus what has been merged.
    MergeBase(BranchId),
    /// It has been removed, and its records are being deleted.
    Removed,
    /// It has the changes that this node made to its parent, an eventual zone, without a quorum.
    Offline,
}

/// A writable copy of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Branch {
    /// Its id.
    pub id: BranchId,
    /// Its name.
    pub name: String,
    /// What it is for.
    pub role: BranchRole,
    /// Where its base is.
    pub parent: BranchParent,
    /// The snapshot that it started from.
    pub base: SnapshotPoint,
    /// The number of branches in the chain that ends with this one.
    pub depth: u32,
    /// When it was created.
    pub created: Timestamp,
    /// Where it was last mounted.
    pub mount_point: Option<Vec<u8>>,
}

/// Keeps alive a range of a blob that saved extents or branches refer to, and tracks where compaction moves it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pin {
    /// The length in bytes; never zero.
    pub len: u64,
    /// The number of extents that refer to the range; never zero.
    pub count: u64,
    /// The blob that has the bytes now, or [`BlobId::LOST`].
    pub blob: BlobId,
    /// The offset in that blob.
    pub blob_offset: u64,
}

impl Pin {
    /// Returns where the bytes are now.
    pub fn extent(&self) -> Extent {
        Extent { len: self.len, blob: self.blob, blob_offset: self.blob_offset }
    }

    /// Returns the pin of `len` bytes that starts `skip` bytes into this one.
    pub(crate) fn part(&self, skip: u64, len: u64) -> Pin {
        Pin { len, blob_offset: self.extent().part(skip, len).blob_offset, ..*self }
    }

    /// Returns whether `next`, whose address is adjacent, can be merged into this pin.
    pub fn continues_with(&self, next: &Pin) -> bool {
        self.count == next.count && self.extent().continues_with(&next.extent())
    }
}
