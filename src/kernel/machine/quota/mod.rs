//! Applies the commands that create, count and remove quotas. docs/internals/quotas.md explains the design.

mod accounting;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::history::update_head;
use super::txn::Txn;
use crate::command::{QUOTA_VERSION, QuotaOp};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::model::history_keys::{self, QUOTA};
use crate::model::{self, Amount, Inode, InodeFlags, MAX_QUOTAS, NameIndex, OrphanCharge, Quota, keys};
use crate::ports::metastore::{Key, MetaRead, Table};
use crate::query::quota::{QuotaDirs, QuotaResolver, count, orphan_charge, quota};

pub(super) use accounting::account;

/// The most names that a rename or a new quota walks while the zone's other changes wait. Replicas must agree on it, so
/// changing it needs a new command version. The small value makes unit tests reach it.
const MAX_WALK_ENTRIES: usize = if cfg!(test) { 8 } else { 50_000 };

/// Applies a command, and returns whether more remains to be done.
pub(super) fn run(txn: &mut Txn<'_>, op: QuotaOp) -> Result<bool> {
    match op {
        QuotaOp::Set { dir, bytes, inodes, base } => {
            let Some(mut quota) = find_or_create(txn, dir, base)? else { return Ok(true) };
            quota.limit.bytes = bytes.unwrap_or(quota.limit.bytes);
            quota.limit.inodes = inodes.unwrap_or(quota.limit.inodes);
            put(txn, dir, &quota)?;
        }
        QuotaOp::Remove { dir } => remove(txn, dir)?,
        QuotaOp::Count { dir, budget } => return count_more(txn, dir, budget),
        QuotaOp::Exempt { ino } => {
            if let Some(orphan) = orphan_charge(txn, ino)? {
                let (amount, mut totals) = (orphan.amount(&txn.inode(ino)?), accounting::Totals::default());
                totals.change(txn, ino, &orphan.quotas, |total| total.minus(amount))?;
                totals.store(txn)?;
                txn.delete(Table::Sys, OrphanCharge::key(ino));
            }
        }
    }
    Ok(false)
}

/// Returns `None` while the name index is incomplete.
fn find_or_create(txn: &mut Txn<'_>, dir: Ino, base: Amount) -> Result<Option<Quota>> {
    if let Some(found) = quota(txn, dir)? {
        return Ok(Some(found));
    }
    let head = txn.head().unwrap_or_default();
    // A branch cannot follow hard links that lead outside its top directory.
    if head.is_branch != (dir == Quota::WHOLE_BRANCH) {
        return Err(Error::Invalid);
    }
    if head.is_branch {
        // With counters of its own, the branch can be checked without its base.
        txn.usage_mut()?;
    } else if txn.directory(dir)?.flags.has(InodeFlags::MOUNT) {
        return Err(Error::Remote);
    }
    if head.names == NameIndex::Off {
        update_head(txn, |head| head.names = NameIndex::Building(Ino(0), 0))?;
    }
    if head.names != NameIndex::Complete {
        return Ok(None);
    }
    let mut dirs = listed(txn)?;
    if dirs.len() >= MAX_QUOTAS {
        return Err(Error::TooManyLinks);
    }
    dirs.insert(dir);
    store_list(txn, &dirs)?;
    txn.require_version(QUOTA_VERSION)?;
    let new = Quota { limit: Amount::UNLIMITED, total: Amount::default(), base, cursor: None };
    Ok(Some(match count(txn, dir, &new, MAX_WALK_ENTRIES)? {
        Some(total) => Quota { total, ..new },
        None => Quota { cursor: Some(Ino::ROOT), ..new },
    }))
}

/// Counts in the order of inode numbers, which unlike a walk of the tree is not disturbed by renames between the steps.
fn count_more(txn: &mut Txn<'_>, dir: Ino, budget: u32) -> Result<bool> {
    let (Some(mut quota), Some(dirs)) = (quota(txn, dir)?, QuotaDirs::read(txn)?) else { return Ok(false) };
    let Some(cursor) = quota.cursor.take() else { return Ok(false) };
    let mut inodes = Vec::new();
    txn.try_scan(Table::Inode, &keys::ino(cursor), &keys::ino(Ino(u64::MAX)), &mut |key, value| {
        let ino = Ino(keys::parse_one(key)?);
        if inodes.len() >= budget as usize {
            quota.cursor = Some(ino);
            return Ok(ControlFlow::Break(()));
        }
        inodes.push((ino, model::decode::<Inode>("inode", value)?));
        Ok(ControlFlow::Continue(()))
    })?;
    let mut resolver = QuotaResolver::new(txn.before(), &dirs);
    for (ino, inode) in inodes {
        let charge = resolver.charge(ino, Some(&inode))?;
        if charge.quotas.contains(&dir) {
            quota.total = quota.total.plus(charge.amount);
        }
    }
    put(txn, dir, &quota).map(|()| quota.cursor.is_some())
}

fn remove(txn: &mut Txn<'_>, dir: Ino) -> Result<()> {
    let mut dirs = listed(txn)?;
    if !dirs.remove(&dir) {
        return Err(Error::NotFound);
    }
    txn.delete(Table::Sys, Quota::key(dir));
    store_list(txn, &dirs)
}

fn put(txn: &mut Txn<'_>, dir: Ino, quota: &Quota) -> Result<()> {
    model::encode(quota).map(|value| txn.put(Table::Sys, Quota::key(dir), value))
}

fn listed(txn: &Txn<'_>) -> Result<BTreeSet<Ino>> {
    Ok(QuotaDirs::read(txn)?.iter().flat_map(QuotaDirs::iter).collect())
}

fn store_list(txn: &mut Txn<'_>, dirs: &BTreeSet<Ino>) -> Result<()> {
    match QuotaDirs::encode(dirs) {
        Some(list) => txn.put(Table::Sys, Key::from([QUOTA]), list),
        // Without quotas, nothing would delete the records of unlinked files later.
        None => txn.delete_range(Table::Sys, history_keys::range(QUOTA, &[]))?,
    }
    Ok(())
}
