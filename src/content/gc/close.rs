//! Decides when an open segment is closed: once it is idle or mostly dead.
//!
//! Data for a remote store should be uploaded soon after its file is closed, but this layer is not notified of
//! close(2), which can also precede the last write. Each segment also costs an object and its requests. So by default a
//! segment is uploaded one second after its last write. A slow, steady writer gets a short burst of such small objects,
//! and then one every ten seconds.

use nexus_kernel::Result;

use super::state::GcState;
use super::{Reclaimer, Urgency};
use crate::segment::OpenSegment;

/// A segment filled to at least this fraction (1/n) is large enough never to be merged, and is exempt from the rate
/// limit.
const WORTH_UPLOAD_DIVISOR: u64 = 8;

impl Reclaimer {
    /// Closes the segments that are due.
    pub(super) fn close_segments(&self, urgency: Urgency, state: &mut GcState) -> Result<()> {
        let survey = state.survey(self, urgency)?;
        let (now, config) = (self.now_ms(), &self.config);
        self.store.stores.close_segments(|open| {
            let live = survey.known.get(&open.id).map_or(0, |blob| blob.live);
            let (idle_ms, idle_bytes) = self.store.stores.idle_seal(open.id);
            let worth_sealing = open.bytes >= config.idle_seal_bytes.min(idle_bytes).max(1);
            let idle = now.saturating_sub(open.last_write_ms) >= config.idle_seal_ms.min(idle_ms);
            let sparse = match urgency {
                Urgency::Routine => false,
                Urgency::LowSpace | Urgency::Full => live < open.bytes / 2,
                Urgency::LastResort => {
                    live.saturating_mul(100) < open.bytes.saturating_mul(self.compact_below(urgency))
                }
            };
            // Uploading a segment frees local disk space.
            let frees_space = urgency == Urgency::LowSpace && open.bytes > 0 && self.store.stores.is_remote(open.id);
            let is_ready = worth_sealing && (idle || live == 0) || sparse || frees_space;
            let is_needed = live > 0 || self.store.backup_pins().needs(open.id);
            // `is_upload_due` comes last, because it may use up a token for an early upload.
            is_ready || is_needed && self.is_upload_due(&open, now, state)
        });
        Ok(())
    }

    /// Whether a segment should be uploaded although it has not reached the idle timeout.
    fn is_upload_due(&self, open: &OpenSegment, now: u64, state: &mut GcState) -> bool {
        if open.bytes == 0 || !self.store.stores.is_remote(open.id) {
            return false;
        }
        let config = &self.config;
        let quiet = now.saturating_sub(open.last_write_ms) >= config.early_seal_ms;
        now.saturating_sub(open.made_ms) >= config.longest_open_ms
            || quiet
                && (open.bytes >= open.limit / WORTH_UPLOAD_DIVISOR || state.seal_early(open.id.store(), now, config))
    }

    /// Milliseconds until an open segment may become due for upload, at most `max`.
    pub(crate) fn until_due(&self, max: u64) -> u64 {
        let (now, config) = (self.now_ms(), &self.config);
        let mut next = now.saturating_add(max);
        // This only visits the open segments. The closure returns false, so none is closed.
        self.store.stores.close_segments(|open| {
            if open.bytes > 0 && self.store.stores.is_remote(open.id) {
                let quiet = open.last_write_ms.saturating_add(config.early_seal_ms);
                // If the deadline has passed, the rate limit kept the segment open; check again later.
                let quiet = if quiet > now { quiet } else { now.saturating_add(config.early_seal_ms) };
                next = next.min(quiet).min(open.made_ms.saturating_add(config.longest_open_ms));
            }
            false
        });
        next.saturating_sub(now)
    }
}
