//! Maintains the pins, which keep the content of snapshots and branches alive.
//!
//! Their extents are never rewritten, so the blob and offset in them are only an *address*. The pins of a blob's
//! addresses do not overlap. Each counts once towards the live bytes of the blob that has the content now.

use std::collections::BTreeSet;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::command::Relocation;
use crate::error::{Error, Result};
use crate::ids::{BlobId, StoreId};
use crate::machine::txn::Txn;
use crate::model::history_keys::{self, PIN_REF};
use crate::model::{self, Extent, Pin};
use crate::ports::metastore::Table;
use crate::query::history::{PlacedPins, pins_between, pins_in};

/// Adds a reference to an extent's bytes. Those that are not pinned yet must still be at their address.
pub(super) fn pin(txn: &mut Txn<'_>, extent: Extent) -> Result<()> {
    edit(txn, extent, |txn, offset, len, old| match old {
        Some(old) => Ok(Some(Pin { count: old.count + 1, ..old })),
        None => {
            let new = Pin { len, count: 1, blob: extent.blob, blob_offset: offset };
            txn.count_bytes(&new.extent())?;
            Ok(Some(new))
        }
    })
}

/// Removes a reference to an extent's bytes.
pub(super) fn unpin(txn: &mut Txn<'_>, extent: Extent) -> Result<()> {
    edit(txn, extent, |txn, _, _, old| match old {
        Some(old) if old.count > 1 => Ok(Some(Pin { count: old.count - 1, ..old })),
        Some(old) => txn.uncount_bytes(&old.extent()).map(|()| None),
        None => Err(Error::Corrupt(format!("a snapshot or branch refers to blob {} without a pin", extent.blob))),
    })
}

/// Moves the pinned bytes among those that compaction has copied. Returns their number.
pub(in crate::machine) fn relocate(
    txn: &mut Txn<'_>,
    from: BlobId,
    store: StoreId,
    moves: &[Relocation],
) -> Result<u64> {
    let mut moves: Vec<_> = moves.iter().collect();
    moves.sort_by_key(|relocation| relocation.from_offset);
    let longest = moves.iter().map(|relocation| relocation.to.len).max().unwrap_or(0);
    let (mut moved, mut refs) = (0, BTreeSet::new());
    for (address, pin) in pins_in(txn, from)? {
        let (mut start, end) = (pin.blob_offset, pin.blob_offset + pin.len);
        let first = moves.partition_point(|relocation| relocation.from_offset.saturating_add(longest) <= start);
        for Relocation { from_offset, to, .. } in moves.iter().skip(first).take_while(|next| next.from_offset < end) {
            let (part_start, part_end) = (start.max(*from_offset), end.min(from_offset.saturating_add(to.len)));
            if part_start >= part_end {
                continue;
            }
            let (len, blob_offset) = (part_end - part_start, to.blob_offset.saturating_add(part_start - from_offset));
            txn.register_blob(&Extent { len, blob: to.blob, blob_offset }, store)?;
            let part = address.part(part_start - pin.blob_offset, len);
            edit(txn, part, |txn, offset, _, old| {
                let Some(old) = old else { return Ok(None) };
                let new = Pin { blob: to.blob, blob_offset: blob_offset + (offset - part.blob_offset), ..old };
                txn.uncount_bytes(&old.extent())?;
                txn.count_bytes(&new.extent())?;
                Ok(Some(new))
            })?;
            refs.insert((to.blob, address.blob));
            moved += len;
            start = part_end;
        }
    }
    for (blob, original) in refs {
        txn.put(Table::Sys, history_keys::key(PIN_REF, &[blob.0, original.0]), Bytes::new());
    }
    Ok(moved)
}

/// Replaces each pin and each gap within `range` by the result of `change`, which gets its offset and length. Pins are
/// split at the ends of the range, and merged where possible.
fn edit(
    txn: &mut Txn<'_>,
    range: Extent,
    mut change: impl FnMut(&mut Txn<'_>, u64, u64, Option<Pin>) -> Result<Option<Pin>>,
) -> Result<()> {
    if !range.blob.is_some() || range.len == 0 {
        return Ok(());
    }
    let (start, end) = (range.blob_offset, range.blob_offset.saturating_add(range.len));
    let old = pins_between(txn, range.blob, start.saturating_sub(1), end.saturating_add(1))?;
    let mut cuts: SmallVec<u64, 8> = old.iter().flat_map(|(at, pin)| [*at, at + pin.len]).chain([start, end]).collect();
    cuts.sort_unstable();
    cuts.dedup();
    let (mut new, mut remaining) = (PlacedPins::new(), old.iter().peekable());
    for (&from, &to) in cuts.iter().zip(cuts.iter().skip(1)) {
        remaining.next_if(|(at, pin)| at + pin.len <= from);
        let mut part = remaining.peek().filter(|(at, _)| *at <= from).map(|(at, pin)| pin.part(from - at, to - from));
        if (start..end).contains(&from) {
            part = change(txn, from, to - from, part)?;
        }
        match (part, new.last_mut()) {
            (Some(part), Some((at, last))) if *at + last.len == from && last.continues_with(&part) => {
                last.len += part.len
            }
            (Some(part), _) => new.push((from, part)),
            (None, _) => {}
        }
    }
    let find = |pins: &PlacedPins, at: u64| pins.get(pins.binary_search_by_key(&at, |(at, _)| *at).ok()?).map(|p| p.1);
    for (at, _) in old.iter().filter(|(at, _)| find(&new, *at).is_none()) {
        txn.delete(Table::Sys, history_keys::pin(range.blob, *at));
    }
    for (at, pin) in new.iter().filter(|(at, pin)| find(&old, *at) != Some(*pin)) {
        txn.put(Table::Sys, history_keys::pin(range.blob, *at), model::encode(pin)?);
    }
    Ok(())
}
