//! Fetching what nobody waits for yet.

use std::ops::Range;

use nexus_kernel::ids::BlobId;
use nexus_kernel::readers::PIECE;

use super::frames::FRAME;
use super::state::State;
use super::{Fetch, Shared};

/// Pieces that wait for memory. A reader asks for more before it is done with the last ones, or they are on the disk; by
/// the time their memory is free, it waits for the next piece itself and asks for nothing.
const MOST_DEFERRED: usize = 2;

impl Shared {
    pub(super) fn queue(&self, state: &mut State, id: BlobId, pieces: Vec<Range<u64>>) {
        for piece in pieces {
            if state.enqueue(id, &piece) {
                self.wanted.notify_one();
            } else if let Some(cached) = state.blobs.get_mut(&id) {
                cached.frames.refuse(&piece);
            }
        }
    }

    /// Has a part of a blob of `len` bytes fetched for somebody who will read it; `false` if there is no
    /// memory for all of it.
    pub(super) fn want(&self, id: BlobId, len: u64, range: Range<u64>) -> bool {
        let mut state = self.state.lock();
        state.lens.entry(id).or_insert(len);
        self.cached(&mut state, id, len);
        self.want_deferred(&mut state);
        let frames = range.start / FRAME..range.end.min(len).div_ceil(FRAME);
        if self.want_frames(&mut state, id, &frames) {
            return true;
        }
        let may_wait = frames.end - frames.start == PIECE && state.deferred.len() < MOST_DEFERRED;
        if may_wait {
            state.deferred.push_back((id, frames));
        }
        may_wait
    }

    /// Memory may have become free.
    pub(super) fn want_deferred(&self, state: &mut State) {
        while let Some((id, frames)) = state.deferred.front().cloned()
            && self.want_frames(state, id, &frames)
        {
            state.deferred.pop_front();
        }
    }

    fn want_frames(&self, state: &mut State, id: BlobId, frames: &Range<u64>) -> bool {
        let Some(cached) = state.blobs.get(&id) else { return true };
        for gap in cached.frames.missing(frames) {
            for start in (gap.start..gap.end).step_by((PIECE * FRAME / self.unit) as usize) {
                let piece = start..gap.end.min(start + PIECE * FRAME / self.unit);
                if !state.enqueue(id, &piece) {
                    return false;
                }
                if let Some(cached) = state.blobs.get_mut(&id) {
                    cached.frames.begin(piece);
                }
                self.wanted.notify_one();
            }
        }
        true
    }

    pub(super) fn fetch_ahead(&self) {
        loop {
            let mut state = self.state.lock();
            self.wanted.wait_while(&mut state, |state| !state.stopping && state.queue.is_empty());
            if state.stopping {
                return;
            }
            let Some((id, units)) = state.queue.pop_front() else { continue };
            let Some(cached) = state.blobs.get(&id) else {
                state.release(&units);
                continue;
            };
            let (len, life) = (cached.len, cached.life);
            drop(state);
            if let Err(error) =
                self.fetch(&Fetch { id, life, len, units: &units, ahead: true, reserved: true, read: 0 })
            {
                // Who reads it will be told.
                tracing::debug!("blob {:016x} could not be fetched ahead: {error}", id.0);
            }
        }
    }
}
