//! Applies a large [`Patch`] to a local zone or a branch as a series of small ones, so that other commands can run in
//! between. The result is that of the one patch, and it is all or nothing.
//!
//! 1. `scope` finds the lowest directory that holds all changes, and its tree is locked. Calls inside it now wait.
//! 2. `check` and `quotas` find every reason for which the state machine would refuse the patch.
//! 3. `order` splits it into batches, each of which leaves a valid tree.
//! 4. `intent` stores the batches in the zone, and commits with one command. Until then nothing has changed.
//! 5. `intent` applies the stored batches. After a crash, the same code applies the rest before the zone is served.
//!
//! For example, a patch that deletes `old/` with 100,000 files and creates `new/` with as many becomes some 250 batches:
//! `old/` goes after its last file, `new/` comes before its first, and gets its modification time at the very end.

mod check;
mod files;
mod intent;
mod order;
mod quotas;
mod scope;
#[cfg(test)]
mod tests;

use self::files::Files;
use self::intent::Intent;
use crate::command::{Command, HistoryOp, Patch};
use crate::error::{Error, Result};
use crate::ports::subtree_locks::SubtreeLocks;
use crate::ports::zone::{SETTLED_KEY, Zone};
use crate::util::progress::{self, Progress};

pub use self::intent::finish_interrupted_patches;

/// The most work in one command, in the units of [`files::name_weight`]. It is about 500 new files, and keeps the
/// command within one log record.
pub(super) const BATCH_WEIGHT: usize = 2048;
/// Bulk work flushes the memtable at this size, which is well below the one at which all writers are slowed.
const MAX_PENDING_BYTES: u64 = 8 << 20;

/// Why a patch failed.
#[derive(Debug)]
pub(super) struct Failure {
    pub error: Error,
    /// Whether it had committed, so that some of its files may have changed.
    pub has_committed: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { error, has_committed: false }
    }
}

/// Returns whether one command would keep other commands waiting for too long.
pub(super) fn is_large(patch: &Patch) -> bool {
    let names = patch.unlink.iter().chain(&patch.link).map(files::name_weight);
    let weight = names.chain(patch.inodes.iter().map(files::inode_weight)).sum::<usize>();
    weight.max(patch.expect.len()) > BATCH_WEIGHT
}

/// Applies a patch all or nothing, in batches of at most `max_weight` where that is possible.
pub(super) fn apply(
    zone: &dyn Zone,
    locks: &SubtreeLocks,
    patch: &Patch,
    max_weight: usize,
) -> std::result::Result<(), Failure> {
    progress::report(Progress::Preparing);
    let files = Files::of(patch)?;
    let top = scope::lowest_directory(zone, &files, &progress::check)?;
    let guard = locks.lock(zone, top, patch.source)?;
    // This command changes nothing. It waits for the last one that has not seen the lock.
    zone.propose(&Command::SetSys { key: SETTLED_KEY.into(), value: None })?;
    let step = || {
        guard.advance();
        progress::check()
    };
    if scope::lowest_directory(zone, &files, &step)? != top {
        return Err(Error::Conflict.into());
    }
    check::check(zone, &files, &step)?;
    if quotas::check(zone, &files, &step)? == quotas::Verdict::Unknown {
        return Ok(zone.propose_large(&HistoryOp::Patch(patch.clone()).into()).map(drop)?);
    }
    let batches = order::batches(zone, &files, max_weight)?;
    let total = batches.len();
    let intent = Intent::commit(zone, patch, batches.into_iter().map(|batch| step().map(|()| batch.to_patch(patch))))?;
    drop(files);
    let mut advance = |done| {
        guard.advance();
        progress::report(Progress::Applying { done, total });
    };
    intent.finish_waiting_for_space(&mut advance).map_err(|error| Failure { error, has_committed: true })
}

/// Applies a patch in batches without a lock or an intent, so a failure or crash may leave only a part of it.
pub(super) fn apply_piecemeal(zone: &dyn Zone, patch: &Patch) -> Result<()> {
    let files = Files::of(patch)?;
    for batch in order::batches(zone, &files, BATCH_WEIGHT)? {
        zone.propose_large(&HistoryOp::Patch(batch.to_patch(patch)).into())?;
        flush_if_behind(zone);
    }
    Ok(())
}

/// Makes the caller flush a local zone's pending changes if there are many. Bulk work calls this between its commands,
/// so that it bears the backpressure that would otherwise stall every writer.
pub fn flush_if_behind(zone: &dyn Zone) {
    if !zone.is_replicated() && zone.stats().is_ok_and(|stats| stats.pending_bytes > MAX_PENDING_BYTES) {
        // The next command reports a failure.
        let _ = zone.checkpoint();
    }
}

/// Is called for each file of a long loop, which it can end with an error.
type Step<'a> = &'a dyn Fn() -> Result<()>;
