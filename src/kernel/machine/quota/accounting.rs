//! Updates the totals of quotas from the difference between the states before and after a command, and enforces the limits.

use std::collections::BTreeSet;

use smallvec::SmallVec;

use super::MAX_WALK_ENTRIES;
use crate::command::Command;
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::machine::txn::Txn;
use crate::model::{self, Amount, FileKind, Inode, InodeFlags, OrphanCharge, Quota};
use crate::ports::metastore::Table;
use crate::query::quota::{Charge, QuotaDirs, QuotaResolver, quota, visit_below};

/// Accounts for the inodes that a command has changed. The transaction must already have them and the new name index.
pub(in crate::machine) fn account(
    txn: &mut Txn<'_>,
    command: &Command,
    changed: &[(Ino, Option<Inode>)],
) -> Result<()> {
    if txn.head().is_none() || changed.is_empty() {
        return Ok(());
    }
    let Some(dirs) = QuotaDirs::read(txn.before())? else { return Ok(()) };
    let mut ledger = Ledger {
        txn,
        command: command.unfenced(),
        before: QuotaResolver::new(txn.before(), &dirs),
        after: QuotaResolver::new(txn, &dirs),
        changes_names: txn.has_written(Table::Dentry),
        totals: Totals::default(),
        orphans: SmallVec::new(),
        moved: Vec::new(),
    };
    changed.iter().try_for_each(|(ino, new)| ledger.add(*ino, new.as_ref()))?;
    ledger.add_moved_trees(changed)?;

    let Ledger { totals, orphans, .. } = ledger;
    totals.store(txn)?;
    for (ino, orphan) in orphans {
        match orphan {
            Some(orphan) => txn.put(Table::Sys, OrphanCharge::key(ino), model::encode(&orphan)?),
            None => txn.delete(Table::Sys, OrphanCharge::key(ino)),
        }
    }
    for (dir, new) in changed.iter().filter(|(ino, _)| dirs.contains(*ino)) {
        if new.is_none_or(|new| new.nlink == 0 || new.flags.has(InodeFlags::MOUNT)) {
            super::remove(txn, *dir)?;
        }
    }
    Ok(())
}

/// The effects of one command on quotas.
struct Ledger<'a, 'b> {
    txn: &'a Txn<'b>,
    command: &'a Command,
    before: QuotaResolver<'a>,
    after: QuotaResolver<'a>,
    changes_names: bool,
    totals: Totals,
    /// Records to store or delete.
    orphans: SmallVec<(Ino, Option<OrphanCharge>), 1>,
    /// The directories that have moved into or out of a quota.
    moved: Vec<Ino>,
}

impl Ledger<'_, '_> {
    fn add(&mut self, ino: Ino, new: Option<&Inode>) -> Result<()> {
        let old = self.txn.before().inode(ino)?;
        let kept = old.as_ref().zip(new).filter(|(old, new)| old.nlink > 0 && new.nlink > 0);
        // Only a rename or a patch can move a directory, or one above it.
        let may_have_moved = |inode: &Inode| {
            self.changes_names
                && (!inode.is_dir() || matches!(self.command, Command::Rename { .. } | Command::History(_)))
        };
        let in_place = kept.filter(|(old, _)| !may_have_moved(old));
        if in_place.is_some_and(|(old, new)| old.allocated == new.allocated) {
            return Ok(());
        }
        let from = self.before.charge(ino, old.as_ref())?;
        let to = match in_place {
            Some((_, new)) => Charge { amount: Amount::of(new), ..from.clone() },
            None => self.after.charge(ino, new)?,
        };
        if kept.is_some_and(|(old, new)| old.parent != new.parent) && from.quotas != to.quotas {
            self.moved.push(ino);
        }
        self.transfer(ino, &from, &to)?;

        let is_orphan = |inode: &&Inode| inode.nlink == 0 && inode.kind == FileKind::Regular;
        let quotas = match self.command {
            Command::CreateUnnamed { parent, .. } => self.after.inside(*parent)?,
            _ => from.quotas,
        };
        match (old.as_ref().filter(is_orphan), new.filter(is_orphan)) {
            _ if quotas.is_empty() => {}
            (None, Some(new)) => self.orphans.push((ino, Some(OrphanCharge { quotas, base_bytes: new.allocated }))),
            (Some(_), None) => self.orphans.push((ino, None)),
            _ => {}
        }
        Ok(())
    }

    /// Accounts for the unchanged files below the directories that have moved.
    fn add_moved_trees(&mut self, changed: &[(Ino, Option<Inode>)]) -> Result<()> {
        if self.moved.is_empty() {
            return Ok(());
        }
        // mv(1) copies a tree whose rename fails with EXDEV. A merge has no such way out.
        let may_refuse = self.txn.enforces_quotas && matches!(self.command, Command::Rename { .. });
        let max_entries = if may_refuse { MAX_WALK_ENTRIES } else { usize::MAX };
        let mut seen: BTreeSet<Ino> = changed.iter().map(|(ino, _)| *ino).collect();
        for dir in std::mem::take(&mut self.moved) {
            let is_whole = visit_below(self.txn, dir, max_entries, &mut |ino, inode| {
                if !seen.insert(ino) {
                    return Ok(());
                }
                let (from, to) = (self.before.charge(ino, Some(inode))?, self.after.charge(ino, Some(inode))?);
                self.transfer(ino, &from, &to)
            })?;
            if !is_whole {
                return Err(Error::CrossZone);
            }
        }
        Ok(())
    }

    fn transfer(&mut self, ino: Ino, from: &Charge, to: &Charge) -> Result<()> {
        if from == to {
            return Ok(());
        }
        self.totals.change(self.txn, ino, &from.quotas, |total| total.minus(from.amount))?;
        self.totals.change(self.txn, ino, &to.quotas, |total| total.plus(to.amount))
    }
}

/// The quotas that a command touches, sorted by directory, each as it was and with its new total.
#[derive(Default)]
pub(super) struct Totals(SmallVec<(Ino, Quota, Amount), 2>);

impl Totals {
    /// Changes the totals of those of `quotas` that still exist and have counted `ino`.
    pub(super) fn change(
        &mut self,
        txn: &Txn<'_>,
        ino: Ino,
        quotas: &[Ino],
        change: impl Fn(Amount) -> Amount,
    ) -> Result<()> {
        for dir in quotas {
            let at = match self.0.binary_search_by_key(dir, |entry| entry.0) {
                Ok(at) => at,
                Err(at) => {
                    let Some(found) = quota(txn.before(), *dir)? else { continue };
                    self.0.insert(at, (*dir, found, found.total));
                    at
                }
            };
            if let Some((.., total)) = self.0.get_mut(at).filter(|(_, quota, _)| quota.has_counted(ino)) {
                *total = change(*total);
            }
        }
        Ok(())
    }

    /// Stores the totals. Only growth is refused, so everything else works above a limit too.
    pub(super) fn store(self, txn: &mut Txn<'_>) -> Result<()> {
        for (dir, old, total) in self.0.into_iter().filter(|(_, old, total)| old.total != *total) {
            if txn.enforces_quotas && total.minus(old.total).minus(old.room()) != Amount::default() {
                return Err(Error::QuotaExceeded);
            }
            super::put(txn, dir, &Quota { total, ..old })?;
        }
        Ok(())
    }
}
