//! Computes how much content each snapshot alone holds.

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use nexus_kernel::machine::extents;
use nexus_kernel::model::{self, Extent};
use nexus_kernel::query::history::{read, visit_saved_values};
use nexus_kernel::query::scan::blob_extents;
use nexus_kernel::{BlobId, Ino, Result, SnapshotId, Table};

use super::catalog::{Catalog, Timeline};

/// How long a listing works on a name index that is not complete, before it gives up on sizes.
const INDEX_TIME: Duration = Duration::from_millis(500);

/// A range of a blob, and the snapshot that has it. `None` stands for a live file or several snapshots.
type Claim = (u64, u64, Option<SnapshotId>);

/// Returns the bytes that only one snapshot has, or `None` while the name index is being built.
pub(super) fn exclusive_bytes(catalog: &Catalog, timeline: &Timeline) -> Result<Option<HashMap<SnapshotId, u64>>> {
    let (zone, began) = (&*timeline.zone, Instant::now());
    if !catalog.build_index(timeline, &mut || began.elapsed() < INDEX_TIME)? {
        return Ok(None);
    }
    let mut claims = BTreeMap::<BlobId, Vec<Claim>>::new();
    let mut claim = |state: &dyn nexus_kernel::MetaRead, extent: Extent, owner| -> Result<()> {
        // The base of a branch keeps what it inherits.
        for found in state.locate(extent)?.into_iter().filter(|found| found.blob.is_some() && !extent.is_inherited()) {
            claims.entry(found.blob).or_default().push((found.blob_offset, found.blob_offset + found.len, owner));
        }
        Ok(())
    };
    visit_saved_values(zone, (Some(Table::Extent), SnapshotId(0)), &mut |values| {
        zone.read(&mut |live| {
            for saved in &values {
                let (Some(value), Some(first)) = (&saved.value, saved.needed_by.first()) else { continue };
                let view = nexus_kernel::query::history::SnapshotView::open(live, *first);
                let Ok(view) = view else { continue };
                claim(&view, model::decode("extent", value)?, (saved.needed_by.len() == 1).then_some(*first))?;
            }
            Ok(())
        })
        .map(ControlFlow::Continue)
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
    let mut bytes = HashMap::new();
    for (blob, mut claims) in claims.into_iter().filter(|(_, claims)| claims.iter().any(|claim| claim.2.is_some())) {
        if timeline.branch.is_none() {
            let live = blob_extents(zone, blob, usize::MAX)?.0.into_iter().filter(|extent| extent.ino != Ino(0));
            claims.extend(live.map(|extent| (extent.blob_offset, extent.blob_offset + extent.len, None)));
        }
        add_exclusive(&claims, &mut bytes);
    }
    Ok(Some(bytes))
}

/// Adds the bytes of one blob that have a single owner to that snapshot's total.
fn add_exclusive(claims: &[Claim], totals: &mut HashMap<SnapshotId, u64>) {
    let mut edges: Vec<_> =
        claims.iter().flat_map(|(start, end, owner)| [(*start, 1, *owner), (*end, -1, *owner)]).collect();
    edges.sort_unstable();
    let (mut owners, mut at) = (BTreeMap::<Option<SnapshotId>, i64>::new(), 0);
    for (offset, step, owner) in edges {
        if let (1, Some((Some(only), _))) = (owners.len(), owners.first_key_value()) {
            *totals.entry(*only).or_default() += offset - at;
        }
        at = offset;
        *owners.entry(owner).or_default() += step;
        owners.retain(|_, count| *count != 0);
    }
}
