//! Queries on pins: where the bytes at an address are, and which pinned bytes are in a blob.

use std::ops::ControlFlow;

use smallvec::SmallVec;

use super::collect;
use crate::error::Result;
use crate::ids::BlobId;
use crate::model::history_keys::{self, PIN, PIN_REF};
use crate::model::{self, Extent, Pin};
use crate::ports::metastore::{Located, MetaRead, Table};

/// Pins with the offsets of their addresses, in ascending order.
pub(crate) type PlacedPins = SmallVec<(u64, Pin), 4>;

/// Returns the pins whose addresses overlap `[start, end)` of a blob, unclipped.
pub(crate) fn pins_between(state: &dyn MetaRead, blob: BlobId, start: u64, end: u64) -> Result<PlacedPins> {
    let (mut found, mut failed) = (PlacedPins::new(), Ok(()));
    state.scan_back(Table::Sys, &history_keys::pin(blob, 0), &history_keys::pin(blob, end), &mut |key, value| {
        match parse(key, value) {
            Ok((at, pin)) if at.saturating_add(pin.len) > start => {
                found.push((at, pin));
                if at > start {
                    return ControlFlow::Continue(());
                }
            }
            Ok(_) => {}
            Err(error) => failed = Err(error),
        }
        ControlFlow::Break(())
    })?;
    found.reverse();
    failed.map(|()| found)
}

/// Returns where the bytes at an address are now. Those without a pin have not moved: a live file has them.
pub fn follow_pins(state: &dyn MetaRead, address: Extent) -> Result<Located> {
    if !address.blob.is_some() {
        return Ok(SmallVec::from([address]));
    }
    let address = address.as_own();
    let (start, end) = (address.blob_offset, address.blob_offset.saturating_add(address.len));
    let (mut found, mut at) = (Located::new(), start);
    let mut push = |next: Extent| match found.last_mut() {
        _ if next.len == 0 => {}
        Some(last) if last.continues_with(&next) => last.len += next.len,
        _ => found.push(next),
    };
    for (offset, pin) in pins_between(state, address.blob, start, end)? {
        let (from, to) = (offset.max(at), (offset + pin.len).min(end));
        push(address.part(at - start, from - at));
        push(pin.extent().part(from - offset, to.saturating_sub(from)));
        at = to;
    }
    push(address.part(at - start, end - at));
    Ok(found)
}

/// Returns the pins whose bytes are in `blob` now, each with its address.
pub fn pins_in(state: &dyn MetaRead, blob: BlobId) -> Result<Vec<(Extent, Pin)>> {
    let original = |key: &[u8], _: &[u8]| history_keys::numbers(key).map(|[_, original]| BlobId(original));
    let mut found = Vec::new();
    let originals = collect(state, history_keys::range(PIN_REF, &[blob.0]), usize::MAX, original)?;
    for original in originals.into_iter().filter(|original| *original != blob).chain([blob]) {
        let pins = collect(state, history_keys::range(PIN, &[original.0]), usize::MAX, parse)?;
        let here = pins.into_iter().filter(|(_, pin)| pin.blob == blob);
        found.extend(here.map(|(at, pin)| (Extent { len: pin.len, blob: original, blob_offset: at }, pin)));
    }
    Ok(found)
}

/// Returns the blobs whose addresses have pins, even if they have been dropped. Their ids must not be used again.
pub fn pinned_blobs(state: &dyn MetaRead) -> Result<Vec<BlobId>> {
    let (mut found, (mut start, end)) = (Vec::new(), history_keys::range(PIN, &[]));
    while let Some([blob]) = collect(state, (start, end.clone()), 1, |key, _| history_keys::numbers(key))?.pop() {
        found.push(BlobId(blob));
        start = history_keys::range(PIN, &[blob]).1;
    }
    Ok(found)
}

fn parse(key: &[u8], value: &[u8]) -> Result<(u64, Pin)> {
    let [_, offset] = history_keys::numbers(key)?;
    Ok((offset, model::decode("pin", value)?))
}
