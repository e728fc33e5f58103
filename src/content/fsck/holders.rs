//! Finds the saved extents and branch extents that pins exist for, and names the snapshots and branches that hold them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use nexus_kernel::machine::pinned_extent;
use nexus_kernel::model::history_keys::{self, OVERLAY, SAVED};
use nexus_kernel::model::{self, BranchRole, Extent};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::history::{self, SnapshotScope, follow_pins};
use nexus_kernel::{BlobId, BranchId, Error, Result, SnapshotId, Table};

/// What is wrong with a stored record.
pub(super) struct Damage(pub String);

/// Turns an error that means damage into `Ok(Err(_))`, so that `?` passes on only the others.
pub(super) fn damage_of<T>(result: Result<T>) -> Result<std::result::Result<T, Damage>> {
    match result {
        Err(Error::Corrupt(text) | Error::UnknownVersion(text)) => Ok(Err(Damage(text))),
        other => other.map(Ok),
    }
}

/// Visits the records of the `sys` table whose keys start with `prefix`.
pub(super) fn scan_prefix(
    state: &dyn MetaRead,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    let mut end = Key::from(prefix);
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    state.try_scan(Table::Sys, prefix, &end, &mut |key, value| visit(key, value).map(ControlFlow::Continue))
}

/// Returns the address that a record of a zone's `sys` table needs pinned, if any.
pub(super) fn pinned_by(key: &[u8], record: &[u8]) -> Result<Option<Extent>> {
    match (key, record.get(1..)) {
        ([OVERLAY, ..], _) => history_keys::parse_inner(key).and_then(|(table, key)| pinned_extent(table, key, record)),
        ([SAVED, table, ..], Some(value)) if *table == Table::Extent as u8 => {
            Ok(Some(model::decode::<Extent>("extent", value)?).filter(|extent| extent.blob.is_some()))
        }
        _ => Ok(None),
    }
}

/// The number of references to each address, stored as its change at the ends of ranges.
#[derive(Default)]
pub(super) struct References(BTreeMap<(BlobId, u64), i128>);

impl References {
    /// Adds `count` references to a range.
    pub(super) fn add(&mut self, address: Extent, count: i128) {
        let end = address.blob_offset.saturating_add(address.len);
        for (offset, change) in [(address.blob_offset, count), (end, -count)] {
            let sum = self.0.entry((address.blob, offset)).or_default();
            *sum += change;
            if *sum == 0 {
                self.0.remove(&(address.blob, offset));
            }
        }
    }

    /// Returns the longest ranges that have one count other than zero, in order.
    pub(super) fn ranges(&self) -> impl Iterator<Item = (Extent, i128)> {
        let mut count = 0;
        self.0.iter().zip(self.0.keys().skip(1)).filter_map(move |((&(blob, blob_offset), change), (_, end))| {
            count += change;
            (count != 0).then(|| (Extent { len: end - blob_offset, blob, blob_offset }, count))
        })
    }
}

/// Names a branch in a message.
pub(super) fn branch_title(name: &str) -> String {
    format!("branch {name:?}")
}

/// Names a snapshot in a message. The base of a branch is named after the branch.
pub(super) fn snapshot_title(state: &dyn MetaRead, host: &dyn MetaRead, id: SnapshotId) -> Result<String> {
    let Ok(Some(snapshot)) = damage_of(history::snapshot(state, id))? else { return Ok(format!("snapshot {}", id.0)) };
    if snapshot.kind == model::SnapshotKind::Internal
        && let Some(hold) = snapshot.holds.first()
        && let Ok(Some(branch)) = damage_of(history::branch(host, hold.branch))?
    {
        return Ok(format!("the base of {}", branch_title(&branch.name)));
    }
    Ok(format!("snapshot {:?}", snapshot.name))
}

/// Returns, for each blob with pinned bytes that are `affected`, the branches and some of the snapshots that have them.
/// Damaged records are skipped.
pub(super) fn holders(
    state: &dyn MetaRead,
    affected: &mut dyn FnMut(&Extent) -> bool,
) -> Result<BTreeMap<BlobId, BTreeSet<String>>> {
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    let snapshots = damage_of(history::all_snapshots(state))?.unwrap_or_default();
    let mut scope = SnapshotScope::new(snapshots.iter().map(|snapshot| snapshot.point), false);
    let mut previous = (Key::new(), SnapshotId(0));
    let mut visit = |key: &[u8], record: &[u8]| -> Result<()> {
        let mut saved = None;
        if key.first() == Some(&SAVED) {
            let (table, inner, epoch) = history_keys::parse_saved(key)?;
            let (last, after) = std::mem::replace(&mut previous, (Key::from(inner), epoch));
            let after = if *last == *inner { after } else { SnapshotId(0) };
            saved = history_keys::owner(table, inner).map(|ino| (ino, after, epoch));
        }
        let Some(address) = pinned_by(key, record)? else { return Ok(()) };
        for part in follow_pins(state, address)?.iter().filter(|part| affected(part)) {
            let titles = found.entry(part.blob).or_default();
            if let Some((ino, after, epoch)) = saved {
                for id in scope.containing(state, ino, after, epoch)? {
                    titles.insert(snapshot_title(state, state, id)?);
                }
            } else {
                let [id] = history_keys::numbers(key)?;
                let branch = history::branch(state, BranchId(id))?.filter(|branch| branch.role != BranchRole::Removed);
                titles.extend(branch.map(|branch| branch_title(&branch.name)));
            }
        }
        Ok(())
    };
    for prefix in [&[SAVED, Table::Extent as u8][..], &[OVERLAY]] {
        scan_prefix(state, prefix, |key, record| damage_of(visit(key, record)).map(drop))?;
    }
    found.retain(|_, titles| !titles.is_empty());
    Ok(found)
}
