//! Computes how much content snapshots hold: each one alone, or several together.

pub(super) mod recent;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use nexus_kernel::machine::extents;
use nexus_kernel::model::history_keys::{self, PIN};
use nexus_kernel::model::{self, Extent, Pin, Snapshot, SnapshotKind};
use nexus_kernel::query::history::{SnapshotView, all_snapshots, read, visit_saved_values_of};
use nexus_kernel::query::scan::{BlobExtent, covered_bytes, extents_by_blob, pages_between};
use nexus_kernel::{BlobId, Ino, Result, SnapshotId, Table, Zone};

pub(super) use self::recent::Freshness;
use super::SnapshotSpace;
use super::catalog::{Catalog, Timeline};

/// How long a listing works on a name index that is not complete, before it gives up on sizes.
const INDEX_TIME: Duration = Duration::from_millis(500);
/// The files of this many blobs are read once for all of them, unless those blobs have more extents than this.
const GROUP_BLOBS: usize = 4096;
const MAX_GROUP_EXTENTS: usize = 1 << 18;

/// A range of a blob, and who has it.
#[derive(Clone, Copy)]
struct Claim {
    start: u64,
    end: u64,
    /// The newest snapshot that has it, or `None` for a live file.
    newest: Option<SnapshotId>,
    /// Whether an older one has it too.
    is_shared: bool,
}

impl Claim {
    /// The snapshot that it is charged to. `None` keeps the range from being charged to any.
    fn owner(&self, shared: Shared) -> Option<SnapshotId> {
        match shared {
            Shared::Nobody if self.is_shared => None,
            Shared::Nobody | Shared::Newest => self.newest,
        }
    }
}

/// The result of one pass over the saved extents.
#[derive(Default)]
struct Sizes {
    /// The bytes that only one snapshot has.
    exclusive: Charges,
    /// The bytes that each is the newest to have.
    newest: Charges,
    /// The number of saved and live extents that were read.
    records: u64,
}

impl Sizes {
    fn charge(&mut self, claims: &[Claim]) {
        add_charges(claims, Shared::Nobody, &mut self.exclusive);
        add_charges(claims, Shared::Newest, &mut self.newest);
    }
}

/// The bytes that are charged to each snapshot.
pub(super) type Charges = HashMap<SnapshotId, u64>;

/// Which snapshot is charged for content that several have. Content that a live file has is never charged.
#[derive(Clone, Copy)]
enum Shared {
    Nobody,
    Newest,
}

/// Returns the bytes that only one snapshot has, or `None` while the name index is being built.
pub(super) fn exclusive_bytes(catalog: &Catalog, timeline: &Timeline, freshness: Freshness) -> Result<Option<Charges>> {
    if !has_index_soon(catalog, timeline)? {
        return Ok(None);
    }
    Ok(Some(recent::measurement(catalog, timeline, freshness, &mut || true)?.exclusive_bytes.clone()))
}

fn has_index_soon(catalog: &Catalog, timeline: &Timeline) -> Result<bool> {
    let began = Instant::now();
    match catalog.build_index(timeline, &mut || began.elapsed() < INDEX_TIME) {
        // Snapshots must be listed on a full disk, so that some can be removed.
        Err(nexus_kernel::Error::NoSpace) => Ok(false),
        built => built,
    }
}

/// Charges the content that the selected snapshots hold to the newest that has it. If they are removed oldest first,
/// each releases its charge. The name index must be complete. If `go_on` stops it, the charges are incomplete.
pub(super) fn held_bytes(
    timeline: &Timeline,
    selects: &dyn Fn(&Snapshot) -> bool,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<Charges> {
    Ok(measure(timeline, selects, go_on)?.newest)
}

/// Adds the snapshots of a zone or branch to `total`, and as much of their content as is found before `deadline`.
pub(super) fn add_to_total(
    catalog: &Catalog,
    timeline: &Timeline,
    deadline: Instant,
    freshness: Freshness,
    total: &mut SnapshotSpace,
) -> Result<()> {
    let go_on = &mut || Instant::now() < deadline;
    let snapshots = read(&*timeline.zone, all_snapshots)?;
    if snapshots.is_empty() {
        // Branches of other zones have pins here.
        total.recounted_bytes += recounted_bytes(timeline, go_on)?;
        return Ok(());
    }
    let internal = snapshots.iter().filter(|snapshot| snapshot.kind == SnapshotKind::Internal).count();
    total.bases += internal;
    total.snapshots += snapshots.len() - internal;
    if !catalog.build_index(timeline, &mut || false)? {
        total.recounted_bytes += recounted_bytes(timeline, go_on)?;
        total.is_partial = true;
        return Ok(());
    }
    let measured = recent::measurement(catalog, timeline, freshness, go_on)?;
    total.held_bytes += measured.held_bytes;
    total.recounted_bytes += measured.recounted_bytes;
    total.is_partial |= measured.is_partial;
    total.measured_seconds_ago = total.measured_seconds_ago.max(measured.age_if_outdated(timeline.zone.stats()?.last));
    Ok(())
}

/// Returns the pinned bytes that a live file or another pin has too, as far as they are found while `go_on` allows.
fn recounted_bytes(timeline: &Timeline, go_on: &mut dyn FnMut() -> bool) -> Result<u64> {
    if timeline.branch.is_some() {
        return Ok(0);
    }
    let zone = &*timeline.zone;
    let mut blobs = BTreeSet::new();
    let mut is_stopped = false;
    let (start, end) = history_keys::range(PIN, &[]);
    pages_between(zone, Table::Sys, start.to_vec(), &end, &mut |_, value| {
        blobs.insert(model::decode::<Pin>("pin", value)?.blob);
        is_stopped = !go_on();
        Ok(if is_stopped { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    if is_stopped {
        return Ok(0);
    }
    let mut total = 0;
    visit_blobs(zone, &Vec::from_iter(blobs), |_, all| {
        let (pins, live): (Vec<_>, Vec<_>) = all.iter().copied().partition(|extent| extent.ino == Ino(0));
        let only_pinned = covered_bytes(all) - covered_bytes(live);
        total += pins.iter().map(|pin| pin.len).sum::<u64>() - only_pinned;
        if go_on() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(total)
}

/// Calls `visit` with the extents and pins of each blob. An old file is in many blobs, so they are listed in groups.
fn visit_blobs(
    zone: &dyn Zone,
    blobs: &[BlobId],
    mut visit: impl FnMut(BlobId, Vec<BlobExtent>) -> ControlFlow<()>,
) -> Result<()> {
    let mut groups: Vec<&[BlobId]> = blobs.chunks(GROUP_BLOBS).collect();
    while let Some(group) = groups.pop() {
        let limit = if group.len() > 1 { MAX_GROUP_EXTENTS } else { usize::MAX };
        let Some(mut listed) = extents_by_blob(zone, &group.iter().copied().collect(), limit)? else {
            groups.extend(group.chunks(group.len().div_ceil(2)));
            continue;
        };
        for blob in group {
            if visit(*blob, listed.blobs.remove(blob).unwrap_or_default()).is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn measure(timeline: &Timeline, selects: &dyn Fn(&Snapshot) -> bool, go_on: &mut dyn FnMut() -> bool) -> Result<Sizes> {
    let mut sizes = Sizes::default();
    let zone = &*timeline.zone;
    let mut claims = BTreeMap::<BlobId, Vec<Claim>>::new();
    let mut claim = |state: &dyn nexus_kernel::MetaRead, extent: Extent, needed_by: &[SnapshotId]| -> Result<()> {
        // The base of a branch keeps what it inherits.
        for found in state.locate(extent)?.into_iter().filter(|found| found.blob.is_some() && !extent.is_inherited()) {
            claims.entry(found.blob).or_default().push(Claim {
                start: found.blob_offset,
                end: found.blob_offset + found.len,
                newest: needed_by.iter().max().copied(),
                is_shared: needed_by.len() > 1,
            });
        }
        Ok(())
    };
    visit_saved_values_of(zone, selects, Some(Table::Extent), SnapshotId(0), &mut |values| {
        sizes.records += values.len() as u64;
        zone.read(&mut |live| {
            for saved in &values {
                let (Some(value), Some(first)) = (&saved.value, saved.needed_by.first()) else { continue };
                let Ok(view) = SnapshotView::open(live, *first) else { continue };
                claim(&view, model::decode("extent", value)?, &saved.needed_by)?;
            }
            Ok(())
        })?;
        Ok(if go_on() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    })?;
    if let Some((_, branch)) = &timeline.branch {
        for ino in branch.changed_inodes()? {
            read(zone, |state| {
                extents(state, ino, 0, u64::MAX, usize::MAX)?
                    .into_iter()
                    .try_for_each(|(_, extent)| claim(state, extent, &[]))
            })?;
        }
    }
    claims.retain(|_, claims| claims.iter().any(|claim| claim.newest.is_some()));
    if timeline.branch.is_some() {
        claims.values().for_each(|claims| sizes.charge(claims));
        return Ok(sizes);
    }
    let blobs: Vec<BlobId> = claims.keys().copied().collect();
    visit_blobs(zone, &blobs, |blob, all| {
        let mut claims = claims.remove(&blob).unwrap_or_default();
        for live in all.iter().filter(|extent| extent.ino != Ino(0)) {
            let end = live.blob_offset + live.len;
            claims.push(Claim { start: live.blob_offset, end, newest: None, is_shared: false });
        }
        sizes.records += all.len() as u64;
        sizes.charge(&claims);
        ControlFlow::Continue(())
    })?;
    Ok(sizes)
}

/// Charges the bytes of one blob.
fn add_charges(claims: &[Claim], shared: Shared, totals: &mut Charges) {
    let mut edges: Vec<_> = claims
        .iter()
        .flat_map(|claim| [(claim.start, 1, claim.owner(shared)), (claim.end, -1, claim.owner(shared))])
        .collect();
    edges.sort_unstable();
    let mut owners = BTreeMap::<Option<SnapshotId>, i64>::new();
    let mut at = 0;
    for (offset, step, owner) in edges {
        let is_charged = match shared {
            Shared::Nobody => owners.len() == 1,
            Shared::Newest => !owners.contains_key(&None),
        };
        if is_charged && let Some((Some(newest), _)) = owners.last_key_value() {
            *totals.entry(*newest).or_default() += offset - at;
        }
        at = offset;
        *owners.entry(owner).or_default() += step;
        owners.retain(|_, count| *count != 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_content_is_charged_to_nobody_or_to_the_newest_and_live_content_never() {
        let [old, new] = [SnapshotId(1), SnapshotId(2)];
        let charges = |shared| {
            let mut totals = Charges::new();
            let claims = [(0, 30, Some(old)), (10, 100, Some(new)), (60, 200, None)];
            let claims = claims.map(|(start, end, newest)| Claim { start, end, newest, is_shared: false });
            add_charges(&claims, shared, &mut totals);
            totals
        };
        assert_eq!(charges(Shared::Nobody), Charges::from([(old, 10), (new, 30)]));
        assert_eq!(charges(Shared::Newest), Charges::from([(old, 10), (new, 50)]));
    }
}
