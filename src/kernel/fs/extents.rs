//! Resolves file ranges to extents, a bounded number at a time.

use std::ops::ControlFlow;

use smallvec::SmallVec;

use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::model::{self, Extent, keys};
use crate::ports::metastore::{MetaRead, Table};

/// The extents of a file range.
pub(super) struct Plan {
    /// File offsets and extents in ascending order, clipped to the requested range.
    pub(super) runs: SmallVec<(u64, Extent), 8>,
    /// The end of the resolved range. Anything before it that no run covers is a hole.
    pub(super) until: u64,
}

/// The minimum number of extents in a read that counts as fragmented.
const FRAGMENTED_MIN_EXTENTS: usize = 16;
/// A read counts as fragmented only if its extents are shorter than this on average.
const FRAGMENTED_MEAN_BYTES: u64 = 32 << 10;

impl Plan {
    /// Returns whether the range has so many small extents that sequential reads are slow.
    pub(super) fn is_fragmented(&self) -> bool {
        let bytes: u64 = self.runs.iter().map(|(_, extent)| extent.len).sum();
        self.runs.len() >= FRAGMENTED_MIN_EXTENTS && bytes / (self.runs.len() as u64) < FRAGMENTED_MEAN_BYTES
    }
}

/// Resolves at most `limit` extents of `[from, to)`. Extents that are adjacent in both file and blob are merged.
pub(super) fn plan(state: &dyn MetaRead, ino: Ino, from: u64, to: u64, limit: usize) -> Result<Plan> {
    let mut plan = Plan { runs: SmallVec::new(), until: to };
    if from >= to {
        return Ok(plan);
    }
    let mut taken = 0;
    let mut bad = None;
    let mut take = |key: &[u8], value: &[u8]| match parse(key, value) {
        Ok((offset, extent)) => {
            if taken >= limit {
                plan.until = offset.clamp(from, to);
                return ControlFlow::Break(());
            }
            taken += 1;
            let (start, end) = (offset.max(from), offset.saturating_add(extent.len).min(to));
            if start < end {
                push(&mut plan.runs, start, extent.part(start - offset, end - start));
            }
            if end >= to { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        }
        Err(error) => {
            bad = Some(error);
            ControlFlow::Break(())
        }
    };
    // First the extent that starts at or before `from`, then those that start after it.
    let after = from.saturating_add(1);
    let mut covered = false;
    state.scan_back(Table::Extent, &keys::extent(ino, 0), &keys::extent(ino, after), &mut |key, value| {
        covered = take(key, value).is_break();
        ControlFlow::Break(())
    })?;
    if !covered && after < to {
        state.scan(Table::Extent, &keys::extent(ino, after), &keys::extent(ino, to), &mut take)?;
    }
    bad.map_or(Ok(()), Err)?;
    for (mut offset, stored) in std::mem::take(&mut plan.runs) {
        for extent in state.locate(stored)? {
            push(&mut plan.runs, offset, extent);
            offset += extent.len;
        }
    }
    Ok(plan)
}

/// Returns the end of the longest prefix of `[from, to)` that overlaps at most `limit` extents.
pub(super) fn step_end(state: &dyn MetaRead, ino: Ino, from: u64, to: u64, limit: usize) -> Result<u64> {
    let (mut seen, mut end) = (0, to);
    let after = from.saturating_add(1);
    if after >= to {
        return Ok(to);
    }
    state.try_scan(Table::Extent, &keys::extent(ino, after), &keys::extent(ino, to), &mut |key, _| {
        seen += 1;
        if seen < limit {
            return Ok(ControlFlow::Continue(()));
        }
        end = keys::parse_pair(key)?.1;
        Ok(ControlFlow::Break(()))
    })?;
    Ok(end)
}

fn parse(key: &[u8], value: &[u8]) -> Result<(u64, Extent)> {
    let (_, offset) = keys::parse_pair(key)?;
    let extent: Extent = model::decode("extent", value)?;
    if extent.len == 0 || offset.checked_add(extent.len).is_none() {
        return Err(Error::Corrupt(format!("extent at offset {offset} has invalid length {}", extent.len)));
    }
    Ok((offset, extent))
}

fn push(runs: &mut SmallVec<(u64, Extent), 8>, offset: u64, extent: Extent) {
    if let Some((last_offset, last)) = runs.last_mut()
        && *last_offset + last.len == offset
        && last.continues_with(&extent)
    {
        last.len += extent.len;
        return;
    }
    runs.push((offset, extent));
}
