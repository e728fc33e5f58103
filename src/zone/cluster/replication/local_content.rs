//! [`LocalContent`]: the content of one zone that is on this node, as its own blobs or as replicas.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::{BlobId, ContentStore, Error, Result, ZoneIndex};

use super::grants::BlobGrants;
use super::inline_replicas::InlineReplicas;
use super::room::{Room, Urgency};
use super::serving::Gaps;
use super::{Ranges, ReplicaStore};
use crate::cluster::rpc::Padded;

/// What a [`LocalContent`] is made of.
pub(crate) struct LocalContentDeps {
    pub index: ZoneIndex,
    pub writer: u32,
    pub grants: Arc<BlobGrants>,
    pub replicas: Arc<ReplicaStore>,
    pub content: Arc<dyn ContentStore>,
    pub inline: Arc<InlineReplicas>,
    pub room: Arc<Room>,
}

/// Knows which of the node's stores has a blob, what of it the zone may read, and whether more replicas fit.
pub(crate) struct LocalContent {
    index: ZoneIndex,
    writer: u32,
    grants: Arc<BlobGrants>,
    replicas: Arc<ReplicaStore>,
    content: Arc<dyn ContentStore>,
    inline: Arc<InlineReplicas>,
    room: Arc<Room>,
}

impl LocalContent {
    pub(crate) fn new(deps: LocalContentDeps) -> LocalContent {
        let LocalContentDeps { index, writer, grants, replicas, content, inline, room } = deps;
        LocalContent { index, writer, grants, replicas, content, inline, room }
    }

    /// Returns this node's writer id.
    pub(crate) fn writer(&self) -> u32 {
        self.writer
    }

    /// Returns the blob ranges that this node has granted to the zone.
    pub(crate) fn grants(&self) -> &Arc<BlobGrants> {
        &self.grants
    }

    /// Returns this node's copies of other members' content.
    pub(crate) fn replicas(&self) -> &Arc<ReplicaStore> {
        &self.replicas
    }

    /// Returns the content that this node wrote.
    pub(crate) fn content(&self) -> &dyn ContentStore {
        &*self.content
    }

    /// Returns the content that has arrived in log entries.
    pub(crate) fn inline(&self) -> &InlineReplicas {
        &self.inline
    }

    /// A counter that grows whenever this node finds or repairs damage in its blobs or replicas.
    pub(crate) fn damage_events(&self) -> u64 {
        let in_replicas = self.replicas.damage_events().wrapping_add(self.inline.losses());
        self.content.damage_events().wrapping_add(in_replicas)
    }

    /// Fails with [`Error::NoSpace`] unless `len` bytes of replicas may be stored. A refusal counts as a shortage.
    pub(super) fn admit(&self, len: u64, urgency: Urgency) -> Result<()> {
        self.room.admit(self.content(), len, urgency)
    }

    /// Returns whether `len` bytes of replicas may be stored, without recording a shortage.
    pub(super) fn has_room(&self, len: u64, urgency: Urgency) -> bool {
        self.room.check(self.content(), len, urgency).is_ok()
    }

    /// Returns the most urgent kind of replica that this node has refused, and still has no room for.
    pub(super) fn shortage(&self) -> Option<Urgency> {
        self.room.shortage(self.content())
    }

    /// Returns the ranges of a blob that this node can serve to the zone, as far as it knows.
    pub(crate) fn inventory(&self, blob: BlobId) -> Result<Ranges> {
        if blob.origin().0 != self.writer {
            return self.replicas.ranges(self.index, blob);
        }
        let damaged = self.content.damaged_ranges(blob).into_iter().map(|range| (range.start, range.end));
        Ok(self.grants.granted(blob).without(&Ranges::from_bounds(damaged)))
    }

    /// Reads and verifies a range of this node's blob or replica.
    pub(crate) fn read(&self, blob: BlobId, range: Range<u64>, gaps: Gaps) -> Result<Padded> {
        if blob.origin().0 == self.writer {
            self.read_own(blob, range, gaps)
        } else {
            self.read_replica(blob, range, gaps)
        }
    }

    fn read_own(&self, blob: BlobId, range: Range<u64>, gaps: Gaps) -> Result<Padded> {
        let hidden = Ranges::from_bounds(self.grants.hidden(blob, &range).ok_or(Error::NotFound)?);
        check_gaps(&hidden, &range, gaps)?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        match self.content.read_verified(blob, range.start, &mut bytes) {
            // As in the inventory, damaged bytes are absent. After any other error, the caller gives up on this node.
            Err(Error::Corrupt(_)) => return Err(Error::NotFound),
            read => read?,
        }
        for (start, end) in hidden.iter() {
            part_of(&mut bytes, &range, start..end)?.fill(0);
        }
        Ok(Padded { bytes: Bytes::from(bytes), gaps: hidden })
    }

    pub(super) fn read_replica(&self, blob: BlobId, range: Range<u64>, gaps: Gaps) -> Result<Padded> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        if self.replicas.read_for(self.index, blob, range.start, &mut bytes)? {
            return Ok(Bytes::from(bytes).into());
        }
        // The first attempt may have left damaged bytes behind.
        bytes.fill(0);
        // Inline content moves from memory into the replica, so this order cannot miss it.
        let in_memory = self.inline.read(blob, range.start, &mut bytes);
        let wanted = Ranges::of(range.clone()).without(&in_memory);
        let missing = wanted.without(&self.replicas.ranges(self.index, blob)?);
        check_gaps(&missing, &range, gaps)?;
        for (start, end) in wanted.without(&missing).iter() {
            if !self.replicas.read_for(self.index, blob, start, part_of(&mut bytes, &range, start..end)?)? {
                return Err(Error::NotFound);
            }
        }
        Ok(Padded { bytes: Bytes::from(bytes), gaps: missing })
    }
}

/// Fails if the caller accepts no gaps and there are some, or if there would be nothing else.
fn check_gaps(missing: &Ranges, range: &Range<u64>, gaps: Gaps) -> Result<()> {
    let is_refused = match gaps {
        Gaps::Refuse => !missing.is_empty(),
        Gaps::Pad => missing.bytes() == range.end - range.start,
    };
    if is_refused { Err(Error::NotFound) } else { Ok(()) }
}

/// Returns the bytes of `part` in a buffer that holds the range `whole`.
fn part_of<'a>(bytes: &'a mut [u8], whole: &Range<u64>, part: Range<u64>) -> Result<&'a mut [u8]> {
    bytes.get_mut((part.start - whole.start) as usize..(part.end - whole.start) as usize).ok_or(Error::Invalid)
}
