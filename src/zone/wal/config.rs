//! Settings of the WAL.

use nexus_kernel::{Error, Result};

use super::format::{HEADER_BYTES, IMAGE_HEADER_BYTES, RECORD_HEADER_BYTES};

/// The most data in one image. Corruption and torn writes are detected per record.
const IMAGE_BYTES: usize = 64 << 10;

/// How spare segments are preallocated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Preallocate {
    /// By a background thread, so that writers do not wait.
    Background,
    /// By the writer that takes a spare. For tests, which need a deterministic order of events.
    Inline,
}

/// Settings of [`super::Wal`].
#[derive(Clone, Debug)]
pub struct WalConfig {
    /// Size of a segment file, header included.
    pub segment_bytes: u64,
    /// The most spare segments to keep; further freed segments are deleted. At least 2: the next segment, and one
    /// reserved for commands that free space on a full disk.
    pub max_spares: usize,
    /// A sync journals unsynced file data in the WAL, instead of syncing it in place, if there is at most this much. 0
    /// disables data journaling.
    pub image_bytes: u64,
    /// Once this much journaled data has not been synced in place, the next sync does that. Recovery may hold this much
    /// in memory.
    pub unsettled_bytes: u64,
    /// How spare segments are preallocated.
    pub preallocate: Preallocate,
}

impl Default for WalConfig {
    fn default() -> Self {
        WalConfig {
            segment_bytes: 16 << 20,
            max_spares: 4,
            image_bytes: 256 << 10,
            unsettled_bytes: 32 << 20,
            preallocate: Preallocate::Background,
        }
    }
}

impl WalConfig {
    /// The smallest allowed segment.
    pub const MIN_SEGMENT_BYTES: u64 = HEADER_BYTES + 1024;
    /// The largest allowed segment. Opening the WAL reads each segment into memory.
    pub(super) const MAX_SEGMENT_BYTES: u64 = 1 << 30;

    pub(super) fn check(&self) -> Result<()> {
        let good =
            (Self::MIN_SEGMENT_BYTES..=Self::MAX_SEGMENT_BYTES).contains(&self.segment_bytes) && self.max_spares >= 2;
        if good { Ok(()) } else { Err(Error::Invalid) }
    }

    /// The largest payload of a record.
    pub(super) fn max_payload(&self) -> usize {
        (self.segment_bytes - HEADER_BYTES) as usize - RECORD_HEADER_BYTES
    }

    /// The most data in one image.
    pub(super) fn max_image(&self) -> usize {
        IMAGE_BYTES.min(self.max_payload() - IMAGE_HEADER_BYTES)
    }

    /// The bytes at the end of a segment that are reserved for commands that free space while no further segment can be
    /// allocated.
    pub(super) fn reserve(&self) -> u64 {
        (self.segment_bytes - HEADER_BYTES) / 8
    }
}
