//! Turns many ranges of blobs into few requests, and runs requests in parallel.

use std::ops::Range;
use std::thread;

use parking_lot::Mutex;

use crate::error::Result;
use crate::ids::BlobId;

/// A longer gap costs more than a request of its own.
const MAX_GAP_BYTES: u64 = 256 << 10;
/// The size and the number of the requests that [`fetch_all`] has in flight.
const REQUEST_BYTES: u64 = 1 << 20;
const PARALLEL_REQUESTS: usize = 32;

/// A range of a blob.
pub type BlobRange = (BlobId, Range<u64>);

struct Request {
    blob: BlobId,
    range: Range<u64>,
    /// The index of the first input range that it covers.
    rank: usize,
}

/// Merges ranges that are close to each other. The shortest gaps are bridged first, until they add half to the bytes.
/// The result is in the order in which `ranges` needs it.
pub fn coalesce(ranges: Vec<BlobRange>) -> Vec<BlobRange> {
    let mut requests: Vec<_> =
        ranges.into_iter().enumerate().map(|(rank, (blob, range))| Request { blob, range, rank }).collect();
    requests.sort_unstable_by_key(|request| (request.blob, request.range.start));
    let mut spare_bytes = requests.iter().map(|request| request.range.end - request.range.start).sum::<u64>() / 2;
    let mut max_gap_bytes = 0;
    while max_gap_bytes <= MAX_GAP_BYTES {
        requests.dedup_by(|next, last| {
            let gap_bytes = next.range.start.saturating_sub(last.range.end);
            if next.blob != last.blob || gap_bytes > max_gap_bytes.min(spare_bytes) {
                return false;
            }
            spare_bytes -= gap_bytes;
            last.range.end = last.range.end.max(next.range.end);
            last.rank = last.rank.min(next.rank);
            true
        });
        max_gap_bytes = (max_gap_bytes * 2).max(4096);
    }
    requests.sort_unstable_by_key(|request| request.rank);
    requests.into_iter().map(|request| (request.blob, request.range)).collect()
}

/// Covers `ranges` with concurrent calls of `fetch`. After an error, it starts no further call.
pub fn fetch_all(ranges: Vec<BlobRange>, fetch: &(dyn Fn(BlobId, Range<u64>) -> Result<()> + Sync)) -> Result<()> {
    let mut requests = Vec::new();
    for (blob, range) in coalesce(ranges) {
        for number in range.start / REQUEST_BYTES..range.end.div_ceil(REQUEST_BYTES) {
            requests.push((blob, range.start.max(number * REQUEST_BYTES)..range.end.min((number + 1) * REQUEST_BYTES)));
        }
    }
    let threads = requests.len().min(PARALLEL_REQUESTS);
    let queue = Mutex::new(requests.into_iter());
    let failure = Mutex::new(None);
    let work = || {
        while failure.lock().is_none() {
            let Some((blob, range)) = queue.lock().next() else { return };
            if let Err(error) = fetch(blob, range) {
                failure.lock().get_or_insert(error);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // If a thread cannot start, the others do its share.
            let _ = thread::Builder::new().name("nexus-fetch".into()).spawn_scoped(scope, work);
        }
        work();
    });
    failure.into_inner().map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;
    use crate::error::Error;

    #[test]
    fn short_gaps_are_bridged_first_and_add_at_most_half() {
        let kib = |blob, start: u64, end: u64| (BlobId(blob), start << 10..end << 10);
        let ranges = vec![kib(2, 0, 8), kib(1, 40, 48), kib(1, 0, 8), kib(1, 24, 32), kib(2, 4, 6)];
        assert_eq!(coalesce(ranges), [kib(2, 0, 8), kib(1, 24, 48), kib(1, 0, 8)]);
    }

    #[test]
    fn requests_are_in_flight_together_and_an_error_is_returned() {
        let ranges = vec![(BlobId(1), 0..PARALLEL_REQUESTS as u64 * REQUEST_BYTES)];
        let all_started = Barrier::new(PARALLEL_REQUESTS);
        let fetch = |_, _| if all_started.wait().is_leader() { Err(Error::Invalid) } else { Ok(()) };
        assert_eq!(fetch_all(ranges, &fetch), Err(Error::Invalid));
    }
}
