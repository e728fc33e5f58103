//! [`Coverage`]: how much of a file range is data, reserved by fallocate(2), or a hole.

use std::ops::Range;

use crate::error::Result;
use crate::ids::{BlobId, Ino};
use crate::machine;
use crate::ports::zone::Zone;

/// The number of extents per read transaction, which keeps each transaction short.
const STEP_EXTENTS: usize = 2048;

/// The bytes of a range, by what is in them. The three add up to its length.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Coverage {
    /// Bytes that are stored in a blob.
    pub data_bytes: u64,
    /// Bytes that are reserved and not written yet.
    pub reserved_bytes: u64,
    /// Bytes that have no space: holes, and content that a repair found lost.
    pub hole_bytes: u64,
}

impl Coverage {
    /// The coverage of `range` in a file, including writes of this node that are still buffered.
    pub fn of(zone: &dyn Zone, ino: Ino, range: Range<u64>) -> Result<Coverage> {
        let (mut data_bytes, mut reserved_bytes, mut at) = (0, 0, range.start);
        loop {
            let mut extents = Vec::new();
            zone.read_buffered(&mut |state| {
                extents = machine::extents(state, ino, at, range.end, STEP_EXTENTS)?;
                Ok(())
            })?;
            for (offset, extent) in &extents {
                let end = offset.saturating_add(extent.len).clamp(at, range.end);
                let len = end.saturating_sub(at.max(*offset));
                match extent.blob {
                    BlobId::NONE => reserved_bytes += len,
                    BlobId::LOST => {}
                    _ => data_bytes += len,
                }
                at = end;
            }
            if extents.len() < STEP_EXTENTS {
                let hole_bytes = range.end.saturating_sub(range.start) - data_bytes - reserved_bytes;
                return Ok(Coverage { data_bytes, reserved_bytes, hole_bytes });
            }
        }
    }
}
