//! [`ReplicaIntegrity`]: scrubs this node's copies of other members' content, and replaces what is damaged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

use nexus_content::integrity::{Scrubbable, StoredBlob, Verification, blob_range, extents_within};
use nexus_kernel::query::scan::{find_blob, zone_blobs};
use nexus_kernel::util::ranges::Ranges;
use nexus_kernel::{BlobId, Error, Result};
use nexus_zone::cluster::node::JoinedZone;
use nexus_zone::cluster::replication::FileFault;

use super::ZoneManager;
use crate::config::ByteSize;

/// The integrity of the replicas of all open zones.
pub(in crate::volume) struct ReplicaIntegrity<'a> {
    pub(super) zones: &'a ZoneManager,
}

impl ReplicaIntegrity<'_> {
    /// A counter that grows whenever damage is found or repaired.
    pub(crate) fn damage_events(&self) -> u64 {
        self.zones.deps.shared.replica_store().map_or(0, |store| store.damage_events())
    }

    /// Describes the damage that has not been repaired yet.
    pub(crate) fn problem(&self) -> Option<String> {
        let mut bytes = 0;
        for joined in self.zones.joined() {
            match self.damaged(&joined) {
                Ok(damaged) => bytes += damaged.values().map(Ranges::bytes).sum::<u64>(),
                Err(error) => {
                    return Some(format!("cannot read this node's copies for zone {}: {error}", joined.name()));
                }
            }
        }
        (bytes > 0).then(|| {
            format!(
                "{} of this node's copies of other members' content is damaged: it is read and repaired from those \
                 members; content without a good copy can't be read",
                ByteSize(bytes)
            )
        })
    }

    /// Fetches the damaged ranges again. Returns whether none remains.
    pub(super) fn repair(&self, joined: &JoinedZone, deadline: Instant) -> Result<bool> {
        let mut is_complete = true;
        for (blob, ranges) in self.damaged(joined)? {
            for range in ranges.to_vec() {
                match self.zones.deps.shared.copy(joined.index(), vec![(blob, range)]) {
                    Ok(()) => tracing::info!("a damaged part of the copy of blob {:016x} is repaired", blob.0),
                    Err(error) if Instant::now() >= deadline => return Err(error),
                    Err(error) => {
                        tracing::debug!("the copy of blob {:016x} is not repaired yet: {error}", blob.0);
                        is_complete = false;
                    }
                }
            }
        }
        Ok(is_complete)
    }

    /// The damaged ranges of a zone's replicas that its files refer to.
    fn damaged(&self, joined: &JoinedZone) -> Result<BTreeMap<BlobId, Ranges>> {
        let mut found = BTreeMap::new();
        let Some(store) = self.zones.deps.shared.replica_store() else { return Ok(found) };
        for (blob, ranges) in store.damaged(joined.index())? {
            found.insert(blob, live_parts(joined, blob, ranges)?);
        }
        Ok(found)
    }
}

impl Scrubbable for ReplicaIntegrity<'_> {
    fn blobs(&self) -> Result<Vec<StoredBlob>> {
        let Some(store) = self.zones.deps.shared.replica_store() else { return Ok(Vec::new()) };
        let mut blobs = BTreeMap::new();
        for joined in self.zones.joined() {
            let held: BTreeSet<BlobId> = store.blobs(joined.index()).into_iter().map(|(blob, _)| blob).collect();
            for (id, blob) in zone_blobs(&**joined.zone())? {
                if blob.live > 0 && held.contains(&id) {
                    blobs.insert(id, StoredBlob { id, len: blob.len, is_remote: false });
                }
            }
        }
        Ok(blobs.into_values().collect())
    }

    fn scrub(&self, blob: BlobId, range: Range<u64>) -> Result<Verification> {
        let mut verification = Verification::default();
        let Some(store) = self.zones.deps.shared.replica_store() else { return Ok(verification) };
        for joined in self.zones.joined() {
            if find_blob(&**joined.zone(), blob)?.is_none() {
                continue;
            }
            let damage = match store.scrub(joined.index(), blob, range.clone()) {
                Ok(check) => {
                    verification.bytes += check.bytes;
                    describe(blob, &live_parts(&joined, blob, check.damaged)?, check.fault)
                }
                Err(Error::Corrupt(text) | Error::Io(text)) => Some(text),
                Err(error) => return Err(error),
            };
            if let Some(damage) = damage {
                verification.damage = Some(format!("zone {}: {damage}", joined.name()));
            }
        }
        Ok(verification)
    }
}

/// Says what is wrong with a replica, if anything.
pub(super) fn describe(blob: BlobId, damaged: &Ranges, fault: Option<FileFault>) -> Option<String> {
    let ranges = damaged.to_vec();
    let what = match (ranges.first().zip(ranges.last()), fault) {
        (Some((first, last)), _) => format!("is damaged between bytes {} and {}", first.start, last.end),
        (None, fault) => fault?.to_string(),
    };
    Some(format!("this node's copy of blob {:016x} {what}", blob.0))
}

/// The parts of `ranges` that the zone's files refer to.
fn live_parts(joined: &JoinedZone, blob: BlobId, ranges: Vec<Range<u64>>) -> Result<Ranges> {
    let ranges: Ranges = ranges.into_iter().collect();
    let extents = extents_within(&**joined.zone(), blob, &ranges)?;
    Ok(extents.iter().flat_map(|extent| ranges.parts_in(&blob_range(extent))).collect())
}
