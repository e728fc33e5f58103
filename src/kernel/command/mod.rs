//! [`Command`]: the typed changes to a zone, and the [`Outcome`] of applying one.
//!
//! A command carries everything that applying it needs: the time, new inode numbers and the caller's ids.

mod encoding;
mod history;
mod journal;
mod quota;
mod read_set;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

#[cfg(doc)]
use crate::error::Error;
use crate::ids::{BlobId, Ino, StoreId};
use crate::model::{
    Author, BlobSlice, FileLock, Inode, InodeFlags, LockChange, LockSession, Placement, Protection, mode,
};
use crate::ports::clock::Timestamp;
use crate::ports::metastore::SpaceClaim;

pub use encoding::COMMAND_VERSION;
pub(crate) use encoding::SAFE_CHANGES_VERSION;
pub(crate) use history::HISTORY_VERSION;
pub use history::{BranchWrite, HistoryOp, NewSnapshot, Patch, PatchInode, PatchName, Piece, RecordChange, StagingId};
pub use journal::JournalOp;
pub(crate) use quota::QUOTA_VERSION;
pub use quota::QuotaOp;
pub use read_set::ReadSet;

/// The bytes of a file name or attribute name.
pub type SmallBytes = SmallVec<u8, 32>;

/// The type of file to create.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NewKind {
    /// Regular file.
    Regular,
    /// Directory.
    Directory,
    /// Symbolic link to this target.
    Symlink(Vec<u8>),
    /// Named pipe.
    Fifo,
    /// Unix domain socket.
    Socket,
    /// Character device with this number.
    CharDevice(u32),
    /// Block device with this number.
    BlockDevice(u32),
}

/// How a rename treats an existing target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it, if the file types are compatible.
    Replace,
    /// Fail if it exists.
    NoReplace,
    /// Swap the two names. Both must exist.
    Exchange,
}

/// A change of attributes. `None` leaves an attribute unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AttrChange {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner. Setting the owner or group of a non-directory clears setuid and setgid.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Size in bytes; regular files only. Also sets mtime.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<Timestamp>,
    /// Modification time.
    pub mtime: Option<Timestamp>,
    /// Clear setuid, setgid (if group-executable) and `security.capability`, as an unprivileged write does.
    pub kill_privileges: bool,
}

impl AttrChange {
    /// Returns whether the change is certain to succeed and to modify nothing in `inode` except `ctime`.
    pub(crate) fn changes_only_ctime(&self, inode: &Inode) -> bool {
        let clears_privileges = self.kill_privileges || ((self.uid.is_some() || self.gid.is_some()) && !inode.is_dir());
        let has_privileges =
            inode.mode & (mode::S_ISUID | mode::S_ISGID) != 0 || inode.flags.has(InodeFlags::CAPABILITY);
        let keeps_mode = self.mode.is_none_or(|bits| bits == inode.mode && !inode.flags.has(InodeFlags::ACL_ACCESS));
        self.size.is_none()
            && !inode.protection().is_set()
            && keeps_mode
            && !(clears_privileges && has_privileges)
            && self.uid.is_none_or(|uid| uid == inode.uid)
            && self.gid.is_none_or(|gid| gid == inode.gid)
            && self.atime.is_none_or(|atime| atime == inode.atime)
            && self.mtime.is_none_or(|mtime| mtime == inode.mtime)
    }
}

/// An fallocate(2) operation on a byte range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RangeOp {
    /// Reserve space for holes, and extend the file to cover the range.
    Allocate,
    /// Reserve space for holes without changing the size.
    AllocateKeepSize,
    /// Deallocate the range without changing the size.
    PunchHole,
    /// Replace the range with reserved zeros, and extend the file to cover it.
    ZeroRange,
    /// Replace the range with reserved zeros without changing the size.
    ZeroRangeKeepSize,
    /// Remove the range and shift later data down. Offset and length must be multiples of 4,096.
    Collapse,
    /// Insert a hole and shift later data up. Offset and length must be multiples of 4,096.
    Insert,
}

/// Whether setting an extended attribute may create or replace it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create or replace.
    Set,
    /// Fail if the attribute exists.
    Create,
    /// Fail if the attribute does not exist.
    Replace,
}

/// The move of one extent by compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Relocation {
    /// The file, or 0 for bytes that are only pinned.
    pub ino: Ino,
    /// The offset in the file.
    pub offset: u64,
    /// The offset in the blob that is being compacted.
    pub from_offset: u64,
    /// The new location, which has the same length.
    pub to: BlobSlice,
}

/// A change to a zone's metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "fields are named as in the model")]
pub enum Command {
    /// Creates an empty zone with its root directory. It is the first command of every zone.
    Format { id: [u8; 16], hash_seed: u64, mode: u32, uid: u32, gid: u32, now: Timestamp },
    /// Creates an inode and its first name. The inode inherits the parent's setgid bit and default ACL; `umask` applies
    /// only if there is no default ACL.
    Create {
        parent: Ino,
        name: SmallBytes,
        ino: Ino,
        kind: NewKind,
        mode: u32,
        umask: u32,
        uid: u32,
        gid: u32,
        now: Timestamp,
    },
    /// Adds a hard link.
    Link { ino: Ino, parent: Ino, name: SmallBytes, now: Timestamp },
    /// Removes a name of a non-directory. With `keep`, an inode that loses its last name stays as an orphan until it is
    /// reaped. Without it, a small file is freed at once.
    Unlink { parent: Ino, name: SmallBytes, keep: bool, now: Timestamp },
    /// Removes an empty directory.
    RemoveDir { parent: Ino, name: SmallBytes, keep: bool, now: Timestamp },
    /// Renames an entry. `whiteout` is the inode number for a 0:0 character device to leave at the source. `keep`
    /// applies to a replaced file, as in `Unlink`.
    Rename {
        parent: Ino,
        name: SmallBytes,
        new_parent: Ino,
        new_name: SmallBytes,
        mode: RenameMode,
        whiteout: Option<Ino>,
        keep: bool,
        now: Timestamp,
    },
    /// Changes attributes; ctime becomes `now`.
    SetAttr { ino: Ino, change: AttrChange, now: Timestamp },
    /// Updates atime without changing ctime.
    SetAtime { ino: Ino, atime: Timestamp },
    /// Maps the file range that starts at `offset` to the given blob slices. Unknown blobs are registered in `store`.
    Write {
        ino: Ino,
        offset: u64,
        pieces: SmallVec<BlobSlice, 2>,
        store: StoreId,
        kill_privileges: bool,
        now: Timestamp,
    },
    /// Applies an fallocate(2) operation.
    Range { ino: Ino, op: RangeOp, offset: u64, len: u64, kill_privileges: bool, now: Timestamp },
    /// Makes one range share the data of another, for copy_file_range(2). The length is clamped to the end of the
    /// source.
    Clone { from: Ino, from_offset: u64, to: Ino, to_offset: u64, len: u64, kill_privileges: bool, now: Timestamp },
    /// Sets an extended attribute. An access ACL also changes the mode bits, and `kill_setgid` then clears setgid, as
    /// required for a caller outside the file's group.
    SetXattr { ino: Ino, name: SmallBytes, value: Vec<u8>, mode: XattrMode, kill_setgid: bool, now: Timestamp },
    /// Removes an extended attribute.
    RemoveXattr { ino: Ino, name: SmallBytes, now: Timestamp },
    /// Frees orphans, removing at most `budget` extents in total.
    Reap { inos: Vec<Ino>, budget: u32 },
    /// Marks an open blob as complete, with its final length.
    SealBlob { blob: BlobId, len: u64 },
    /// Removes the record of a sealed, unreferenced blob. Its data can be deleted once this command is durable.
    DropBlob { blob: BlobId },
    /// Moves extents out of blob `from`, for compaction. Extents that have changed in the meantime are skipped. Pins of the
    /// same bytes move too.
    Relocate { from: BlobId, store: StoreId, moves: Vec<Relocation> },
    /// Sets or removes a key in the `sys` table.
    SetSys { key: String, value: Option<Vec<u8>> },
    /// Creates an unnamed regular file, for O_TMPFILE. It is an orphan until it is linked. `parent` only supplies the
    /// setgid bit and default ACL.
    CreateUnnamed { parent: Ino, ino: Ino, mode: u32, umask: u32, uid: u32, gid: u32, now: Timestamp },
    /// Sets the placement of a file's new data, or the placement that a directory's new entries inherit. Since version
    /// 2.
    Place { ino: Ino, placement: Placement, now: Timestamp },
    /// Reserves inode numbers for the proposer's exclusive use. The outcome's count is the first of them. Since version
    /// 3.
    ReserveInos { count: u64 },
    /// Sets or removes a `sys` key if its value is `expect`, and otherwise fails with [`Error::Conflict`]. Since
    /// version 3.
    CompareSys { key: String, expect: Option<Vec<u8>>, value: Option<Vec<u8>> },
    /// Inserts raw (table number, key, value) records into a zone that is still being filled. Fails with
    /// [`Error::Invalid`] in any other zone. Since version 3.
    Import { pairs: Vec<(u8, Vec<u8>, Vec<u8>)>, done: bool },
    /// Mounts a zone on an empty directory. With `replace`, the directory may have entries, which are hidden and
    /// removed later. `target` is an encoded [`crate::model::MountTarget`]. Since version 3.
    MountZone { parent: Ino, name: SmallBytes, replace: bool, target: Vec<u8>, now: Timestamp },
    /// Unmounts a zone, leaving an empty directory. Since version 3.
    UnmountZone { parent: Ino, name: SmallBytes, now: Timestamp },
    /// Writes at the end of the file as it is when the command is applied, for O_APPEND across nodes. Since version 4.
    Append { ino: Ino, pieces: SmallVec<BlobSlice, 2>, store: StoreId, kill_privileges: bool, now: Timestamp },
    /// Sets or removes the pause marker at [`crate::machine::PAUSED_KEY`] if its value is `expect`, and otherwise fails
    /// with [`Error::Conflict`]. While the marker exists, a replicated zone rejects changes to files with
    /// [`Error::Paused`]. Since version 5.
    Pause { expect: Option<Vec<u8>>, mark: Option<Vec<u8>> },
    /// Atomically removes the pause marker, which must equal `mark`, and mounts a zone like `MountZone` with `replace`.
    /// Since version 5.
    MountFilled { parent: Ino, name: SmallBytes, mark: Vec<u8>, target: Vec<u8>, now: Timestamp },
    /// Acquires, releases or cancels a file lock. Since version 6.
    SetLock { ino: Ino, lock: FileLock, change: LockChange },
    /// Releases all locks of the session and of its member's earlier sessions. Since version 6.
    EndLocks { session: LockSession },
    /// Applies `command` only while the session's locks are valid, and otherwise fails with [`Error::LockLost`]. It
    /// cannot be nested. Since version 6.
    Fenced { session: LockSession, command: Box<Command> },
    /// Applies several writes to one file, in order. Since version 7.
    WriteMany { ino: Ino, writes: Vec<FileRange>, store: StoreId, kill_privileges: bool, now: Timestamp },
    /// Sets the immutable and append-only attributes of a file or directory. Since version 11.
    SetProtection { ino: Ino, protection: Protection, now: Timestamp },
    /// Changes snapshots or branches, or applies a merge or restore. Since version 12.
    History(Box<HistoryOp>),
    /// Applies `command`, and records it in the journal as the change of `author`. Without one it records nothing,
    /// because another entry covers the change. Fails with [`Error::QuotaExceeded`] if the journal is full. It can
    /// contain a fence, but no wrapper can contain it. Since version 12.
    Authored { command: Box<Command>, author: Option<Author> },
    /// Changes the journal. Since version 12.
    Journal(Box<JournalOp>),
}

impl From<JournalOp> for Command {
    fn from(op: JournalOp) -> Command {
        Command::Journal(Box::new(op))
    }
}

impl From<HistoryOp> for Command {
    fn from(op: HistoryOp) -> Command {
        Command::History(Box::new(op))
    }
}

/// One write in a [`Command::WriteMany`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileRange {
    /// The offset in the file.
    pub offset: u64,
    /// The blob slices that hold the data, in order.
    pub pieces: SmallVec<BlobSlice, 2>,
}

/// An inode that lost a name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Removed {
    /// The inode's number.
    pub ino: Ino,
    /// Whether it has no names left and is waiting to be reaped.
    pub orphaned: bool,
}

/// The result of applying a command.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Outcome {
    /// The new state of the command's main inode.
    pub inode: Option<(Ino, Inode)>,
    /// The inode that lost a name, for commands that remove or replace one.
    pub removed: Option<Removed>,
    /// A command-specific number, such as bytes cloned, bytes relocated or orphans still to be freed.
    pub count: u64,
}

impl Command {
    /// Returns whether the command frees space, and must therefore be admitted on a full disk.
    pub fn frees_space(&self) -> bool {
        match self {
            Command::Unlink { .. }
            | Command::RemoveDir { .. }
            | Command::Reap { .. }
            | Command::SealBlob { .. }
            | Command::DropBlob { .. }
            | Command::Relocate { .. }
            | Command::RemoveXattr { .. } => true,
            Command::SetSys { value, .. } => value.is_none(),
            Command::SetAttr { change, .. } => change.size.is_some(),
            Command::SetProtection { protection, .. } => !protection.is_set(),
            Command::Range { op, .. } => matches!(op, RangeOp::PunchHole | RangeOp::Collapse),
            Command::Format { .. }
            | Command::Create { .. }
            | Command::CreateUnnamed { .. }
            | Command::Link { .. }
            | Command::Rename { .. }
            | Command::SetAtime { .. }
            | Command::Write { .. }
            | Command::Append { .. }
            | Command::WriteMany { .. }
            | Command::Clone { .. }
            | Command::SetXattr { .. }
            | Command::Place { .. }
            | Command::ReserveInos { .. }
            | Command::Import { .. }
            | Command::MountZone { .. }
            | Command::MountFilled { .. } => false,
            Command::CompareSys { value, .. } => value.is_none(),
            Command::Pause { mark, .. } => mark.is_none(),
            Command::UnmountZone { .. } | Command::EndLocks { .. } => true,
            Command::SetLock { change, .. } => matches!(change, LockChange::Release | LockChange::Cancel(_)),
            Command::Fenced { command, .. } | Command::Authored { command, .. } => command.frees_space(),
            Command::Journal(op) => matches!(**op, JournalOp::Stop | JournalOp::Copied { .. }),
            Command::History(op) => op.frees_space(),
        }
    }

    /// Returns how much of the reserve the command may use on a nearly full disk, unless it turns out to
    /// [save history](crate::machine::Applied::space_claim).
    pub fn space_claim(&self) -> SpaceClaim {
        /// Settings, leases and certificates are smaller than this. The stored batches of a patch are not.
        const MAX_SETTING_BYTES: usize = 16 << 10;
        if self.frees_space() {
            return SpaceClaim::Essential;
        }
        match self.unfenced() {
            Command::SetSys { value: Some(value), .. } | Command::CompareSys { value: Some(value), .. }
                if value.len() <= MAX_SETTING_BYTES =>
            {
                SpaceClaim::Essential
            }
            Command::Format { .. } | Command::ReserveInos { .. } | Command::SetLock { .. } | Command::Pause { .. } => {
                SpaceClaim::Essential
            }
            Command::Write { .. } | Command::Append { .. } | Command::WriteMany { .. } | Command::Journal(_) => {
                SpaceClaim::Limited
            }
            // `rm -r` reads each directory. Refusing its access time would count as a writer that waits for a compaction.
            Command::SetAtime { .. } => SpaceClaim::Limited,
            Command::History(op) if matches!(&**op, HistoryOp::WriteBranch(write) if !write.pieces.is_empty()) => {
                SpaceClaim::Limited
            }
            _ => SpaceClaim::Growth,
        }
    }

    /// Returns the command inside a [`Command::Authored`], or the command itself.
    pub fn without_author(&self) -> &Command {
        match self {
            Command::Authored { command, .. } => command,
            other => other,
        }
    }

    /// Returns the command inside a [`Command::Authored`] and a [`Command::Fenced`], or the command itself.
    pub fn unfenced(&self) -> &Command {
        match self.without_author() {
            Command::Fenced { command, .. } => command,
            other => other,
        }
    }

    /// Returns whether the command is applied even in a paused zone, because it changes no file.
    pub fn passes_pause(&self) -> bool {
        matches!(
            self,
            Command::SetSys { .. }
                | Command::CompareSys { .. }
                | Command::ReserveInos { .. }
                | Command::Pause { .. }
                | Command::MountFilled { .. }
                | Command::EndLocks { .. }
        ) || matches!(self, Command::Journal(op) if !matches!(**op, JournalOp::Written { .. }))
    }

    /// Returns the inodes that the command names explicitly.
    pub fn inodes(&self) -> SmallVec<Ino, 2> {
        match self {
            Command::Create { parent, .. }
            | Command::CreateUnnamed { parent, .. }
            | Command::Unlink { parent, .. }
            | Command::RemoveDir { parent, .. }
            | Command::MountZone { parent, .. }
            | Command::MountFilled { parent, .. }
            | Command::UnmountZone { parent, .. } => SmallVec::from([*parent]),
            Command::Link { ino: one, parent: other, .. }
            | Command::Rename { parent: one, new_parent: other, .. }
            | Command::Clone { from: one, to: other, .. } => SmallVec::from([*one, *other]),
            Command::SetAttr { ino, .. }
            | Command::SetAtime { ino, .. }
            | Command::Write { ino, .. }
            | Command::Append { ino, .. }
            | Command::WriteMany { ino, .. }
            | Command::Range { ino, .. }
            | Command::SetXattr { ino, .. }
            | Command::RemoveXattr { ino, .. }
            | Command::Place { ino, .. }
            | Command::SetProtection { ino, .. }
            | Command::SetLock { ino, .. } => SmallVec::from([*ino]),
            Command::Fenced { command, .. } | Command::Authored { command, .. } => command.inodes(),
            Command::Journal(op) => match **op {
                JournalOp::Written { ino, .. } => SmallVec::from([ino]),
                _ => SmallVec::new(),
            },
            Command::Reap { inos, .. } => SmallVec::from(inos.as_slice()),
            Command::Relocate { moves, .. } => moves.iter().map(|relocation| relocation.ino).collect(),
            Command::Format { .. }
            | Command::SealBlob { .. }
            | Command::DropBlob { .. }
            | Command::SetSys { .. }
            | Command::ReserveInos { .. }
            | Command::CompareSys { .. }
            | Command::Import { .. }
            | Command::Pause { .. }
            | Command::EndLocks { .. }
            | Command::History(_) => SmallVec::new(),
        }
    }

    /// Returns whether the command may remove a name from an inode or point it at another inode.
    pub(crate) fn takes_names(&self) -> bool {
        match self.unfenced() {
            Command::Unlink { .. } | Command::RemoveDir { .. } | Command::Rename { .. } | Command::Import { .. } => {
                true
            }
            Command::History(op) => op.changes_files(),
            command => command.moves_mounts(),
        }
    }

    /// Returns whether the command changes what programs see of files, other than their access times.
    pub(crate) fn is_edit(&self) -> bool {
        match self {
            Command::Fenced { command, .. } | Command::Authored { command, .. } => command.is_edit(),
            Command::History(op) => op.changes_files(),
            Command::SetAtime { .. } | Command::SetLock { .. } | Command::EndLocks { .. } => false,
            Command::Place { .. } | Command::Relocate { .. } | Command::Reap { .. } | Command::Journal(_) => false,
            _ => true,
        }
    }

    /// Returns whether the command may change where zones are mounted.
    pub(crate) fn moves_mounts(&self) -> bool {
        matches!(
            self,
            Command::MountZone { .. }
                | Command::UnmountZone { .. }
                | Command::MountFilled { .. }
                | Command::Import { .. }
        )
    }

    /// Returns whether the command is blob maintenance, which is retried later if it is rejected.
    pub fn is_maintenance(&self) -> bool {
        matches!(self, Command::SealBlob { .. } | Command::DropBlob { .. } | Command::Relocate { .. })
    }

    /// Returns the blob slices that the command adds references to.
    pub fn pieces(&self) -> impl Iterator<Item = &BlobSlice> {
        let (written, ranges, moved): (&[BlobSlice], &[FileRange], &[Relocation]) = match self.unfenced() {
            Command::Write { pieces, .. } | Command::Append { pieces, .. } => (pieces, &[], &[]),
            Command::WriteMany { writes, .. } => (&[], writes, &[]),
            Command::Relocate { moves, .. } => (&[], &[], moves),
            Command::History(op) => (op.pieces(), &[], &[]),
            _ => (&[], &[], &[]),
        };
        let ranges = ranges.iter().flat_map(|range| range.pieces.iter());
        written.iter().chain(ranges).chain(moved.iter().map(|relocation| &relocation.to))
    }
}
