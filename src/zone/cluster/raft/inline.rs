//! [`InlineContent`]: small content that travels in the log entry of its commands, so that one round commits both.
//!
//! The content is no part of the replicated state. It comes first in its [`Batch`], under sequence number 0. That is below the
//! batch's floor, so a replica skips it as a duplicate, and an entry has the same effect with and without it.
//!
//! A witness gets the entries without their content, so its vote must not commit such an entry: see [`is_allowed`].

use bytes::Bytes;
use nexus_kernel::model::BlobSlice;
use nexus_kernel::{BlobId, Result};
use serde::{Deserialize, Serialize};

use super::log::entry::{Entry, MemberId, Membership, Payload, decode, encode};
use super::proposal::batch::Batch;

/// The sequence number of content in a batch.
pub(super) const CONTENT_SEQ: u64 = 0;
/// The first byte of encoded content. No command starts with it.
const MARKER: u8 = 0;

/// The content of commands that are proposed together.
#[derive(Serialize, Deserialize)]
pub(crate) struct InlineContent {
    /// The members that are to have the replicas.
    pub holders: Vec<MemberId>,
    pub parts: Vec<InlinePart>,
}

/// A slice of one of the proposer's blobs, with its bytes.
#[derive(Serialize, Deserialize)]
pub(crate) struct InlinePart {
    pub slice: BlobSlice,
    pub bytes: Bytes,
}

impl InlinePart {
    pub(crate) fn new(blob: BlobId, blob_offset: u64, bytes: Bytes) -> InlinePart {
        let slice = BlobSlice { blob, blob_offset, len: bytes.len() as u64, crc: crc32c::crc32c(&bytes) };
        InlinePart { slice, bytes }
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.slice.len == self.bytes.len() as u64
            && self.slice.blob_offset.checked_add(self.slice.len).is_some()
            && self.slice.crc == crc32c::crc32c(&self.bytes)
    }
}

impl InlineContent {
    pub(crate) fn encode(&self) -> Result<Bytes> {
        Ok([&[MARKER], encode("content", self)?.as_slice()].concat().into())
    }

    /// Decodes the content that a batch carries.
    pub(crate) fn of(batch: &Batch) -> impl Iterator<Item = Result<InlineContent>> {
        let items = batch.commands.iter().take(count(batch));
        items.map(|(_, bytes)| decode("content", bytes.get(size_of_val(&MARKER)..).unwrap_or_default()))
    }
}

/// Takes over the content of entries, for which the log is only a journal.
pub(crate) trait InlineSink: Send + Sync {
    /// Takes the content of the entry at `index`, before its commands are applied. This member can read it from then on.
    fn receive(&self, index: u64, batch: &Batch, membership: &Membership);

    /// Makes the content of the entries up to `index` durable outside the log.
    fn persist(&self, index: u64) -> Result<()>;

    /// Makes all content durable outside the log, including that of the entries from `next` on, which are not applied.
    /// `membership` is the one before those.
    fn persist_log(&self, next: u64, membership: Membership) -> Result<()>;

    /// Forgets the content of a blob that the zone has dropped.
    fn forget(&self, blob: BlobId);
}

/// Whether every member that can help to commit an entry also keeps its content.
pub(crate) fn is_allowed(membership: &Membership) -> bool {
    !membership.has_witness()
}

/// Whether an encoded batch carries content. Decodes only its head.
pub(crate) fn is_in(batch: &[u8]) -> bool {
    /// How a [`Batch`] with at least one command begins.
    #[derive(Deserialize)]
    struct Head {
        _version: u8,
        _member: MemberId,
        _session: u64,
        floor: u64,
        _commands: usize,
        first_seq: u64,
    }
    postcard::take_from_bytes::<Head>(batch).is_ok_and(|(head, _)| is_content(head.first_seq, head.floor))
}

fn is_content(seq: u64, floor: u64) -> bool {
    seq == CONTENT_SEQ && seq < floor
}

/// The number of items at the start of a batch that are content and not commands.
pub(super) fn count(batch: &Batch) -> usize {
    batch.commands.iter().take_while(|(seq, _)| is_content(*seq, batch.floor)).count()
}

/// Removes the content from an entry.
pub(super) fn purge(entry: &mut Entry) {
    // A batch that cannot be decoded fails on every member alike.
    if let Payload::Proposals(bytes) = &mut entry.payload
        && is_in(bytes)
        && let Ok(mut batch) = Batch::decode(bytes)
    {
        batch.commands.drain(..count(&batch));
        if let Ok(purged) = batch.encode() {
            *bytes = purged;
        }
    }
}

#[cfg(test)]
mod tests {
    use nexus_kernel::Command;

    use super::*;
    use crate::cluster::raft::{DedupResult, Position, Session};

    #[test]
    fn content_is_skipped_as_a_duplicate_and_can_be_purged() {
        let parts = vec![InlinePart::new(BlobId(7), 3, Bytes::from_static(b"text"))];
        let content = InlineContent { holders: vec![MemberId(2)], parts }.encode().unwrap();
        assert!(Command::decode(&content).is_err());
        let plain =
            Batch { member: MemberId(1), session: 4, floor: 1, commands: vec![(1, Batch::withdrawal().unwrap())] };
        let mut batch = plain.clone();
        batch.commands.insert(0, (CONTENT_SEQ, content));
        assert_eq!(InlineContent::of(&batch).next().unwrap().unwrap().parts[0].bytes, "text");

        let mut session = Session::default();
        assert!(session.begin(&batch));
        assert_eq!(session.dedup(CONTENT_SEQ), DedupResult::Skip);

        let mut entry = Entry { position: Position::default(), payload: Payload::Proposals(batch.encode().unwrap()) };
        purge(&mut entry);
        assert_eq!(entry.payload, Payload::Proposals(plain.encode().unwrap()));
    }

    #[test]
    fn the_first_command_of_a_recovery_is_not_content() {
        let batch =
            Batch { member: MemberId(1), session: 4, floor: 0, commands: vec![(0, Batch::withdrawal().unwrap())] };
        assert!(!is_in(&batch.encode().unwrap()));
        assert_eq!(count(&batch), 0);
    }
}
