//! The sequences of commands that change the quotas of one zone or branch.

use nexus_kernel::command::{HistoryOp, QuotaOp};
use nexus_kernel::model::Amount;
use nexus_kernel::query::history::read;
use nexus_kernel::query::quota::{all_quotas, orphan_charge};
use nexus_kernel::{Ino, Result, Zone};

/// The number of names that one command indexes, or of inodes that it counts. Other changes wait for it.
const STEP_RECORDS: u32 = 1024;

/// Sets the limits of bytes and inodes that are given. A new quota first gets the name index, and then its count.
pub(super) fn set(zone: &dyn Zone, dir: Ino, bytes: Option<u64>, inodes: Option<u64>, base: Amount) -> Result<()> {
    while zone.propose(&QuotaOp::Set { dir, bytes, inodes, base }.into())?.count > 0 {
        while zone.propose(&HistoryOp::IndexNames { budget: STEP_RECORDS }.into())?.count > 0 {}
    }
    while count_step(zone, dir)? {}
    Ok(())
}

fn count_step(zone: &dyn Zone, dir: Ino) -> Result<bool> {
    Ok(zone.propose(&QuotaOp::Count { dir, budget: STEP_RECORDS }.into())?.count > 0)
}

/// Continues the counts that a crash has interrupted, for as long as `go_on` says.
pub(super) fn finish_counts(zone: &dyn Zone, go_on: &mut dyn FnMut() -> bool) -> Result<()> {
    for (dir, _) in read(zone, all_quotas)?.into_iter().filter(|(_, quota)| quota.cursor.is_some()) {
        zone.confirm_quorum()?;
        while go_on() && count_step(zone, dir)? {}
    }
    Ok(())
}

/// Takes an unnamed file of a merge out of all quotas. Its content counts when it reaches the merged files.
pub(super) fn exempt(zone: &dyn Zone, ino: Ino) -> Result<()> {
    match read(zone, |state| orphan_charge(state, ino))? {
        Some(_) => zone.propose(&QuotaOp::Exempt { ino }.into()).map(drop),
        None => Ok(()),
    }
}

/// Gives `zone`, which is a copy of the directory `top` of `source`, the quotas at and below that directory.
pub fn carry_over(source: &dyn nexus_kernel::MetaRead, top: Ino, zone: &dyn Zone) -> Result<()> {
    for (dir, quota) in all_quotas(source)?.into_iter().filter(|(dir, _)| *dir != Ino::ROOT || top == Ino::ROOT) {
        let dir = if dir == top { Ino::ROOT } else { dir };
        if zone.inode(dir)?.is_some() {
            set(zone, dir, Some(quota.limit.bytes), Some(quota.limit.inodes), quota.base)?;
        }
    }
    Ok(())
}
