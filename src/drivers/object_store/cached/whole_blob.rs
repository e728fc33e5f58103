//! Fetches the rest of a blob once several separate places in it have been read.
//!
//! Small files share blobs in the order in which they were written, but directories list them in hash order. A program
//! that walks a tree therefore forms no stream, and would otherwise pay one request per file.

use std::ops::Range;

use nexus_kernel::ids::BlobId;

use super::Shared;
use super::frames::Frames;
use super::state::State;

/// How many separate misses make a blob worth fetching. A strided stream is detected one read earlier.
pub(super) const MISSES: u32 = 5;
/// Larger blobs are never fetched whole: a few reads say too little about the rest.
const MAX_BLOB_BYTES: u64 = 16 << 20;
/// The initial and largest [`Budget`].
pub(super) const MAX_BUDGET_BYTES: u64 = 128 << 20;
/// How many bytes each byte that is read adds to the [`Budget`].
pub(super) const AMPLIFICATION: u64 = 8;
/// The working set is the blobs of the latest reads: this many reads for each blob that the cache can hold.
const RECENT_READS_PER_BLOB: u64 = 4;
/// The size of a full segment of a remote store.
const TYPICAL_BLOB_BYTES: u64 = 8 << 20;
/// The fewest reads that make up the working set.
const MIN_RECENT_READS: u64 = 256;

/// The bytes that may be spent on whole blobs. It is a token bucket that reads refill, so random reads of a large file
/// are amplified by a bounded factor.
pub(crate) struct Budget(u64);

impl Default for Budget {
    fn default() -> Budget {
        Budget(MAX_BUDGET_BYTES)
    }
}

impl Budget {
    /// Records a read of `bytes`.
    pub(super) fn refill(&mut self, bytes: u64) {
        self.0 = self.0.saturating_add(bytes.saturating_mul(AMPLIFICATION)).min(MAX_BUDGET_BYTES);
    }
}

/// What has become of the rest of a blob after a miss.
#[derive(PartialEq, Eq)]
pub(crate) enum WholeBlob {
    NotWorthFetching,
    Queued,
    /// The next miss tries again.
    LacksMemory,
}

impl Shared {
    /// Records that a read or prefetch of `units` missed, and queues the rest of the blob if that is likely to pay.
    pub(super) fn record_miss(&self, state: &mut State, id: BlobId, units: &Range<u64>) -> WholeBlob {
        let Some(cached) = state.blobs.get_mut(&id) else { return WholeBlob::NotWorthFetching };
        if self.disk.is_none() || cached.len > MAX_BLOB_BYTES || !is_separate(&cached.frames, units) {
            return WholeBlob::NotWorthFetching;
        }
        // Scattered prefetches come in batches, so each one announces more.
        let weight = if cached.is_scattered { 2 } else { 1 };
        cached.separate_misses = cached.separate_misses.saturating_add(weight);
        if cached.separate_misses < MISSES || !working_set_fits(state, self.capacity_bytes(state)) {
            return WholeBlob::NotWorthFetching;
        }
        let rest = |state: &State| state.blobs.get(&id).map(|cached| cached.frames.rest()).unwrap_or_default();
        let bytes = |gaps: &[Range<u64>]| -> u64 { gaps.iter().map(|gap| (gap.end - gap.start) * self.unit).sum() };
        let gaps = rest(state);
        let cost = bytes(&gaps);
        if cost > state.budget.0 {
            return WholeBlob::NotWorthFetching;
        }
        let is_queued = self.prefetch_gaps(state, id, gaps);
        state.budget.0 -= cost.saturating_sub(bytes(&rest(state)));
        if let Some(cached) = state.blobs.get_mut(&id) {
            cached.writes_through = true;
            if is_queued {
                cached.separate_misses = 0;
            }
        }
        if is_queued { WholeBlob::Queued } else { WholeBlob::LacksMemory }
    }

    /// The size that the cache can reach, given its limit and the free space of its disk.
    fn capacity_bytes(&self, state: &State) -> u64 {
        let Some((dir, limits)) = &self.disk else { return 0 };
        let free = super::free_bytes(dir).unwrap_or(u64::MAX);
        limits.bytes.min(state.disk_bytes().saturating_add(free).saturating_sub(limits.keep_free))
    }
}

/// Whether a read neither overlaps nor continues an earlier one, in either direction.
fn is_separate(frames: &Frames, units: &Range<u64>) -> bool {
    let around = units.start.saturating_sub(1)..units.end + 1;
    !frames.is_loading(&around) && !around.into_iter().any(|unit| frames.has(unit))
}

/// Whether all recently read blobs would fit into the cache whole. If not, they would evict each other before their
/// files are read.
fn working_set_fits(state: &State, capacity_bytes: u64) -> bool {
    let reads = (capacity_bytes / TYPICAL_BLOB_BYTES * RECENT_READS_PER_BLOB).max(MIN_RECENT_READS);
    let since = state.clock.saturating_sub(reads).max(state.opened_at);
    let recent = state.blobs.values().filter(|cached| cached.used > since);
    recent.map(|cached| cached.len).sum::<u64>() <= capacity_bytes
}
