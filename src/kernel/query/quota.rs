//! Queries on quotas: which of them cover a file, and what their totals must be.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;

use super::history::{collect, record};
use super::tree::{Next, ancestors, walk};
use crate::error::Result;
use crate::ids::Ino;
use crate::model::history_keys::{self, NAME, QUOTA};
use crate::model::{self, Amount, Inode, OrphanCharge, Quota, QuotaSet, keys};
use crate::ports::metastore::{MetaRead, Table};

/// The directories that have quotas. Every command reads the list, so it is stored as sorted numbers that need no decoding.
#[derive(Clone)]
pub struct QuotaDirs(Bytes);

impl QuotaDirs {
    /// Reads the list, which exists only while there are quotas.
    pub(crate) fn read(state: &dyn MetaRead) -> Result<Option<QuotaDirs>> {
        Ok(state.get(Table::Sys, &[QUOTA])?.map(QuotaDirs))
    }

    /// Returns the record for a set of directories.
    pub fn encode(dirs: &BTreeSet<Ino>) -> Option<Bytes> {
        (!dirs.is_empty()).then(|| dirs.iter().flat_map(|dir| dir.0.to_be_bytes()).collect())
    }

    /// Whether a directory has a quota.
    pub(crate) fn contains(&self, dir: Ino) -> bool {
        self.0.as_chunks().0.binary_search(&dir.0.to_be_bytes()).is_ok()
    }

    /// The directories, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Ino> {
        self.0.as_chunks().0.iter().map(|dir| Ino(u64::from_be_bytes(*dir)))
    }
}

/// Returns a directory's quota.
pub fn quota(state: &dyn MetaRead, dir: Ino) -> Result<Option<Quota>> {
    record(state, "quota", &Quota::key(dir))
}

/// Returns all quotas with their directories.
pub fn all_quotas(state: &dyn MetaRead) -> Result<Vec<(Ino, Quota)>> {
    collect(state, history_keys::range(QUOTA, &[Quota::KIND]), usize::MAX, |key, value| {
        let [_, dir] = history_keys::numbers(key)?;
        Ok((Ino(dir), model::decode("quota", value)?))
    })
}

/// Returns the record that ties a file without a name to quotas.
pub fn orphan_charge(state: &dyn MetaRead, ino: Ino) -> Result<Option<OrphanCharge>> {
    record(state, "quota of an unlinked file", &OrphanCharge::key(ino))
}

/// Returns the quotas that limit a file's content or a directory's entries, innermost first.
pub fn quotas_at(state: &dyn MetaRead, ino: Ino) -> Result<Vec<(Ino, Quota)>> {
    let Some(dirs) = QuotaDirs::read(state)? else { return Ok(Vec::new()) };
    let mut resolver = QuotaResolver::new(state, &dirs);
    let set = match state.inode(ino)? {
        Some(inode) if inode.is_dir() => resolver.inside(ino)?,
        inode => resolver.charge(ino, inode.as_ref())?.quotas,
    };
    set.into_iter().filter_map(|dir| quota(state, dir).map(|found| Some((dir, found?))).transpose()).collect()
}

/// What a file counts as, and in which quotas.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Charge {
    pub quotas: QuotaSet,
    pub amount: Amount,
}

/// Finds the quotas of files by following their names upwards.
pub(crate) struct QuotaResolver<'a> {
    state: &'a dyn MetaRead,
    dirs: &'a QuotaDirs,
    /// Earlier results of `inside`, which keep the cost of a deep tree linear.
    known: BTreeMap<Ino, QuotaSet>,
}

impl<'a> QuotaResolver<'a> {
    pub(crate) fn new(state: &'a dyn MetaRead, dirs: &'a QuotaDirs) -> QuotaResolver<'a> {
        QuotaResolver { state, dirs, known: BTreeMap::new() }
    }

    /// The quotas that cover the entries of a directory, innermost first.
    pub(crate) fn inside(&mut self, dir: Ino) -> Result<QuotaSet> {
        if self.dirs.contains(Quota::WHOLE_BRANCH) {
            return Ok(QuotaSet::from([Quota::WHOLE_BRANCH]));
        }
        let mut found = QuotaSet::new();
        for at in ancestors(self.state, dir) {
            let at = at?;
            if let Some(rest) = self.known.get(&at) {
                found.extend(rest);
                break;
            }
            if self.dirs.contains(at) {
                found.push(at);
            }
        }
        self.known.insert(dir, found.clone());
        Ok(found)
    }

    pub(crate) fn charge(&mut self, ino: Ino, inode: Option<&Inode>) -> Result<Charge> {
        let Some(inode) = inode else { return Ok(Charge::default()) };
        if inode.nlink == 0 {
            let charge = |orphan: OrphanCharge| Charge { amount: orphan.amount(inode), quotas: orphan.quotas };
            return Ok(orphan_charge(self.state, ino)?.map(charge).unwrap_or_default());
        }
        let quotas = match inode.parent {
            parent if parent == ino => QuotaSet::new(),
            parent if inode.is_dir() || self.dirs.contains(Quota::WHOLE_BRANCH) => self.inside(parent)?,
            _ => self.of_names(ino, inode.nlink)?,
        };
        Ok(Charge { quotas, amount: Amount::of(inode) })
    }

    /// The quotas under which a file has a name. It reads one name per directory, however many links are there.
    fn of_names(&mut self, ino: Ino, links: u32) -> Result<QuotaSet> {
        let (mut found, (mut start, end)) = (QuotaSet::new(), history_keys::range(NAME, &[ino.0]));
        for _ in 0..links {
            let mut next = None;
            self.state.scan(Table::Sys, &start, &end, &mut |key, _| {
                next = Some(history_keys::numbers(key));
                ControlFlow::Break(())
            })?;
            let Some([_, parent]) = next.transpose()? else { break };
            for dir in self.inside(Ino(parent))? {
                if !found.contains(&dir) {
                    found.push(dir);
                }
            }
            start = history_keys::key(NAME, &[ino.0, parent.saturating_add(1)]);
        }
        Ok(found)
    }
}

/// Visits each inode below `top` once, parents first. Returns `false` if it stopped after `max_entries` names.
pub(crate) fn visit_below(
    state: &dyn MetaRead,
    top: Ino,
    mut max_entries: usize,
    visit: &mut dyn FnMut(Ino, &Inode) -> Result<()>,
) -> Result<bool> {
    let mut seen = BTreeSet::from([top]);
    walk(state, top, |entry| {
        if max_entries == 0 {
            return Ok(Next::Stop);
        }
        max_entries -= 1;
        let ino = entry.dentry.ino;
        let Some(inode) = state.inode(ino)? else { return Ok(Next::Skip) };
        if inode.nlink == 1 && !inode.is_dir() || seen.insert(ino) {
            visit(ino, &inode)?;
        }
        Ok(if inode.is_dir() { Next::Enter } else { Next::Skip })
    })
}

/// Computes the total that a quota must have, without the name index. Returns `None` if the directory has more than
/// `max_entries` names below it.
pub fn count(state: &dyn MetaRead, dir: Ino, quota: &Quota, max_entries: usize) -> Result<Option<Amount>> {
    let mut total = Amount::default();
    if dir == Quota::WHOLE_BRANCH {
        let usage = state.usage()?;
        total = Amount { bytes: usage.allocated, inodes: usage.inodes };
        let mut orphans = Vec::new();
        state.try_scan(Table::Orphan, &[], &keys::ino(Ino(u64::MAX)), &mut |key, _| {
            orphans.push(Ino(keys::parse_one(key)?));
            Ok(ControlFlow::Continue(()))
        })?;
        for ino in orphans {
            total = state.inode(ino)?.map_or(total, |inode| total.minus(Amount::of(&inode)));
        }
    } else {
        let mut add = |ino, inode: &Inode| {
            if quota.has_counted(ino) {
                total = total.plus(Amount::of(inode));
            }
            Ok(())
        };
        if !visit_below(state, dir, max_entries, &mut add)? {
            return Ok(None);
        }
    }
    // fsck reports and removes the records that cannot be read.
    let orphans = collect(state, history_keys::range(QUOTA, &[OrphanCharge::KIND]), usize::MAX, |key, value| {
        Ok(history_keys::numbers(key).ok().zip(model::decode::<OrphanCharge>("quota", value).ok()))
    })?;
    for ([_, ino], orphan) in orphans.into_iter().flatten() {
        if orphan.quotas.contains(&dir)
            && quota.has_counted(Ino(ino))
            && let Some(inode) = state.inode(Ino(ino))?.filter(|inode| inode.nlink == 0)
        {
            total = total.plus(orphan.amount(&inode));
        }
    }
    Ok(Some(total))
}
