//! Queues and runs prefetch requests.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::ids::BlobId;
use nexus_kernel::util::stream_detector::MAX_REQUEST_FRAMES;
use parking_lot::MutexGuard;

use super::frames::FRAME;
use super::state::{Cached, State};
use super::whole_blob::WholeBlob;
use super::{Fetch, Shared};

/// How many chunks may wait for memory. A reader requests more before it has consumed the previous chunks, or before
/// they are on disk. By the time their memory is free, the reader is blocked on the next chunk and requests nothing.
const MAX_DEFERRED: usize = 2;
/// The most threads that are added while requests queue up, as small ones do, and how long an idle one stays.
const MAX_EXTRA_FETCHERS: usize = 48;
const EXTRA_FETCHER_LINGER: Duration = Duration::from_secs(1);

impl Shared {
    pub(super) fn queue(&self, state: &mut State, id: BlobId, chunks: Vec<Range<u64>>) {
        for chunk in chunks {
            if state.enqueue(id, &chunk) {
                self.wanted.notify_one();
            } else if let Some(cached) = state.blobs.get_mut(&id) {
                cached.frames.refuse(&chunk);
            }
        }
    }

    /// Prefetches a range of a blob of `len` bytes. Returns `false` if there is not enough memory for all of it.
    pub(super) fn want(&self, id: BlobId, len: u64, range: Range<u64>) -> bool {
        let mut state = self.state.lock();
        state.lens.entry(id).or_insert(len);
        self.cached(&mut state, id, len);
        self.retry_deferred(&mut state);
        let units = range.start / self.unit..range.end.min(len).div_ceil(self.unit);
        // Streams ask for whole frames, so this is a small file, or an extent of a fragmented one.
        if !range.end.saturating_sub(range.start).is_multiple_of(FRAME) {
            if let Some(cached) = state.blobs.get_mut(&id) {
                cached.is_scattered = self.disk.is_some();
            }
            if self.record_miss(&mut state, id, &units) == WholeBlob::LacksMemory {
                return false;
            }
        }
        if self.prefetch_units(&mut state, id, &units) {
            return true;
        }
        let is_full_size = units.end - units.start == MAX_REQUEST_FRAMES * FRAME / self.unit;
        let may_wait = is_full_size && state.deferred.len() < MAX_DEFERRED;
        if may_wait {
            state.deferred.push_back((id, units));
        }
        may_wait
    }

    /// Retries deferred prefetches. Call it whenever memory may have been freed.
    pub(super) fn retry_deferred(&self, state: &mut State) {
        while let Some((id, units)) = state.deferred.front().cloned()
            && self.prefetch_units(state, id, &units)
        {
            state.deferred.pop_front();
        }
    }

    /// Queues what is missing of these units. Returns `false` if there is not enough memory for all of it.
    fn prefetch_units(&self, state: &mut State, id: BlobId, units: &Range<u64>) -> bool {
        let Some(cached) = state.blobs.get(&id) else { return true };
        let gaps = cached.frames.gaps(units.start..units.end.min(cached.len.div_ceil(self.unit)));
        self.prefetch_gaps(state, id, gaps)
    }

    /// Queues ranges of units. Returns `false` if there is not enough memory for all of them.
    pub(super) fn prefetch_gaps(&self, state: &mut State, id: BlobId, gaps: Vec<Range<u64>>) -> bool {
        for gap in gaps {
            for start in (gap.start..gap.end).step_by((MAX_REQUEST_FRAMES * FRAME / self.unit) as usize) {
                let chunk = start..gap.end.min(start + MAX_REQUEST_FRAMES * FRAME / self.unit);
                if !state.enqueue(id, &chunk) {
                    return false;
                }
                if let Some(cached) = state.blobs.get_mut(&id) {
                    cached.frames.begin(chunk);
                }
                self.wanted.notify_one();
            }
        }
        true
    }

    /// Starts one more thread if the queue is longer than the idle ones can take.
    pub(super) fn add_fetcher(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.queue.len() <= state.idle_fetchers || state.extra_fetchers >= MAX_EXTRA_FETCHERS {
            return;
        }
        let shared = Arc::clone(self);
        let thread = std::thread::Builder::new().name("nexus-ahead".into());
        // If it cannot start, the others work off the queue.
        if thread.spawn(move || shared.extra_prefetch_loop()).is_ok() {
            state.extra_fetchers += 1;
        }
    }

    pub(super) fn prefetch_loop(&self) {
        let mut state = self.state.lock();
        while !state.stopping {
            state.idle_fetchers += 1;
            self.wanted.wait_while(&mut state, has_no_work);
            state.idle_fetchers -= 1;
            self.prefetch_next(&mut state);
        }
    }

    fn extra_prefetch_loop(&self) {
        let mut state = self.state.lock();
        while !state.stopping && !state.queue.is_empty() {
            self.prefetch_next(&mut state);
            state.idle_fetchers += 1;
            self.wanted.wait_while_for(&mut state, has_no_work, EXTRA_FETCHER_LINGER);
            state.idle_fetchers -= 1;
        }
        state.extra_fetchers -= 1;
    }

    /// Runs the first queued request.
    fn prefetch_next(&self, state: &mut MutexGuard<'_, State>) {
        if state.stopping {
            return;
        }
        let Some((id, units)) = state.queue.pop_front() else { return };
        let Some(&Cached { len, generation, .. }) = state.blobs.get(&id) else { return state.release(&units) };
        let fetch = Fetch { id, generation, len, units: &units, ahead: true, reserved: true, read: 0 };
        if let Err(error) = MutexGuard::unlocked(state, || self.fetch(&fetch)) {
            // A reader that needs this range will get the error itself.
            tracing::debug!("cannot prefetch blob {:016x}: {error}", id.0);
        }
    }
}

fn has_no_work(state: &mut State) -> bool {
    !state.stopping && state.queue.is_empty()
}
