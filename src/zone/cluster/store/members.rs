//! What the tasks of a zone's store need from its members: who is present, and their content.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nexus_kernel::{BlobId, Error, Result};

use crate::cluster::node::JoinedZone;
use crate::cluster::raft::{Member, MemberId};
use crate::cluster::replication::Ranges;
use crate::cluster::replication::replica_repair::by_chunk;
use crate::cluster::replication::serving::Gaps;
use crate::cluster::replication::sources::{RecentFailures, Sources};
use crate::cluster::rpc::BlobRange;

/// A quorum that is silent for this long is not merely slow, or in an election.
const QUORUM_SILENCE: Duration = Duration::from_secs(10);

/// The members of one zone. Nothing of another zone is reachable through it, whatever extents a member has forged.
pub struct Members {
    joined: Arc<JoinedZone>,
    failures: Arc<RecentFailures>,
}

impl Members {
    pub fn of(joined: Arc<JoinedZone>) -> Members {
        Members { joined, failures: Arc::default() }
    }

    /// The members with files, this node included, except those that have been unreachable for long.
    pub fn present(&self) -> BTreeMap<MemberId, Member> {
        let mut members = self.joined.zone().group().status().membership.members;
        members.retain(|id, about| !about.witness && !self.joined.integrity.presence.is_gone(*id));
        members
    }

    /// Whether the zone has been closed on this node.
    pub fn is_closed(&self) -> bool {
        self.joined.zone().is_closing()
    }

    /// Says why this node must not change the zone's store at present, if it must not.
    pub fn obstacle(&self) -> Option<&'static str> {
        let joined = &self.joined;
        if self.is_closed() || joined.is_removed() || joined.is_outdated() || joined.is_ended() {
            Some("this node takes no part in the zone")
        } else if joined.integrity.is_importing() || !joined.has_vote() {
            Some("the zone is not ready yet")
        } else if joined.integrity.is_collection_suspended() {
            Some("the zone needs `nexus-fuse zone repair`")
        } else if joined.zone().switch().is_offline() {
            Some("this member is offline")
        } else {
            None
        }
    }

    /// Whether this node can apply new commands, as far as it knows: it has a quorum, and its log has disk space.
    pub fn can_commit(&self) -> bool {
        let status = self.joined.zone().group().status();
        let has_quorum = status.quorum_silent.map_or(status.leader.is_some(), |silent| silent < QUORUM_SILENCE);
        has_quorum && !self.joined.zone().replica().room.is_stalled()
    }

    /// Makes all members count the zone's lost content again.
    pub fn request_census(&self) {
        self.joined.integrity.announce_inventory();
        self.joined.copies().shortfall().recheck.notify_one();
    }

    /// Passes `visit` the offset and the verified bytes of each part of `ranges` that any member has of a member's blob.
    /// Must not be called from an async task.
    pub fn read(&self, blob: BlobId, ranges: &Ranges, visit: &mut dyn FnMut(u64, &[u8])) -> Result<()> {
        let joined = &self.joined;
        let sources = self.sources(blob)?;
        for (start, wanted) in by_chunk(ranges) {
            let needed = wanted.last().map_or(0, |last| last.end - start);
            let mut fetched = None;
            for range in wanted {
                if let Ok(here) = joined.local_content().read(blob, range.clone(), Gaps::Refuse) {
                    visit(range.start, &here.bytes);
                    continue;
                }
                if self.is_closed() {
                    return Err(Error::Interrupted);
                }
                let chunk = fetched.get_or_insert_with(|| joined.block_on(sources.chunk(start, needed)));
                match joined.block_on(sources.part_of(chunk.as_ref(), range.clone())) {
                    Ok(bytes) => visit(range.start, &bytes),
                    Err(Error::NotFound | Error::Corrupt(_)) => {}
                    // Each further range would wait for the same member.
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// The disk space that each replica on this node takes.
    pub fn replica_sizes(&self) -> BTreeMap<BlobId, u64> {
        self.joined.replica_store().file_sizes(self.joined.index())
    }

    /// Fills `buf` from the copy of an object that a pin keeps on this node. Returns whether there is one.
    pub fn read_pinned(&self, object: BlobId, offset: u64, buf: &mut [u8]) -> bool {
        self.joined.replica_store().read_for(self.joined.index(), object, offset, buf).unwrap_or(false)
    }

    /// Fetches a range of an object from another member. Unless `only_cached` is set, that member may read it from the
    /// store. The future needs no runtime.
    pub async fn fetch_object(&self, blob: BlobId, range: Range<u64>, only_cached: bool) -> Result<Bytes> {
        let sources = self.sources(blob)?;
        let range = BlobRange { blob, offset: range.start, len: range.end - range.start, at_hand: only_cached };
        let fetched = self.joined.runtime().spawn(async move { sources.object(range).await });
        fetched.await.unwrap_or(Err(Error::Interrupted))
    }

    fn sources(&self, blob: BlobId) -> Result<Sources> {
        Sources::in_zones(std::slice::from_ref(&self.joined), blob, self.failures.clone())
    }
}
