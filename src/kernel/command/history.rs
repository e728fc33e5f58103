//! [`HistoryOp`]: the commands of snapshots, branches and merges. They are of version 12 unless noted.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{QuotaOp, SmallBytes};
use crate::ids::{BranchId, Ino, SnapshotId, StoreId};
use crate::model::{Attempt, BlobSlice, Branch, Extent, Hold, Inode, Retention, Schedule, SnapshotKind};
use crate::ports::clock::Timestamp;

/// The command version that introduced snapshots and branches.
pub(crate) const HISTORY_VERSION: u8 = 12;

/// A change to a zone's snapshots or to the branches that it stores.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "fields are named as in the model")]
pub enum HistoryOp {
    /// Takes a snapshot. Fails with `Exists` if the name is taken, and with `TooManyLinks` at the limit.
    CreateSnapshot(NewSnapshot),
    /// Removes a snapshot. Unless it is forced, fails with `Busy` if a branch holds it. `Prune` frees its history.
    RemoveSnapshot { id: SnapshotId, force: bool },
    /// Adds or releases a hold. An internal snapshot is removed with its last hold.
    SetHold { id: SnapshotId, hold: Hold, held: bool },
    /// Gives the snapshots and the schedule of a removed directory to its successor.
    Rehome { from: Ino, to: Ino },
    /// Sets or removes a directory's schedule.
    SetSchedule { dir: Ino, schedule: Option<Schedule> },
    /// Adds at most `budget` existing entries to the name index. The outcome's count is 1 if more remain.
    IndexNames { budget: u32 },
    /// Deletes saved values that no snapshot needs. Once a value is not needed, it never is again.
    Prune { keys: Vec<Bytes> },
    /// Creates a branch, or replaces its record.
    PutBranch(Branch),
    /// Stores the effects of one command in a branch.
    WriteBranch(BranchWrite),
    /// Deletes at most `budget` records of a removed branch. The outcome's count is 1 if more remain.
    SweepBranch { id: BranchId, budget: u32 },
    /// Changes many files at once.
    Patch(Patch),
    /// Stores a part of an encoded command that is too large for one log record.
    Stage { id: StagingId, number: u64, bytes: Bytes },
    /// Runs and deletes a staged command. `pieces` are its pieces, which recovery has to see.
    RunStaged { id: StagingId, pieces: Vec<BlobSlice> },
    /// Deletes a staged command.
    DiscardStaged { id: StagingId },
    /// Raises the mark of a job. Fails with `Exists` if an attempt has merged, and with `Conflict` if the mark is higher.
    SetAttempt(Attempt),
    /// Deletes the marks of jobs.
    ForgetJobs { jobs: Vec<u64> },
    /// Applies a patch and changes `sys` records, all or nothing. It carries offline work, which no quota refuses. Since
    /// version 13.
    PatchWithRecords { patch: Patch, records: Vec<RecordChange> },
    /// Changes quotas, which share the name index and the volume format with snapshots. Since version 14.
    Quota(QuotaOp),
    /// Sets a directory's schedule together with its retention. Since version 15.
    SetScheduleWithRetention { dir: Ino, schedule: Schedule, retention: Retention },
}

/// A compare-and-swap of a `sys` record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordChange {
    /// The key.
    pub key: String,
    /// The value that it must have.
    pub expect: Option<Vec<u8>>,
    /// Its new value.
    pub value: Option<Vec<u8>>,
}

/// Identifies a staged command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StagingId {
    /// When staging began, in seconds since 1970, so that abandoned parts can be recognized.
    pub started_secs: u64,
    /// A random number.
    pub nonce: u64,
}

/// A snapshot to be taken.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "fields are named as in the model")]
pub struct NewSnapshot {
    pub dir: Ino,
    pub name: String,
    pub kind: SnapshotKind,
    pub path: Vec<u8>,
    pub created: Timestamp,
    pub expires: Option<Timestamp>,
    pub hold: Option<Hold>,
}

/// The effects of one command in a branch. They are logged in place of the command, because replaying that would need
/// the branch's base, which may be in another zone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BranchWrite {
    /// The branch.
    pub id: BranchId,
    /// Table number, key, and the overlay record to store; `None` deletes the record, which uncovers the base.
    pub records: Vec<(u8, SmallBytes, Option<Bytes>)>,
    /// The newly written content that the records refer to.
    pub pieces: Vec<BlobSlice>,
    /// The store of that content.
    pub store: StoreId,
    /// The storing zone must never allocate an inode number below this one.
    pub next_ino: Ino,
    /// Whether the command must be admitted on a full disk.
    pub frees_space: bool,
}

/// An atomic change of many files: the result of a merge or restore.
///
/// Names are removed first, then inodes are created and updated, then names are added. A rename is the removal and the
/// addition of a name. Link counts, directory sizes and parents follow from the names, and an inode that ends without a
/// name becomes an orphan. The patch fails with `Conflict` if the state is not as it expects, if a directory that ends
/// without a name is not empty, or if a directory would become its own ancestor. It fails with `NotPermitted` if it
/// changes an immutable or append-only file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Patch {
    /// A snapshot to take first. Every existing file that the patch changes must be in its directory.
    pub snapshot: Option<NewSnapshot>,
    /// The snapshot of the target that keeps the content of [`Piece::Extent`]s alive. It must still exist.
    pub source: Option<SnapshotId>,
    /// The file in the target that [`Piece::Staged`] refers to.
    pub staging: Option<Ino>,
    /// Inodes and the ctimes that they must have.
    pub expect: Vec<(Ino, Timestamp)>,
    /// Names to remove.
    pub unlink: Vec<PatchName>,
    /// Inodes to create or update.
    pub inodes: Vec<PatchInode>,
    /// Names to add.
    pub link: Vec<PatchName>,
    /// The new ctime of every changed inode, and the mtime of changed directories that are not in `inodes`.
    pub now: Timestamp,
    /// The detail of its entries in the journal, such as `merge NAME`.
    pub reason: String,
    /// The mark that a job must have. The patch changes it to say that the attempt has merged.
    pub completes: Option<Attempt>,
}

/// A directory entry in a [`Patch`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PatchName {
    /// The directory.
    pub parent: Ino,
    /// The name.
    pub name: Bytes,
    /// The inode that it refers to.
    pub ino: Ino,
}

/// The new state of an inode in a [`Patch`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PatchInode {
    /// The inode.
    pub ino: Ino,
    /// Whether it is created. It must then get a name.
    pub is_new: bool,
    /// Supplies the mode, owner, atime, mtime and protection; with `content`, the size; and for a new inode, the type,
    /// device number, btime and placement.
    pub attributes: Inode,
    /// The target of a new symbolic link. That of an existing one cannot change.
    pub target: Option<Bytes>,
    /// All extended attributes, if they change. An access ACL must agree with the mode.
    pub xattrs: Option<Vec<(Bytes, Bytes)>>,
    /// The whole content of a regular file, by ascending file offset, if it changes. Gaps are holes.
    pub content: Option<Vec<(u64, Piece)>>,
}

/// A range of a file's content in a [`Patch`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Piece {
    /// An extent as a snapshot or branch stores it, not located. In a replicated zone, it must be inherited or have no
    /// blob.
    Extent(Extent),
    /// A range of the patch's staging file.
    Staged {
        /// The offset in that file.
        offset: u64,
        /// The length in bytes.
        len: u64,
    },
    /// A range that stays as the file has it, holes included. The patch must expect the file's ctime.
    Kept {
        /// The length in bytes.
        len: u64,
        /// The bytes that its extents have.
        allocated: u64,
    },
}

impl Piece {
    /// The bytes that the piece allocates in its file.
    pub fn allocated_bytes(&self) -> u64 {
        match *self {
            Piece::Extent(Extent { len, .. }) | Piece::Staged { len, .. } => len,
            Piece::Kept { allocated, .. } => allocated,
        }
    }
}

impl Patch {
    /// Whether it has a [`Piece::Kept`].
    pub(super) fn keeps_ranges(&self) -> bool {
        let mut pieces = self.inodes.iter().flat_map(|inode| inode.content.iter().flatten());
        pieces.any(|(_, piece)| matches!(piece, Piece::Kept { .. }))
    }
}

impl HistoryOp {
    /// Returns the patch that the command contains.
    pub fn patch(&self) -> Option<&Patch> {
        match self {
            HistoryOp::Patch(patch) | HistoryOp::PatchWithRecords { patch, .. } => Some(patch),
            _ => None,
        }
    }

    /// Returns whether the command may change any file of the zone.
    pub fn changes_files(&self) -> bool {
        self.patch().is_some() || matches!(self, HistoryOp::RunStaged { .. })
    }

    /// Returns whether the command depends on the current state of every file.
    pub fn reads_files(&self) -> bool {
        self.changes_files()
            || matches!(
                self,
                HistoryOp::CreateSnapshot(_) | HistoryOp::Quota(QuotaOp::Set { .. } | QuotaOp::Remove { .. })
            )
    }

    pub(super) fn frees_space(&self) -> bool {
        match self {
            HistoryOp::RemoveSnapshot { .. }
            | HistoryOp::Prune { .. }
            | HistoryOp::SweepBranch { .. }
            | HistoryOp::ForgetJobs { .. }
            | HistoryOp::Quota(QuotaOp::Remove { .. })
            | HistoryOp::DiscardStaged { .. } => true,
            HistoryOp::SetHold { held, .. } => !held,
            HistoryOp::SetSchedule { schedule, .. } => schedule.is_none(),
            HistoryOp::PutBranch(branch) => branch.role == crate::model::BranchRole::Removed,
            HistoryOp::WriteBranch(write) => write.frees_space,
            _ => false,
        }
    }

    pub(super) fn pieces(&self) -> &[BlobSlice] {
        match self {
            HistoryOp::WriteBranch(BranchWrite { pieces, .. }) | HistoryOp::RunStaged { pieces, .. } => pieces,
            _ => &[],
        }
    }
}
