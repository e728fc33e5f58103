//! [`GcState`]: in-memory state carried between GC passes. None of it needs to survive a restart.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Arc, Weak};

use nexus_kernel::{BlobId, Error, Result, StoreId, Zone};

use super::survey::Survey;
use crate::config::ReclaimConfig;

/// How long copying is suspended for a store after a read or upload failed. Each attempt costs requests.
const BACKOFF_MS: u64 = 60_000;
/// Finding a blob's extents means reading all extents of its files. Merging pauses for a second for every this many
/// that were read in vain, so that the fsyncs of a large, old file cost no more than those of a new one.
const SKIPPED_EXTENTS_PER_S: u64 = 10_000;
const MAX_MERGE_PAUSE_MS: u64 = 60_000;

/// State carried between passes.
#[derive(Default)]
pub(super) struct GcState {
    /// The zones that have caught up since this process started.
    pub(super) caught_up: Vec<Weak<dyn Zone>>,
    pub(super) last_survey: Arc<Survey>,
    pub(super) merge_pause: MergePause,
    /// When a blob was first seen dead.
    pub(super) dead_since: HashMap<BlobId, u64>,
    /// Blobs excluded from compaction because they are unreadable or their counters disagree with their extents. Each
    /// is logged once.
    pub(super) excluded: HashSet<BlobId>,
    /// The first error that this pass skipped over.
    pub(super) failed: Option<Error>,
    /// Stores that were unreachable in this pass.
    unreachable: HashSet<StoreId>,
    /// Rate limit on bytes copied out of remote blobs.
    pub(super) copy_tokens: TokenBucket,
    /// The end of the copy backoff for each store.
    backoff: HashMap<StoreId, u64>,
    /// When each store that refuses deletions last did so.
    pub(super) refused_deletion_ms: HashMap<StoreId, u64>,
    /// Rate limit on early uploads of small segments, in thousandths of an upload.
    early: HashMap<StoreId, TokenBucket>,
}

/// The tokens that one early upload costs.
const TOKENS_PER_UPLOAD: u64 = 1_000;

impl GcState {
    /// Records an I/O or corruption error so that the pass can continue. Returns any other error.
    pub(super) fn skip_error(&mut self, error: Error) -> Result<()> {
        match error {
            Error::Io(_) | Error::Corrupt(_) => {
                self.failed.get_or_insert(error);
                Ok(())
            }
            other => Err(other),
        }
    }

    /// Like [`GcState::skip_error`], and also skips an unreachable store for the rest of the pass.
    pub(super) fn skip_store(&mut self, store: StoreId, error: Error) -> Result<()> {
        match error {
            Error::Unavailable(_) => {
                self.unreachable.insert(store);
                self.failed.get_or_insert(error);
                Ok(())
            }
            other => self.skip_error(other),
        }
    }

    /// Whether a store was unreachable in this pass.
    pub(super) fn is_unreachable(&self, store: StoreId) -> bool {
        self.unreachable.contains(&store)
    }

    /// Forgets the failures of the previous pass, which has not reached [`GcState::end_pass`] if it returned early.
    pub(super) fn begin_pass(&mut self) {
        self.unreachable.clear();
        self.failed = None;
    }

    /// Ends a pass, and fails with the first error that it skipped.
    pub(super) fn end_pass(&mut self) -> Result<()> {
        self.unreachable.clear();
        match self.failed.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Starts a store's backoff after a failed copy, unless the cause was a lack of space.
    pub(super) fn start_backoff(&mut self, store: StoreId, error: &Error, now_ms: u64) {
        if !matches!(error, Error::NoSpace | Error::QuotaExceeded) {
            self.backoff.insert(store, now_ms.saturating_add(BACKOFF_MS));
        }
    }

    /// Takes a token for an early upload to a store. Returns false if there is none.
    pub(super) fn seal_early(&mut self, store: StoreId, now_ms: u64, config: &ReclaimConfig) -> bool {
        let per_s = 1_000 * TOKENS_PER_UPLOAD / config.early_seal_every_ms.max(1);
        let early = self.early.entry(store).or_default();
        let may = early.left(now_ms, per_s, config.early_seals.saturating_mul(TOKENS_PER_UPLOAD)) >= TOKENS_PER_UPLOAD;
        if may {
            early.take(TOKENS_PER_UPLOAD);
        }
        may
    }

    /// Whether a store has refused a deletion so recently that another would only cost requests.
    pub(super) fn refuses_deletions(&self, store: StoreId, now_ms: u64) -> bool {
        self.refused_deletion_ms.get(&store).is_some_and(|then| now_ms.abs_diff(*then) < BACKOFF_MS)
    }

    /// Whether the store is in backoff.
    pub(super) fn is_in_backoff(&self, store: StoreId, now_ms: u64) -> bool {
        self.backoff.get(&store).is_some_and(|until| now_ms < *until)
    }
}

/// A token bucket.
#[derive(Default)]
pub(super) struct TokenBucket {
    left: u64,
    counted_ms: Option<u64>,
}

impl TokenBucket {
    /// Refills at `per_s` tokens a second, up to `max`, and returns the tokens available.
    pub(super) fn left(&mut self, now_ms: u64, per_s: u64, max: u64) -> u64 {
        let since = self.counted_ms.map(|counted| now_ms.saturating_sub(counted));
        let more = since.map_or(max, |ms| ms.saturating_mul(per_s) / 1000);
        // Advance the timestamp only when a token is added, or frequent calls would round every refill down to zero.
        if more > 0 {
            self.counted_ms = Some(now_ms);
            self.left = self.left.saturating_add(more).min(max);
        }
        self.left
    }

    /// Consumes tokens.
    pub(super) fn take(&mut self, bytes: u64) {
        self.left = self.left.saturating_sub(bytes);
    }
}

/// The time in which routine passes merge no small blobs.
#[derive(Default)]
pub(super) struct MergePause {
    during_ms: Range<u64>,
}

impl MergePause {
    pub(super) fn is_active(&self, now_ms: u64) -> bool {
        self.during_ms.contains(&now_ms)
    }

    /// Starts a pause. An active one is not extended, or steady compaction would starve merging.
    pub(super) fn start(&mut self, now_ms: u64, skipped_extents: u64) {
        if !self.is_active(now_ms) {
            let pause_ms = (skipped_extents / SKIPPED_EXTENTS_PER_S * 1000).min(MAX_MERGE_PAUSE_MS);
            self.during_ms = now_ms..now_ms.saturating_add(pause_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_bucket_refills_up_to_its_capacity() {
        let mut copy_tokens = TokenBucket::default();
        assert_eq!(copy_tokens.left(5_000, 100, 1_000), 1_000);
        copy_tokens.take(1_000);
        assert_eq!(copy_tokens.left(5_000, 100, 1_000), 0);
        let mut now = 5_000;
        for _ in 0..200 {
            now += 5;
            copy_tokens.left(now, 100, 1_000);
        }
        assert_eq!(copy_tokens.left(now, 100, 1_000), 100, "short steps count");
        assert_eq!(copy_tokens.left(now + 1_000_000, 100, 1_000), 1_000);
    }

    #[test]
    fn early_uploads_burst_and_then_are_limited_to_one_per_ten_seconds() {
        let (mut state, config) = (GcState::default(), ReclaimConfig::default());
        let mut sent = Vec::new();
        for second in 0..120 {
            if state.seal_early(StoreId(1), 1_000_000 + second * 1_000, &config) {
                sent.push(second);
            }
        }
        assert_eq!(sent[..6], [0, 1, 2, 3, 4, 5], "a few at once");
        assert!((16..=18).contains(&sent.len()), "{sent:?}");
        assert!(state.seal_early(StoreId(2), 1_000_000, &config), "each store has its own");
    }

    #[test]
    fn a_merge_pause_ends_despite_further_work_or_a_clock_that_is_set_back() {
        let mut pause = MergePause::default();
        pause.start(5000, u64::MAX);
        pause.start(6000, u64::MAX);
        assert!(pause.is_active(6000));
        assert!(!pause.is_active(5000 + MAX_MERGE_PAUSE_MS));
        assert!(!pause.is_active(4000));
    }
}
