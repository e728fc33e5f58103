//! [`CommitOnClose`]: makes close(2) and fsync(2) wait for the changes that `zone_commit=close` has deferred.

use std::sync::Arc;

use nexus_kernel::model::Inode;
use nexus_kernel::ports::write_behind::{FileWrite, WriteBehind};
use nexus_kernel::{Ino, Result, Timestamp};

use super::Delegate;
use super::state::Policy;
use super::writers::Writers;
use crate::cluster::raft::outage_gate::OutageGate;
use crate::cluster::raft::write_behind::WriteBehindBuffer;

/// The write-behind buffer as the file system sees it. The buffer itself only passes writes on to the delegation.
pub(crate) struct CommitOnClose {
    pub buffer: Arc<WriteBehindBuffer>,
    pub delegate: Arc<Delegate>,
    pub gate: Arc<OutageGate>,
}

impl CommitOnClose {
    fn writers(&self) -> &Writers {
        &self.delegate.shared.writers
    }

    pub(crate) fn has_rejected_writers(&self) -> bool {
        self.writers().has_rejected()
    }

    /// The handles that can write to a file.
    pub(crate) fn writers_of(&self, ino: Ino) -> Vec<u64> {
        self.writers().handles(ino)
    }

    /// Waits until the deferred changes have committed or are rejected. `Writers::check` tells which.
    fn commit(&self) -> Result<()> {
        // A remount from `close` to `sync` can leave deferred changes, so both wait.
        if self.delegate.shared.policy() == Policy::Async {
            return Ok(());
        }
        self.delegate.flush()
    }
}

impl WriteBehind for CommitOnClose {
    fn opened(&self, ino: Ino, handle: u64) {
        self.writers().open(ino, handle);
    }

    fn check(&self, ino: Ino, handle: u64) -> Result<()> {
        self.writers().check(ino, handle)
    }

    fn write(&self, write: FileWrite) -> Result<Inode> {
        self.writers().check(write.ino, write.handle)?;
        self.gate.check()?;
        self.buffer.write(write)
    }

    fn touch(&self, ino: Ino, now: Timestamp) -> Result<Option<Inode>> {
        self.buffer.touch(ino, now)
    }

    fn flush(&self, ino: Ino, handle: u64) -> Result<()> {
        if self.delegate.has_uncommitted() && self.delegate.shared.policy() == Policy::Close {
            // A buffered ctime joins the round too. The flush below reports lost writes.
            let _ = self.buffer.settle(ino);
        }
        let committed = self.buffer.flush(ino, handle).and_then(|()| self.commit());
        // The close is recorded after the wait, so that a rejection of this very round counts as reported.
        self.writers().close(ino, handle);
        self.writers().check(ino, handle).and(committed)
    }

    fn sync(&self, ino: Ino, handle: u64) -> Result<()> {
        let committed = self.buffer.sync(ino, handle).and_then(|()| self.commit());
        self.writers().check(ino, handle).and(committed)
    }

    fn flush_all(&self) -> Result<()> {
        self.buffer.flush_all()
    }

    fn released(&self, ino: Ino, handle: u64) {
        // Front ends other than FUSE may release a handle without a flush.
        if self.writers().is_open(ino, handle)
            && self.delegate.shared.policy() == Policy::Close
            && let Err(error) = self.flush(ino, handle)
        {
            tracing::warn!("inode {ino} was released with uncommitted changes: {error}");
        }
        self.writers().release(ino, handle);
        self.buffer.released(ino, handle);
    }
}
