//! Counts the good copies of a zone's content.
//!
//! The zone's state says which ranges of each blob are *live*: files, snapshots or branches refer to them. Each data
//! member says which ranges it can serve. Any member can put the two together, whoever wrote the blob. For example:
//!
//! ```text
//! live           ##########..##########
//! the writer     (does not respond)
//! this node      ##########
//! a third member      #####..#####
//! copies         1111122222  1111100000
//! ```
//!
//! The last five bytes are *unreachable*. They would be *lost* if the writer had responded without them, or had been
//! removed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use nexus_kernel::model::{self, Blob, Extent, keys};
use nexus_kernel::query::scan::{blob_extents, pages};
use nexus_kernel::{BlobId, Ino, ReadSet, Result, Table, Zone};

use super::CensusTotals;
use crate::cluster::node::probe::probe_others;
use crate::cluster::node::{JoinedZone, Probe};
use crate::cluster::raft::{Member, MemberId};
use crate::cluster::replication::sources::bucket_of;
use crate::cluster::replication::{Ranges, room};
use crate::cluster::rpc::{PeerClient, PeerHealth};
use crate::cluster::store::records::DAMAGED;

/// Number of blobs in one `KeptContent` request.
const BLOBS_PER_REQUEST: usize = 8;
/// Timeout of such a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why no member serves a range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Cause {
    /// A member that does not respond may have it.
    Unreachable,
    /// Its writer has it, but does not serve it until its operator allows that.
    Withheld,
    /// No member has a good copy.
    Lost,
}

/// The part of a file that no member serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingPart {
    /// Its size.
    pub bytes: u64,
    /// The worst of the reasons.
    pub cause: Cause,
}

/// All content of a zone that no member serves.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MissingContent {
    /// The affected files.
    pub files: BTreeMap<Ino, MissingPart>,
    /// The affected bytes of snapshots and branches.
    pub snapshot_bytes: u64,
    /// The data members that did not respond.
    pub absent: BTreeMap<MemberId, Member>,
}

/// Takes a census, and returns the files that have bytes without a copy. Must not be called from an async task.
pub fn missing_content(joined: &JoinedZone) -> Result<MissingContent> {
    // Without a quorum, the local state is the best that there is.
    let _ = joined.zone().try_read_barrier(ReadSet::Anything);
    let census = take(joined, 1, &mut |_, _| Ok(()))?;
    let mut missing = MissingContent { absent: census.absent, ..MissingContent::default() };
    let mut add = |ino: Ino, bytes: u64, cause: Cause| {
        if ino == Ino(0) {
            missing.snapshot_bytes += bytes;
        } else if bytes > 0 {
            let part = missing.files.entry(ino).or_insert(MissingPart { bytes: 0, cause });
            *part = MissingPart { bytes: part.bytes + bytes, cause: part.cause.max(cause) };
        }
    };
    for gap in &census.gaps {
        for extent in blob_extents(&**joined.zone(), gap.blob, usize::MAX)?.0 {
            let bytes = gap.ranges.overlap(extent.blob_offset..extent.blob_offset.saturating_add(extent.len));
            add(extent.ino, bytes, gap.cause);
        }
    }
    for (ino, bytes) in census.marked_lost {
        add(ino, bytes, Cause::Lost);
    }
    Ok(missing)
}

/// A data member that takes part in a census.
pub(crate) struct Holder {
    pub id: MemberId,
    pub writer: u32,
    pub health: PeerHealth,
    /// `None` for this node.
    pub client: Option<PeerClient>,
}

/// The copies of one blob.
pub(crate) struct BlobCopies {
    pub blob: BlobId,
    pub live: Ranges,
    /// What each member that responded can serve.
    pub held: BTreeMap<MemberId, Ranges>,
    /// Whether this node can read the blob from another member's bucket.
    pub is_in_bucket: bool,
}

impl BlobCopies {
    /// Returns the live ranges that fewer than `count` members have.
    pub(crate) fn on_fewer_than(&self, count: usize) -> Ranges {
        // Entry n has the live ranges of which at least n copies have been seen.
        let mut at_least = vec![Ranges::default(); count.min(self.held.len() + 1)];
        at_least.insert(0, self.live.clone());
        for held in self.held.values() {
            let gained: Vec<Ranges> = at_least.iter().map(|ranges| ranges.within(held)).collect();
            for (ranges, gained) in at_least.iter_mut().skip(1).zip(&gained) {
                ranges.add_all(gained);
            }
        }
        at_least.last().map(|enough| self.live.without(enough)).unwrap_or_default()
    }

    /// Returns the live ranges that have no source.
    fn missing(&self) -> Ranges {
        if self.is_in_bucket { Ranges::default() } else { self.on_fewer_than(1) }
    }

    /// Returns the live ranges that have a source, but fewer than `count` copies.
    pub(crate) fn short_of(&self, count: usize) -> Ranges {
        self.on_fewer_than(count).without(&self.missing())
    }
}

/// Live ranges of a blob that have no source.
pub(crate) struct Gap {
    pub blob: BlobId,
    pub ranges: Ranges,
    pub cause: Cause,
}

/// The result of a census.
#[derive(Default)]
pub(crate) struct Census {
    /// The data members that did not respond.
    pub absent: BTreeMap<MemberId, Member>,
    pub gaps: Vec<Gap>,
    /// The bytes of each file that a restore or repair has marked as lost.
    pub marked_lost: BTreeMap<Ino, u64>,
}

/// Is shown the members that respond, and the copies of a blob. It may add copies.
pub(crate) type Visit<'a> = dyn FnMut(&[Holder], &mut BlobCopies) -> Result<()> + 'a;

/// Takes a census and records its totals. Must not be called from an async task.
///
/// `visit` is called for each live blob, unless `enough` members have all of it.
pub(crate) fn take(joined: &JoinedZone, enough: usize, visit: &mut Visit<'_>) -> Result<Census> {
    let began = Instant::now();
    let others = other_data_members(joined);
    let members = others.keys().copied().collect();
    let mut counter = Counter::begin(joined, others)?;
    let mut blobs = live_blobs(joined)?;
    // The last copy may be in an entry that this node has only just applied. If it does not fit, it counts as missing.
    let _ = joined.local_content().inline().store_unconfirmed(u64::MAX);
    let live_bytes = blobs.iter().map(|(_, blob)| blob.live).sum::<u64>();
    blobs.retain(|(blob, _)| !joined.has_object(*blob));
    let mut missing = counter.count(&blobs, enough, visit)?;
    if !missing.is_empty() && counter.absent.is_empty() && joined.zone().read_barrier(ReadSet::Anything).is_ok() {
        // This node may have been behind, and the others have deleted what they know to be dead.
        let mut again = live_blobs(joined)?;
        again.retain(|(blob, _)| missing.contains_key(blob));
        missing = counter.count(&again, 1, &mut |_, _| Ok(()))?;
    }
    let mut census = Census {
        gaps: missing.into_iter().map(|(blob, ranges)| Gap { blob, ranges, cause: counter.cause(blob) }).collect(),
        absent: counter.absent,
        marked_lost: marked_lost(&**joined.zone(), live_bytes)?,
    };
    census.gaps.extend(damaged_objects(joined)?);
    let mut totals =
        CensusTotals { began, members, lost_bytes: census.marked_lost.values().sum(), unreachable_bytes: 0 };
    for gap in &census.gaps {
        match gap.cause {
            Cause::Unreachable => totals.unreachable_bytes += gap.ranges.bytes(),
            Cause::Withheld | Cause::Lost => totals.lost_bytes += gap.ranges.bytes(),
        }
    }
    joined.integrity.record(totals);
    Ok(census)
}

/// Returns the other members that keep content.
pub(crate) fn other_data_members(joined: &JoinedZone) -> BTreeMap<MemberId, Member> {
    joined.copies().data_members().into_iter().collect()
}

/// Returns the ranges of a blob that a zone's files, snapshots and branches refer to.
pub(crate) fn live_ranges(zone: &dyn Zone, blob: BlobId) -> Result<Ranges> {
    let (extents, _) = blob_extents(zone, blob, usize::MAX)?;
    Ok(Ranges::from_bounds(extents.iter().map(|at| (at.blob_offset, at.blob_offset.saturating_add(at.len)))))
}

/// Lists the blobs with live bytes. Changes that are not committed yet do not count: their content has no copies.
pub(super) fn live_blobs(joined: &JoinedZone) -> Result<Vec<(BlobId, Blob)>> {
    let mut found = Vec::new();
    joined.zone().read_committed(&mut |state| {
        state.try_scan(Table::Blob, &[], &[0xff; 9], &mut |key, value| {
            let blob: Blob = model::decode("blob", value)?;
            if blob.live > 0 {
                found.push((BlobId(keys::parse_one(key)?), blob));
            }
            Ok(ControlFlow::Continue(()))
        })
    })?;
    Ok(found)
}

/// Lists the live ranges that the zone's store has lost. Its other objects need no copy on a member.
fn damaged_objects(joined: &JoinedZone) -> Result<Vec<Gap>> {
    let mut gaps = Vec::new();
    DAMAGED.for_each(&**joined.zone(), |id, damaged| {
        let ranges = Ranges::from_bounds(damaged.into_iter().map(|range| (range.start, range.end)));
        gaps.push(Gap { blob: BlobId(id), ranges, cause: Cause::Lost });
    })?;
    for gap in &mut gaps {
        gap.ranges = gap.ranges.within(&live_ranges(&**joined.zone(), gap.blob)?);
    }
    gaps.retain(|gap| !gap.ranges.is_empty());
    Ok(gaps)
}

/// Finds the extents that are marked as lost, given the live bytes of all blobs.
fn marked_lost(zone: &dyn Zone, live_bytes: u64) -> Result<BTreeMap<Ino, u64>> {
    let mut found = BTreeMap::new();
    if zone.usage()?.allocated == live_bytes {
        return Ok(found);
    }
    pages(zone, Table::Extent, 0, u64::MAX, &mut |key, value| {
        let extent: Extent = model::decode("extent", value)?;
        if extent.blob == BlobId::LOST {
            *found.entry(Ino(keys::parse_pair(key)?.0)).or_default() += extent.len;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(found)
}

/// A census in progress.
struct Counter<'a> {
    joined: &'a JoinedZone,
    others: BTreeMap<MemberId, Member>,
    holders: Vec<Holder>,
    absent: BTreeMap<MemberId, Member>,
}

impl Counter<'_> {
    fn begin(joined: &JoinedZone, others: BTreeMap<MemberId, Member>) -> Result<Counter<'_>> {
        let probes = joined.block_on(probe_others(joined));
        let health = PeerHealth {
            withheld_bytes: joined.integrity.withheld_bytes(),
            refuses_copies: room::shortage(joined).is_some(),
            ..PeerHealth::default()
        };
        let mut holders = vec![Holder { id: joined.member(), writer: joined.writer(), health, client: None }];
        let mut absent = BTreeMap::new();
        for (id, about) in &others {
            let Some(Probe::Reachable(health)) = probes.get(id) else {
                absent.insert(*id, about.clone());
                continue;
            };
            let client = Some(joined.links().client(*id, about)?);
            holders.push(Holder { id: *id, writer: about.writer, health: *health, client });
        }
        Ok(Counter { joined, others, holders, absent })
    }

    /// Counts the copies of `blobs`, and returns the ranges without a source.
    fn count(
        &mut self,
        blobs: &[(BlobId, Blob)],
        enough: usize,
        visit: &mut Visit<'_>,
    ) -> Result<BTreeMap<BlobId, Ranges>> {
        let mut missing = BTreeMap::new();
        for batch in blobs.chunks(BLOBS_PER_REQUEST) {
            let mut inventories = self.inventories(&batch.iter().map(|(id, _)| *id).collect::<Vec<_>>())?;
            for (blob, record) in batch {
                let held = inventories.remove(blob).unwrap_or_default();
                if held.values().filter(|ranges| ranges.overlap(0..record.len) == record.len).count() >= enough {
                    continue;
                }
                let is_own = blob.origin().0 == self.joined.writer();
                let mut copies = BlobCopies {
                    blob: *blob,
                    live: live_ranges(&**self.joined.zone(), *blob)?,
                    held,
                    is_in_bucket: !is_own && self.is_writer_away(*blob) && bucket_of(self.joined, *blob)?.is_some(),
                };
                visit(&self.holders, &mut copies)?;
                let ranges = copies.missing();
                if !ranges.is_empty() {
                    missing.insert(*blob, ranges);
                }
            }
        }
        Ok(missing)
    }

    /// Asks each member what it has of `blobs`. One that fails to answer is absent for the rest of the census.
    fn inventories(&mut self, blobs: &[BlobId]) -> Result<BTreeMap<BlobId, BTreeMap<MemberId, Ranges>>> {
        let mut found: BTreeMap<BlobId, BTreeMap<MemberId, Ranges>> = BTreeMap::new();
        let mut failed = BTreeSet::new();
        for holder in &self.holders {
            let held = match &holder.client {
                None => {
                    Some(blobs.iter().map(|blob| self.joined.local_content().inventory(*blob)).collect::<Result<_>>()?)
                }
                Some(client) => self.ask(client, blobs),
            };
            let Some(held) = held else {
                failed.insert(holder.id);
                continue;
            };
            for (blob, ranges) in blobs.iter().zip(held) {
                found.entry(*blob).or_default().insert(holder.id, ranges);
            }
        }
        self.holders.retain(|holder| !failed.contains(&holder.id));
        for id in failed {
            self.absent.extend(self.others.remove_entry(&id));
        }
        Ok(found)
    }

    fn ask(&self, client: &PeerClient, blobs: &[BlobId]) -> Option<Vec<Ranges>> {
        match self.joined.block_on(client.kept_content(blobs, REQUEST_TIMEOUT)) {
            Ok(held) => Some(held),
            // The ranges of several fragmented blobs may not fit into one reply.
            Err(_) if blobs.len() > 1 => blobs.iter().map(|blob| self.ask(client, &[*blob])?.pop()).collect(),
            Err(error) => {
                tracing::debug!("cannot list the content on member {}: {error}", client.member());
                None
            }
        }
    }

    /// Whether a blob's writer takes no part. Otherwise its inventory also covers its bucket.
    fn is_writer_away(&self, blob: BlobId) -> bool {
        self.holders.iter().all(|holder| holder.writer != blob.origin().0)
    }

    fn cause(&self, blob: BlobId) -> Cause {
        let writer = self.holders.iter().find(|holder| holder.writer == blob.origin().0);
        if writer.is_some_and(|writer| writer.health.withheld_bytes > 0) {
            Cause::Withheld
        } else if self.absent.is_empty() {
            Cause::Lost
        } else {
            Cause::Unreachable
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Ranges> {
        vec((0..40u64, 0..12u64), 0..4).prop_map(|all| Ranges::from_bounds(all.iter().map(|(at, len)| (*at, at + len))))
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn copies_are_counted_for_each_live_byte(live in ranges(), held in vec(ranges(), 0..4), count in 1..6usize) {
            let held: BTreeMap<_, _> = (0..).map(MemberId).zip(held).collect();
            let copies = BlobCopies { blob: BlobId(1), live, held, is_in_bucket: false };
            for at in 0..60 {
                let has = |ranges: &Ranges| ranges.overlap(at..at + 1) == 1;
                let holders = copies.held.values().filter(|held| has(held)).count();
                let is_live = has(&copies.live);
                prop_assert_eq!(has(&copies.missing()), is_live && holders == 0);
                prop_assert_eq!(has(&copies.short_of(count)), is_live && (1..count).contains(&holders));
            }
        }
    }
}
