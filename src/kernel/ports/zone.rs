//! [`Zone`]: the unit of isolation and ordering.
//!
//! Every change to a zone's metadata is a command proposed to it, and every read sees a prefix of the commands.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use bytes::Bytes;

use crate::command::{Command, HistoryOp, Outcome, ReadSet, StagingId};
use crate::error::Result;
use crate::ids::{BlobId, Ino, Lsn};
use crate::model::Name;
use crate::model::{Dentry, Inode, Usage, ZoneInfo};
use crate::ports::clock::Timestamp;
use crate::ports::lock_sessions::LockSessions;
use crate::ports::metastore::MetaRead;
use crate::ports::owners::Owners;
use crate::ports::saves::Saves;
use crate::ports::subtree_locks::SubtreeLocks;
use crate::ports::write_behind::WriteBehind;

/// The `sys` key under which a node records how far its metastore has applied the log. It is local to the node, so
/// state digests omit it.
pub const APPLIED_KEY: &str = "applied";

/// A `sys` key that never exists. [`Zone::gc_barrier`] deletes it as a no-op command.
pub const SETTLED_KEY: &str = "settled";

/// The maximum size of one part of a staged command.
const PART_BYTES: usize = 256 << 10;

/// Log positions and sizes of a zone, for `status`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneStats {
    /// The last command in the log.
    pub last: Lsn,
    /// The last command known to be durable.
    pub durable: Lsn,
    /// The last command included in the metastore's checkpoint.
    pub checkpoint: Lsn,
    /// Bytes of changes in memory that have not been flushed to the metastore.
    pub pending_bytes: u64,
    /// The size of the WAL on disk in bytes.
    pub log_bytes: u64,
    /// The size of the metastore on disk in bytes.
    pub metastore_bytes: u64,
}

/// A subtree with its own command log.
///
/// Implementors guarantee:
/// - Commands are applied one at a time, and only by [`crate::machine::apply`].
/// - When `propose` returns `Ok`, the command survives SIGKILL of this process and every later read sees it.
/// - When `propose` returns `Err`, nothing has changed. The exception is an
///   [indeterminate](crate::Error::is_indeterminate) error in a replicated zone, after which the command may still be
///   applied.
/// - When `sync` returns `Ok`, all earlier commands and the content that they refer to survive power loss.
/// - After a failed sync, further changes are rejected.
pub trait Zone: Send + Sync {
    /// Orders and applies a command.
    fn propose(&self, command: &Command) -> Result<Outcome>;

    /// Applies a [`HistoryOp::Patch`] or [`HistoryOp::WriteBranch`] of any size atomically. One that is too large for a
    /// log record is staged in parts first.
    fn propose_large(&self, command: &Command) -> Result<Outcome> {
        let bytes = Bytes::from(command.encode()?);
        if bytes.len() <= PART_BYTES {
            return self.propose(command);
        }
        let id = StagingId { started_secs: self.now().sec.unsigned_abs(), nonce: RandomState::new().hash_one(0) };
        let mut parts = (0..).zip(bytes.chunks(PART_BYTES));
        let stage = |(number, part)| HistoryOp::Stage { id, number, bytes: bytes.slice_ref(part) };
        let staged = parts.try_for_each(|part| self.propose(&stage(part).into()).map(drop));
        let run = HistoryOp::RunStaged { id, pieces: command.pieces().copied().collect() };
        staged.and_then(|()| self.propose(&run.into())).inspect_err(|error| {
            // Parts that stay are discarded later.
            if !error.is_indeterminate() {
                let _ = self.propose(&HistoryOp::DiscardStaged { id }.into());
            }
        })
    }

    /// Returns whether every change is rejected, as in a snapshot.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Runs `read` in a read transaction. `read` must not propose, and should be short.
    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()>;

    /// Read-your-writes transaction: runs `read` on the state with this node's write-behind buffer overlaid. Only
    /// [`MetaRead::inode`] and scans within one file's extents see the buffered writes.
    fn read_buffered(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.read(read)
    }

    /// Runs `read` on the state without the changes that this node has acknowledged under a write delegation but not yet
    /// committed. Every snapshot is complete in it.
    fn read_committed(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.read(read)
    }

    /// Runs `read`, which may take long, on a fixed copy of the committed state, while commands go on. The copy keeps
    /// disk space in use, so its reads fail once the disk runs short. Without such copies, commands wait for `read`.
    fn read_fixed(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.read_committed(read)
    }

    /// Returns an inode, including the effect of this node's buffered writes.
    fn inode(&self, ino: Ino) -> Result<Option<Inode>>;

    /// Returns a directory entry and its position.
    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>>;

    /// Makes all commands proposed so far durable, together with their content.
    fn sync(&self) -> Result<()>;

    /// Makes one file's proposed and buffered changes durable. It may sync more, up to the whole zone.
    fn sync_file(&self, ino: Ino) -> Result<()> {
        let _ = ino;
        self.sync()
    }

    /// Syncs, and guarantees that recovery will never again need the content that earlier commands refer
    /// to. Blobs that those commands dropped can then be deleted.
    ///
    /// The WAL learns that a record was durable only from later records, and recovery verifies the content of all other
    /// records against their checksums. The barrier therefore appends one more record after the sync.
    fn gc_barrier(&self) -> Result<()> {
        self.sync()?;
        // A no-op that is admitted even when the WAL is nearly full.
        self.propose(&Command::SetSys { key: SETTLED_KEY.into(), value: None })?;
        self.sync()
    }

    /// Best-effort read barrier: waits until reads of `read_set` see every change that any node acknowledged before
    /// this call, or until it is clear that this is impossible. Returns `false` if the zone's reads are always current.
    fn try_read_barrier(&self, read_set: ReadSet<'_>) -> Result<bool> {
        let _ = read_set;
        Ok(false)
    }

    /// Returns whether another member's command has been received, but not applied, that removes or replaces `name` in
    /// its directory. With `None`, checks for any rename. Does not contact other nodes.
    fn is_renaming(&self, name: Option<(Ino, &[u8])>) -> bool {
        let _ = name;
        false
    }

    /// Returns whether changes are paused because one of the zone's directories is being turned into a zone.
    fn is_paused(&self) -> Result<bool> {
        Ok(false)
    }

    /// Waits until the zone is no longer paused. Fails with [`Error::Stale`](crate::Error::Stale) if `ino` has moved to
    /// the new zone.
    fn await_resumption(&self, ino: Ino) -> Result<()> {
        let _ = ino;
        Ok(())
    }

    /// Strict read barrier: waits until reads of `read_set` see every change that any node acknowledged before this
    /// call, and fails if that cannot be confirmed.
    fn read_barrier(&self, read_set: ReadSet<'_>) -> Result<()> {
        let _ = read_set;
        Ok(())
    }

    /// Fails within a few seconds if the zone has no quorum, which a proposal reports only after the quorum timeout.
    fn confirm_quorum(&self) -> Result<()> {
        Ok(())
    }

    /// Returns whether this node believes that it leads the zone. Good only for avoiding duplicate work.
    fn is_leader(&self) -> bool {
        true
    }

    /// Returns whether other nodes also hold and change this zone.
    fn is_replicated(&self) -> bool {
        false
    }

    /// Returns whether its files may have content of a replicated zone, which is verified at every read. A zone that
    /// shows the files of another must pass the call on.
    fn has_replicated_content(&self) -> bool {
        self.is_replicated()
    }

    /// Returns whether this node goes on in a local branch when it loses the quorum.
    fn may_go_offline(&self) -> bool {
        false
    }

    /// Returns whether this node is in that branch now, where it sees no changes or locks of other nodes.
    fn is_offline(&self) -> bool {
        false
    }

    /// For a zone that can show such a branch: returns the state that all members share.
    fn shared(&self) -> Option<Arc<dyn Zone>> {
        None
    }

    /// Returns whether this zone has been granted a range of a blob. Only granted ranges may be copied on
    /// its behalf. An extent is not proof of a grant, because other nodes can create extents too.
    fn is_granted(&self, blob: BlobId, offset: u64, len: u64) -> bool {
        let _ = (blob, offset, len);
        true
    }

    /// Returns this node's sessions for zone-wide file locks, or `None` in a single-node zone, where local locks
    /// suffice.
    fn locks(&self) -> Option<&dyn LockSessions> {
        None
    }

    /// Returns who owns the files on this machine, or `None` if the stored ids apply as they are. A zone that shows
    /// the files of another must pass the call on.
    fn owners(&self) -> Result<Option<Owners>> {
        Ok(None)
    }

    /// Returns the buffer that batches writes, or `None` if proposing each write is cheap.
    fn write_behind(&self) -> Option<&dyn WriteBehind> {
        None
    }

    /// Takes the pin on the content of a command whose outcome is unknown, and keeps it until that command can no longer
    /// commit. By default, that is for good.
    fn keep_until_decided(&self, pin: Box<dyn Send>) {
        std::mem::forget(pin);
    }

    /// Returns what follows the steps of saves, if they can fail for lack of a quorum.
    fn saves(&self) -> Option<&dyn Saves> {
        None
    }

    /// Returns the locks that [`Zone::propose`] waits for, if it knows any. Without them, a patch of any size is one
    /// command.
    fn subtree_locks(&self) -> Option<&SubtreeLocks> {
        None
    }

    /// Flushes the latest state to the metastore and frees log space.
    fn checkpoint(&self) -> Result<()>;

    /// Frees the disk space that the zone's log and metastore hold but do not need. Called when the disk is nearly full.
    fn release_space(&self) -> Result<()> {
        Ok(())
    }

    /// Allocates an inode number. Numbers are never reused.
    fn allocate_ino(&self) -> Result<Ino>;

    /// Returns the timestamp for the next command.
    fn now(&self) -> Timestamp;

    /// Returns the zone's constants.
    fn info(&self) -> ZoneInfo;

    /// Returns the zone's usage counters.
    fn usage(&self) -> Result<Usage>;

    /// Returns log positions and sizes, for `status`.
    fn stats(&self) -> Result<ZoneStats>;
}
