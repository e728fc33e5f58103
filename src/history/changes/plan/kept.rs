//! Leaves the ranges that a file already has out of a patch, so that restoring a few blocks of a fragmented file changes
//! only a few records.
//!
//! ```text
//! ours    [ a ][ x ][ c ]     [ d ][ e ]
//! theirs  [ a ][ b ][ c ]     [ d ]
//! patch   Kept [ b ] Kept ---------      and the rest is removed
//! ```

use std::ops::Range;

use nexus_kernel::command::Piece;
use nexus_kernel::model::Extent;

/// Extents by file offset, ascending.
type Extents = [(u64, Extent)];

/// A range that two files map to the same bytes.
struct CommonRange {
    range: Range<u64>,
    allocated: u64,
}

/// The content of a file in a patch.
pub(crate) struct Difference {
    /// What stays, by file offset.
    pub kept: Vec<(u64, Piece)>,
    /// The parts of their extents outside those ranges.
    pub changed: Vec<(u64, Extent)>,
}

/// Compares the located extents of two files. `stored` are theirs before they were located.
pub(super) fn difference(ours: &Extents, theirs: &Extents, stored: &Extents) -> Difference {
    let common = common_ranges(ours, theirs);
    let mut changed = Vec::new();
    let mut rest = common.iter().map(|common| &common.range).peekable();
    for (start, extent) in stored {
        let end = start + extent.len;
        let mut at = *start;
        while at < end {
            while rest.next_if(|range| range.end <= at).is_some() {}
            let next = rest.peek().map_or(end..end, |range| (*range).clone());
            if next.start <= at {
                at = next.end;
                continue;
            }
            let until = next.start.min(end);
            changed.push((at, extent.part(at - start, until - at)));
            at = until;
        }
    }
    let keep =
        |CommonRange { range, allocated }| (range.start, Piece::Kept { len: range.end - range.start, allocated });
    Difference { kept: common.into_iter().map(keep).collect(), changed }
}

/// Returns the longest ranges in which the files agree. Each begins and ends with data, and may have holes within.
fn common_ranges(ours: &Extents, theirs: &Extents) -> Vec<CommonRange> {
    let mut common: Vec<CommonRange> = Vec::new();
    // Whether the files have agreed since the end of the last range.
    let mut is_open = false;
    let mut at = 0;
    while at < u64::MAX {
        let (our_part, our_len) = part_at(ours, at);
        let (their_part, their_len) = part_at(theirs, at);
        let len = our_len.min(their_len);
        match (our_part, their_part) {
            (None, None) => {}
            (Some(ours), Some(theirs)) if ours.part(0, len) == theirs.part(0, len) => {
                match common.last_mut() {
                    Some(last) if is_open => {
                        last.range.end = at + len;
                        last.allocated += len;
                    }
                    _ => common.push(CommonRange { range: at..at + len, allocated: len }),
                }
                is_open = true;
            }
            _ => is_open = false,
        }
        at += len;
    }
    common
}

/// Returns the rest of the extent at `offset`, or `None` in a hole, and the length of either.
fn part_at(extents: &Extents, offset: u64) -> (Option<Extent>, u64) {
    match extents.get(extents.partition_point(|(start, extent)| start + extent.len <= offset)) {
        Some((start, extent)) if *start <= offset => {
            let len = start + extent.len - offset;
            (Some(extent.part(offset - start, len)), len)
        }
        Some((start, _)) => (None, start - offset),
        None => (None, u64::MAX - offset),
    }
}

#[cfg(test)]
mod tests {
    use nexus_kernel::BlobId;
    use proptest::prelude::*;

    use super::*;

    /// Each byte is a hole (0), or at its own offset in one of two blobs.
    fn extents(bytes: &[u64]) -> Vec<(u64, Extent)> {
        let mut all = Vec::new();
        let mut at = 0;
        for run in bytes.chunk_by(|a, b| a == b) {
            let len = run.len() as u64;
            all.extend((run[0] > 0).then(|| (at, Extent { len, blob: BlobId::new(1, run[0]), blob_offset: at })));
            at += len;
        }
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_kept_and_changed_ranges_make_their_file(
            ours in prop::collection::vec(0..3u64, 24),
            theirs in prop::collection::vec(0..3u64, 24),
        ) {
            let Difference { kept, changed } = difference(&extents(&ours), &extents(&theirs), &extents(&theirs));
            let mut result = vec![0; 24];
            for (at, piece) in kept {
                let Piece::Kept { len, allocated } = piece else { panic!("{piece:?}") };
                let range = at as usize..(at + len) as usize;
                prop_assert_eq!(ours[range.clone()].iter().filter(|byte| **byte > 0).count() as u64, allocated);
                result[range.clone()].copy_from_slice(&ours[range]);
            }
            for (at, extent) in changed {
                prop_assert_eq!(extent.blob_offset, at);
                for at in at as usize..(at + extent.len) as usize {
                    prop_assert!(result[at] == 0 && ours[at] != theirs[at], "byte {} is sent without need", at);
                    result[at] = extent.blob.origin().1;
                }
            }
            prop_assert_eq!(result, theirs);
        }
    }
}
