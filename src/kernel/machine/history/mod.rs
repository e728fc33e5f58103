//! The part of the state machine that keeps snapshots and branches. docs/internals/snapshots.md explains the design.

mod attempts;
mod branches;
mod patch;
pub(super) mod pins;
mod saving;
pub(super) mod snapshots;
mod staged;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use super::txn::Txn;
use crate::command::{HISTORY_VERSION, HistoryOp, Outcome};
use crate::error::Result;
use crate::ids::Ino;
use crate::model::HistoryHead;
use crate::query::names::names_of;
use crate::query::scan::detached;

pub use branches::pinned_extent;
pub(super) use saving::{index_changed_names, save_old_values};

/// Applies a command.
pub(super) fn run(txn: &mut Txn<'_>, op: &HistoryOp) -> Result<Outcome> {
    let more = |more: bool| Outcome { count: u64::from(more), ..Outcome::default() };
    match op {
        HistoryOp::CreateSnapshot(new) => snapshots::create(txn, new)?,
        HistoryOp::RemoveSnapshot { id, force } => snapshots::remove(txn, *id, *force)?,
        HistoryOp::SetHold { id, hold, held } => snapshots::set_hold(txn, *id, *hold, *held)?,
        HistoryOp::Rehome { from, to } => snapshots::rehome(txn, *from, *to)?,
        HistoryOp::SetSchedule { dir, schedule } => snapshots::set_schedule(txn, *dir, schedule.as_ref())?,
        HistoryOp::SetScheduleWithRetention { dir, schedule, retention } => {
            snapshots::set_schedule_with_retention(txn, *dir, schedule, retention)?
        }
        HistoryOp::IndexNames { budget } => return saving::index_existing_names(txn, *budget).map(more),
        HistoryOp::Prune { keys } => saving::prune(txn, keys)?,
        HistoryOp::PutBranch(branch) => branches::put(txn, branch)?,
        HistoryOp::WriteBranch(write) => branches::write(txn, write)?,
        HistoryOp::SweepBranch { id, budget } => return branches::sweep(txn, *id, *budget).map(more),
        HistoryOp::Patch(patch) => patch::apply(txn, patch).and_then(|()| super::journal::record_patch(txn, patch))?,
        HistoryOp::PatchWithRecords { patch, records } => {
            txn.enforces_quotas = false;
            for record in records {
                txn.compare_sys(&record.key, record.expect.as_deref(), record.value.as_deref())?;
            }
            patch::apply(txn, patch).and_then(|()| super::journal::record_patch(txn, patch))?
        }
        HistoryOp::Stage { id, number, bytes } => staged::stage(txn, *id, *number, bytes),
        HistoryOp::RunStaged { id, .. } => return staged::take(txn, *id).and_then(|op| run(txn, &op)),
        HistoryOp::DiscardStaged { id } => drop(staged::discard(txn, *id)?),
        HistoryOp::SetAttempt(attempt) => attempts::raise(txn, attempt)?,
        HistoryOp::ForgetJobs { jobs } => attempts::forget(txn, jobs),
        HistoryOp::Quota(op) => return super::quota::run(txn, *op).map(more),
    }
    Ok(Outcome::default())
}

/// Changes the head. Creating it closes the zone to builds that would change files without saving their history.
pub(super) fn update_head(txn: &mut Txn<'_>, change: impl FnOnce(&mut HistoryHead)) -> Result<()> {
    let mut head = txn.head().unwrap_or_default();
    change(&mut head);
    txn.set_head(head)?;
    txn.require_version(HISTORY_VERSION)
}

/// Returns whether any of these inodes is in the old copy of a directory that has become a zone. Until that is emptied,
/// a change to it would succeed and be lost.
fn is_any_detached(txn: &mut Txn<'_>, inodes: impl IntoIterator<Item = Ino>) -> Result<bool> {
    let tops = detached(txn)?;
    if tops.is_empty() {
        return Ok(false);
    }
    let (mut pending, mut seen) = (Vec::from_iter(inodes), BTreeSet::new());
    while let Some(ino) = pending.pop() {
        match txn.find_inode(ino)?.filter(|_| seen.insert(ino)) {
            Some(_) if tops.contains(&ino) => return Ok(true),
            Some(inode) if inode.is_dir() => pending.push(inode.parent),
            Some(_) => pending.extend(names_of(txn, ino)?.into_iter().map(|name| name.parent)),
            None => {}
        }
    }
    Ok(false)
}
