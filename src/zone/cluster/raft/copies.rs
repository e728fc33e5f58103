//! The [`Copies`] trait, through which a zone has file content replicated to other members.

use bytes::Bytes;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::{BlobId, Result};

/// A byte range of a blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// The blob.
    pub blob: BlobId,
    /// Offset of the first byte.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
}

impl From<&BlobSlice> for Span {
    fn from(piece: &BlobSlice) -> Span {
        Span { blob: piece.blob, offset: piece.blob_offset, len: piece.len }
    }
}

/// A replication in progress. Calling it blocks until the replication has finished.
pub(crate) type Copying = Box<dyn FnOnce() -> Result<()> + Send>;

/// Replicates content written on this member to other members.
pub trait Copies: Send + Sync {
    /// Starts replicating `spans`. The returned function blocks until the number of members that the zone requires have
    /// stored the bytes durably. Neither call may be made from an async task.
    fn begin(&self, spans: Vec<Span>) -> Copying;

    /// Hints that [`Copies::begin`] will soon be called with all of `spans`. It never blocks or reads the zone's state.
    fn send_ahead(&self, _spans: Vec<Span>) {}

    /// Fails with [`nexus_kernel::Error::NoSpace`] if new content needs a replica, and all members that could take one are
    /// full. It asks them only if that was so when they were last heard of.
    fn check_room(&self) -> Result<()> {
        Ok(())
    }

    /// About how much content can be replicated in a second. Whoever has to wait for earlier writes, as a lock does, waits
    /// for a few times this much, so no stage collects more for one commit.
    fn batch_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Whether the zone has been granted access to `span`. Backs
    /// [`Zone::is_granted`](nexus_kernel::Zone::is_granted).
    fn is_disclosed(&self, span: &Span) -> bool {
        let _ = span;
        true
    }

    /// Returns the bytes of `spans`, encoded for a log entry, if committing that entry can take the place of
    /// [`Copies::begin`].
    fn inline(&self, spans: &[Span]) -> Result<Option<Bytes>> {
        let _ = spans;
        Ok(None)
    }
}

/// A [`Copies`] that replicates nothing.
#[derive(Clone, Copy, Default, Debug)]
#[cfg(test)]
pub(crate) struct NoCopies;

#[cfg(test)]
impl Copies for NoCopies {
    fn begin(&self, _spans: Vec<Span>) -> Copying {
        Box::new(|| Ok(()))
    }
}
