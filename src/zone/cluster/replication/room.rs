//! How much of this node's disk replicas may take.
//!
//! Copies of existing content stop first, so that all members' new writes still find room. The replicas of new writes
//! stop later, and leave the rest to this node's own programs.

use std::sync::OnceLock;

use nexus_kernel::query::scan::{blob_extents, find_blob, member_blobs};
use nexus_kernel::{ContentStore, Error, Result};
use parking_lot::Mutex;

use super::Part;
use crate::cluster::node::JoinedZone;

/// A shortage is over when this much fits, which is more than any message has.
const RESUME_BYTES: u64 = 4 << 20;

/// Why a replica is made.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Urgency {
    /// The zone has the content already: a repair, a pin or `warmup` copies it.
    Background,
    /// A writer waits for it.
    NewWrite,
}

/// The disk space for joining a zone.
pub struct JoinSpace {
    /// The replicas that a new member would get.
    pub needed_bytes: u64,
    /// What this node would accept of them.
    pub room_bytes: u64,
}

/// Admits the replicas of all zones of a node.
#[derive(Default)]
pub(crate) struct Room {
    disk_bytes: OnceLock<u64>,
    /// The most urgent kind of replica that was refused, and that still had no room at the last look.
    refused: Mutex<Option<Urgency>>,
}

impl Room {
    /// Fails with [`Error::NoSpace`] unless `len` bytes of replicas may be stored.
    pub(super) fn admit(&self, content: &dyn ContentStore, len: u64, urgency: Urgency) -> Result<()> {
        let result = self.check(content, len, urgency);
        if result == Err(Error::NoSpace) {
            let mut refused = self.refused.lock();
            *refused = refused.max(Some(urgency));
        }
        result
    }

    /// The bytes that background copies may still take.
    pub(crate) fn left_bytes(&self, content: &dyn ContentStore) -> Result<u64> {
        Ok(content.space()?.available.saturating_sub(self.margin_bytes(content, Urgency::Background)?))
    }

    /// Returns the most urgent kind of replica that was refused, and that still has no room.
    pub(super) fn shortage(&self, content: &dyn ContentStore) -> Option<Urgency> {
        let mut refused = self.refused.lock();
        while let Some(urgency) = *refused
            && self.check(content, RESUME_BYTES, urgency).is_ok()
        {
            *refused = (urgency == Urgency::NewWrite).then_some(Urgency::Background);
        }
        *refused
    }

    /// Fails with [`Error::NoSpace`] unless `len` bytes of replicas fit. A refusal is not recorded.
    pub(super) fn check(&self, content: &dyn ContentStore, len: u64, urgency: Urgency) -> Result<()> {
        content.check_space(len.saturating_add(self.margin_bytes(content, urgency)?))
    }

    /// What must stay free, besides the reserve that no write may use.
    fn margin_bytes(&self, content: &dyn ContentStore, urgency: Urgency) -> Result<u64> {
        let disk_bytes = match self.disk_bytes.get() {
            Some(bytes) => *bytes,
            None => {
                let total = content.space()?.total;
                *self.disk_bytes.get_or_init(|| total)
            }
        };
        Ok(match urgency {
            Urgency::Background => (disk_bytes / 8).min(1 << 30),
            Urgency::NewWrite => (disk_bytes / 32).min(256 << 20),
        })
    }
}

/// Returns the most urgent kind of replica that this node has refused, and still has no room for.
pub fn shortage(joined: &JoinedZone) -> Option<Urgency> {
    joined.local_content().shortage()
}

/// Fails with [`Error::NoSpace`] unless the parts that their writer has sent may be stored.
pub(crate) fn admit_parts(joined: &JoinedZone, parts: &[Part]) -> Result<()> {
    let local = joined.local_content();
    let len = parts.iter().map(|part| part.bytes.len() as u64).sum();
    if local.has_room(len, Urgency::Background) {
        return Ok(());
    }
    // A new write's bytes arrive before the command that makes them live.
    let urgency = match parts.last() {
        Some(part) if is_live(joined, part)? => Urgency::Background,
        _ => Urgency::NewWrite,
    };
    local.admit(len, urgency)
}

fn is_live(joined: &JoinedZone, part: &Part) -> Result<bool> {
    let zone = &**joined.zone();
    if find_blob(zone, part.blob)?.is_none_or(|blob| blob.len <= part.offset) {
        return Ok(false);
    }
    let (extents, _) = blob_extents(zone, part.blob, usize::MAX)?;
    Ok(extents.iter().any(|at| (at.blob_offset..at.blob_offset.saturating_add(at.len)).contains(&part.offset)))
}

/// Estimates the replicas that one more member would get: all content, unless the zone has enough members for it.
pub(crate) fn newcomer_bytes(joined: &JoinedZone) -> Result<u64> {
    if joined.copies().data_members().len() + 1 >= joined.copies().replica_count() {
        return joined.under_replicated_bytes();
    }
    Ok(member_blobs(&**joined.zone())?.into_values().map(|blob| blob.live).sum())
}
