//! Computes how much content snapshots hold: each one alone, or several together.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use nexus_kernel::machine::extents;
use nexus_kernel::model::{self, Extent, Snapshot, SnapshotKind};
use nexus_kernel::query::history::{
    SnapshotView, all_snapshots, pinned_blobs, pins_between, read, visit_saved_values_of,
};
use nexus_kernel::query::scan::{BlobExtent, blob_extents, covered_bytes, extents_by_blob};
use nexus_kernel::{BlobId, Ino, Result, SnapshotId, Table, Zone};

use super::SnapshotSpace;
use super::catalog::{Catalog, Timeline};

/// How long a listing works on a name index that is not complete, before it gives up on sizes.
const INDEX_TIME: Duration = Duration::from_millis(500);
/// The files of this many blobs are read once for all of them, unless those blobs have more extents than this.
const GROUP_BLOBS: usize = 64;
const MAX_GROUP_EXTENTS: usize = 1 << 18;

/// A range of a blob, and the snapshot that it is charged to. `None` keeps it from being charged to any.
type Claim = (u64, u64, Option<SnapshotId>);

/// The bytes that are charged to each snapshot.
pub(super) type Charges = HashMap<SnapshotId, u64>;

/// Which snapshot is charged for content that several have. Content that a live file has is never charged.
#[derive(Clone, Copy)]
enum Shared {
    Nobody,
    Newest,
}

/// Returns the bytes that only one snapshot has, or `None` while the name index is being built.
pub(super) fn exclusive_bytes(catalog: &Catalog, timeline: &Timeline) -> Result<Option<Charges>> {
    let began = Instant::now();
    if !catalog.build_index(timeline, &mut || began.elapsed() < INDEX_TIME)? {
        return Ok(None);
    }
    measure(timeline, &|_| true, Shared::Nobody, &mut || true).map(Some)
}

/// Charges the content that the selected snapshots hold to the newest that has it. If they are removed oldest first,
/// each releases its charge. The name index must be complete. If `go_on` stops it, the charges are incomplete.
pub(super) fn held_bytes(
    timeline: &Timeline,
    selects: &dyn Fn(&Snapshot) -> bool,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<Charges> {
    measure(timeline, selects, Shared::Newest, go_on)
}

/// Adds the snapshots of a zone or branch to `total`, and as much of their content as is found before `deadline`.
pub(super) fn add_to_total(
    catalog: &Catalog,
    timeline: &Timeline,
    deadline: Instant,
    total: &mut SnapshotSpace,
) -> Result<()> {
    let snapshots = read(&*timeline.zone, all_snapshots)?;
    if snapshots.is_empty() {
        return Ok(());
    }
    let internal = snapshots.iter().filter(|snapshot| snapshot.kind == SnapshotKind::Internal).count();
    total.bases += internal;
    total.snapshots += snapshots.len() - internal;
    let has_index = catalog.build_index(timeline, &mut || false)?;
    if has_index {
        total.held_bytes += held_bytes(timeline, &|_| true, &mut || Instant::now() < deadline)?.values().sum::<u64>();
    }
    total.is_partial |= !has_index || Instant::now() >= deadline;
    Ok(())
}

/// Returns the pinned bytes that a live file or another pin has too, as far as they are found before `deadline`.
pub(super) fn recounted_bytes(zone: &dyn Zone, deadline: Instant) -> Result<u64> {
    let mut blobs = BTreeSet::new();
    for address in read(zone, pinned_blobs)? {
        if Instant::now() >= deadline {
            return Ok(0);
        }
        let pins = read(zone, |state| pins_between(state, address, 0, u64::MAX))?;
        blobs.extend(pins.iter().map(|(_, pin)| pin.blob));
    }
    let mut total = 0;
    visit_blobs(zone, &Vec::from_iter(blobs), |_, all| {
        let (pins, live): (Vec<_>, Vec<_>) = all.iter().copied().partition(|extent| extent.ino == Ino(0));
        let only_pinned = covered_bytes(all) - covered_bytes(live);
        total += pins.iter().map(|pin| pin.len).sum::<u64>() - only_pinned;
        if Instant::now() < deadline { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(total)
}

/// Calls `visit` with the extents and pins of each blob. An old file is in many blobs, so they are listed in groups.
fn visit_blobs(
    zone: &dyn Zone,
    blobs: &[BlobId],
    mut visit: impl FnMut(BlobId, Vec<BlobExtent>) -> ControlFlow<()>,
) -> Result<()> {
    for group in blobs.chunks(GROUP_BLOBS) {
        let ids: BTreeSet<BlobId> = group.iter().copied().collect();
        let mut listed = extents_by_blob(zone, &ids, MAX_GROUP_EXTENTS)?;
        for blob in ids {
            let all = match &mut listed {
                Some(listed) => listed.blobs.remove(&blob).unwrap_or_default(),
                None => blob_extents(zone, blob, usize::MAX)?.0,
            };
            if visit(blob, all).is_break() {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn measure(
    timeline: &Timeline,
    selects: &dyn Fn(&Snapshot) -> bool,
    shared: Shared,
    go_on: &mut dyn FnMut() -> bool,
) -> Result<Charges> {
    let zone = &*timeline.zone;
    let mut claims = BTreeMap::<BlobId, Vec<Claim>>::new();
    let mut claim = |state: &dyn nexus_kernel::MetaRead, extent: Extent, owner| -> Result<()> {
        // The base of a branch keeps what it inherits.
        for found in state.locate(extent)?.into_iter().filter(|found| found.blob.is_some() && !extent.is_inherited()) {
            claims.entry(found.blob).or_default().push((found.blob_offset, found.blob_offset + found.len, owner));
        }
        Ok(())
    };
    visit_saved_values_of(zone, selects, Some(Table::Extent), SnapshotId(0), &mut |values| {
        zone.read(&mut |live| {
            for saved in &values {
                let (Some(value), Some(first)) = (&saved.value, saved.needed_by.first()) else { continue };
                let Ok(view) = SnapshotView::open(live, *first) else { continue };
                let owner = match shared {
                    Shared::Nobody => (saved.needed_by.len() == 1).then_some(*first),
                    Shared::Newest => saved.needed_by.iter().max().copied(),
                };
                claim(&view, model::decode("extent", value)?, owner)?;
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
                    .try_for_each(|(_, extent)| claim(state, extent, None))
            })?;
        }
    }
    claims.retain(|_, claims| claims.iter().any(|claim| claim.2.is_some()));
    let mut bytes = HashMap::new();
    if timeline.branch.is_some() {
        for claims in claims.values() {
            add_charges(claims, shared, &mut bytes);
        }
        return Ok(bytes);
    }
    let blobs: Vec<BlobId> = claims.keys().copied().collect();
    visit_blobs(zone, &blobs, |blob, all| {
        let mut claims = claims.remove(&blob).unwrap_or_default();
        for live in all.iter().filter(|extent| extent.ino != Ino(0)) {
            claims.push((live.blob_offset, live.blob_offset + live.len, None));
        }
        add_charges(&claims, shared, &mut bytes);
        ControlFlow::Continue(())
    })?;
    Ok(bytes)
}

/// Charges the bytes of one blob.
fn add_charges(claims: &[Claim], shared: Shared, totals: &mut Charges) {
    let mut edges: Vec<_> =
        claims.iter().flat_map(|(start, end, owner)| [(*start, 1, *owner), (*end, -1, *owner)]).collect();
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
            add_charges(&[(0, 30, Some(old)), (10, 100, Some(new)), (60, 200, None)], shared, &mut totals);
            totals
        };
        assert_eq!(charges(Shared::Nobody), Charges::from([(old, 10), (new, 30)]));
        assert_eq!(charges(Shared::Newest), Charges::from([(old, 10), (new, 50)]));
    }
}
