//! Takeovers: claims that replace another machine's on purpose, as a restore's does.
//!
//! The claim object records the latest one in an extra line. It tells the fenced side from an outdated copy of a data
//! directory, and keeps each new owner's blob ids above those that any fenced one may still use.

use std::sync::atomic::Ordering;

use nexus_kernel::error::{Error, Result};

use super::{ANY_EPOCH, Claim, ClaimRecord, Claimant, CloudStore, Fence, Mark, Predecessor, read_version};

const PREFIX: &str = "takeover ";
/// Every takeover skips at least this many ids.
const MIN_FIRST_ID: u64 = 1 << 20;

/// The latest takeover of a prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Takeover {
    pub epoch: u64,
    /// The counter from which the new owner numbers its blobs.
    pub first_id: u64,
}

impl Takeover {
    /// An upper bound on the takeover that led to a claim, if one did. Its epoch was no less than its first id.
    pub(super) fn before(claim: &Mark) -> Option<Takeover> {
        (claim.epoch >= MIN_FIRST_ID).then_some(Takeover { epoch: claim.epoch, first_id: claim.epoch })
    }

    pub(super) fn line(self) -> String {
        format!("{PREFIX}{} {}\n", self.epoch, self.first_id)
    }

    pub(super) fn parse(line: &str) -> Option<Takeover> {
        let (epoch, first_id) = line.strip_prefix(PREFIX)?.split_once(' ')?;
        Some(Takeover { epoch: epoch.parse().ok()?, first_id: first_id.parse().ok()? })
    }
}

impl ClaimRecord {
    /// The wildcard of a takeover that has not reached the store yet. Its word is the first id.
    pub(super) fn pending_takeover(&self) -> Option<&Mark> {
        self.before.as_ref().filter(|mark| mark.epoch == ANY_EPOCH)
    }

    /// Whether the store was taken over after this record's claim.
    pub(super) fn is_fenced_by(&self, stored: &Claim) -> bool {
        let (Some(takeover), Some(now)) = (stored.takeover, &self.now) else { return false };
        if stored.mark.volume != now.volume || stored.mark == *now {
            return false;
        }
        match self.pending_takeover() {
            Some(pending) => pending.word.parse().is_ok_and(|first_id: u64| first_id < takeover.first_id),
            // The last claim may not have arrived, so that the takeover has its epoch.
            None => takeover.epoch > now.epoch || takeover.epoch == now.epoch && self.before.as_ref() != Some(now),
        }
    }
}

impl Claimant {
    /// Makes the next claim a takeover by an owner whose blobs are numbered from `first_id` on.
    pub fn plan_takeover(&self, first_id: u64) -> Result<()> {
        let any = Mark { volume: self.volume.clone(), epoch: ANY_EPOCH, word: first_id.to_string() };
        ClaimRecord { before: Some(any.clone()), now: Some(any) }.write(&self.file)
    }
}

impl CloudStore {
    /// The first id of the latest takeover, or 0.
    pub fn takeover_id(&self) -> Result<u64> {
        let remote = self.opening();
        let claim = self.run(async move { read_version(&remote).await })?;
        Ok(claim.and_then(|claim| claim.takeover).map_or(0, |takeover| takeover.first_id))
    }

    /// Whether the store was taken over from the data directory that has this claim file.
    pub fn was_taken_from(&self, claim_file: &std::path::Path) -> Result<bool> {
        let remote = self.opening();
        let Some(stored) = self.run(async move { read_version(&remote).await })? else { return Ok(false) };
        // A restore by an earlier release leaves no record, but a running owner sees its claim replaced.
        let was_taken = match self.fence.as_ref().and_then(|fence| fence.claimed.lock().clone()) {
            Some(ours) => stored.mark != ours,
            None => ClaimRecord::read(claim_file)?.is_fenced_by(&stored),
        };
        self.remote.counters.is_taken_over.fetch_or(was_taken, Ordering::Relaxed);
        Ok(was_taken)
    }

    /// Prepares for [`CloudStore::take_over`], without claiming the store. `claimant` must have no claim file.
    pub fn leave_unclaimed(&mut self, claimant: Claimant) {
        let refusal = || Err(Error::ReadOnly);
        self.fence = Some(Fence::new(claimant, Some(std::sync::Arc::new(refusal))));
    }

    /// Replaces the claim of any other copy of the volume.
    pub fn take_over(&self, first_id: u64) -> Result<()> {
        let fence = self.fence.clone().ok_or(Error::ReadOnly)?;
        let remote = self.remote.clone();
        self.run(async move {
            let _alone = fence.claiming.lock().await;
            fence.claimant.plan_takeover(first_id)?;
            fence.clone().claim(remote.clone()).await?;
            remote.counters.is_taken_over.store(false, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Replaces the claim of `owner`, or a lost one, with a zone's. Returns whether the prefix has the zone's claim now.
    pub fn take_over_shared(&self, owner: Option<&str>, first_id: u64) -> Result<bool> {
        let predecessor = owner.map_or(Predecessor::Nobody, |owner| Predecessor::Owner(owner.to_owned()));
        self.replace_shared_claim(predecessor, Some(Takeover { epoch: 1, first_id }))
    }
}
