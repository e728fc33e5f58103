//! Finds the snapshots that need each saved value.
//!
//! A value saved in epoch `e` is what the snapshots after the key's previous saved value, up to `e`, see. One of them
//! needs it if the key's inode is in its directory, or if it is an offline base.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{SnapshotView, all_snapshots, collect, head, read};
use crate::command::Command;
use crate::error::Result;
use crate::ids::{Ino, SnapshotId};
use crate::machine;
use crate::model::history_keys::{self, NAME, SAVED, SNAPSHOT};
use crate::model::{NameIndex, Snapshot, SnapshotPoint};
use crate::ports::metastore::{Key, MetaRead, Table};
use crate::ports::zone::Zone;
use crate::query::names::names_of;

/// The number of saved values per read transaction.
pub(super) const PAGE_RECORDS: usize = 256;
/// The number of answers that are remembered about directories.
const MAX_REMEMBERED: usize = 1 << 16;

/// A saved value, and who needs it.
pub struct SavedValue {
    /// Its key in the `sys` table.
    pub key: Key,
    /// The table of the record.
    pub table: Table,
    /// The inode that the record belongs to.
    pub ino: Ino,
    /// The value, or `None` if the record did not exist.
    pub value: Option<Bytes>,
    /// The snapshots that need it; at most two.
    pub needed_by: SmallVec<SnapshotId, 2>,
}

/// Passes the values that were saved in epoch `since` or later, of one table or of all, to `visit` in key order. No read
/// transaction is open during `visit`, which is also called with no values, so that it can stop a long scan. Nothing is
/// visited while a zone's name index is being built. For a branch, the caller has to wait for that of its zone.
pub fn visit_saved_values(
    zone: &dyn Zone,
    (table, since): (Option<Table>, SnapshotId),
    visit: &mut dyn FnMut(Vec<SavedValue>) -> Result<ControlFlow<()>>,
) -> Result<()> {
    visit_saved_values_of(zone, &|_| true, table, since, visit)
}

/// Visits saved values as [`visit_saved_values`] does, but [`SavedValue::needed_by`] names only snapshots that
/// `selects` accepts. Of those of one directory, it names the newest.
pub fn visit_saved_values_of(
    zone: &dyn Zone,
    selects: &dyn Fn(&Snapshot) -> bool,
    table: Option<Table>,
    since: SnapshotId,
    visit: &mut dyn FnMut(Vec<SavedValue>) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let Some(mut needs) = Needs::of(zone, selects)? else { return Ok(()) };
    let (mut start, end) = match table {
        Some(table) => (Key::from([SAVED, table as u8]), Key::from([SAVED, table as u8 + 1])),
        None => history_keys::range(SAVED, &[]),
    };
    let mut previous = (Key::new(), SnapshotId(0));
    loop {
        let (mut values, mut is_last) = (Vec::new(), true);
        zone.read_committed(&mut |state| {
            let copy = |key: &[u8], record: &[u8]| Ok((Key::from(key), record.get(1..).map(Bytes::copy_from_slice)));
            let page = collect(state, (start.clone(), end.clone()), PAGE_RECORDS, copy)?;
            is_last = page.len() < PAGE_RECORDS;
            for (saved, value) in page {
                let (table, key, epoch) = history_keys::parse_saved(&saved)?;
                let stem = history_keys::saved(table, key, SnapshotId(0));
                let after = if previous.0 == stem { previous.1 } else { SnapshotId(0) };
                previous = (stem, epoch);
                start = saved.iter().copied().chain([0]).collect();
                if epoch >= since {
                    values.extend(needs.judge(state, saved, value, after)?);
                }
            }
            Ok(())
        })?;
        if visit(values)?.is_break() || is_last {
            return Ok(());
        }
    }
}

/// Decides which of a zone's snapshots need a saved value.
pub(super) struct Needs {
    /// The zone's epoch when the snapshots were listed.
    epoch: SnapshotId,
    scope: SnapshotScope,
    /// The offline bases, oldest first.
    bases: Vec<SnapshotPoint>,
}

impl Needs {
    /// Considers the snapshots that `selects` accepts. Returns `None` if the zone has no history, or its name index is
    /// still being built.
    pub(super) fn of(zone: &dyn Zone, selects: &dyn Fn(&Snapshot) -> bool) -> Result<Option<Needs>> {
        let Some((head, mut snapshots)) = read(zone, |state| Ok(head(state)?.zip(Some(all_snapshots(state)?))))? else {
            return Ok(None);
        };
        if head.snapshots > 0 && head.names != NameIndex::Complete {
            return Ok(None);
        }
        snapshots.retain(selects);
        let (bases, others): (Vec<_>, Vec<_>) = snapshots.iter().partition(|snapshot| snapshot.is_offline_base());
        let scope = SnapshotScope::new(others.iter().map(|snapshot| snapshot.point), head.is_branch);
        Ok(Some(Needs { epoch: head.epoch, scope, bases: bases.iter().map(|base| base.point).collect() }))
    }

    /// Judges the value at the key `saved`. `after` is the epoch of the same record's previous saved value, or 0. Returns
    /// `None` for a value that belongs to a later snapshot than those listed.
    pub(super) fn judge(
        &mut self,
        state: &dyn MetaRead,
        saved: Key,
        value: Option<Bytes>,
        after: SnapshotId,
    ) -> Result<Option<SavedValue>> {
        let (table, key, epoch) = history_keys::parse_saved(&saved)?;
        let Some(ino) = history_keys::owner(table, key).filter(|_| epoch <= self.epoch) else { return Ok(None) };
        let mut needed_by = self.scope.containing(state, ino, after, epoch)?;
        let sees = |point: &&SnapshotPoint| after < point.id && point.id <= epoch && ino < point.usage.next_ino;
        let bases = self.bases.iter().rev().filter(sees);
        needed_by.extend(bases.take(2 - needed_by.len()).map(|point| point.id));
        Ok(Some(SavedValue { key: saved, table, ino, value, needed_by }))
    }
}

/// Returns the keys of the values that `command` would save, if there are some and no snapshot has their files.
pub fn unneeded_history_of(zone: &dyn Zone, command: &Command) -> Result<Option<Vec<Bytes>>> {
    let Some(mut needs) = Needs::of(zone, &|_| true)? else { return Ok(None) };
    read(zone, |state| {
        let mut keys = Vec::new();
        for (table, key, value) in machine::apply(state, command)?.writes {
            if table != Table::Sys || key.first() != Some(&SAVED) || value.is_none() {
                continue;
            }
            match needs.judge(state, key, None, SnapshotId(0))? {
                Some(saved) if saved.needed_by.is_empty() => keys.push(Bytes::copy_from_slice(&saved.key)),
                _ => return Ok(None),
            }
        }
        Ok((!keys.is_empty()).then_some(keys))
    })
}

/// Decides which snapshots contain an inode, as far as the name index tells.
#[derive(Default)]
pub struct SnapshotScope {
    of_branch: bool,
    by_top: HashMap<Ino, BTreeMap<SnapshotId, SnapshotPoint>>,
    /// The directories in which a directory has ever had a name.
    parents: HashMap<Ino, Vec<Ino>>,
    /// The last inode that was asked about, and the tops of snapshots that it has ever been below.
    tops: (Ino, Vec<Ino>),
    /// Whether a snapshot contains a directory.
    contained: HashMap<(SnapshotId, Ino), bool>,
}

impl SnapshotScope {
    /// Creates the scope of some snapshots of a zone, or with `of_branch` of a branch.
    pub fn new(snapshots: impl Iterator<Item = SnapshotPoint>, of_branch: bool) -> SnapshotScope {
        let mut scope = SnapshotScope { of_branch, ..SnapshotScope::default() };
        for point in snapshots {
            scope.by_top.entry(point.top).or_default().insert(point.id, point);
        }
        scope
    }

    /// Returns at most two of the snapshots in `(after, until]` that contain `ino`.
    pub fn containing(
        &mut self,
        state: &dyn MetaRead,
        ino: Ino,
        after: SnapshotId,
        until: SnapshotId,
    ) -> Result<SmallVec<SnapshotId, 2>> {
        if self.parents.len() + self.contained.len() > MAX_REMEMBERED {
            self.parents.clear();
            self.contained.clear();
        }
        if self.tops.0 != ino && !self.by_top.is_empty() {
            self.tops = (ino, self.possible_tops(state, ino)?);
        }
        let mut found = SmallVec::new();
        for snapshots in self.tops.1.iter().filter_map(|top| self.by_top.get(top)) {
            let candidates = snapshots.range(SnapshotId(after.0 + 1)..=until).rev().map(|(_, point)| *point);
            for point in candidates.take_while(|point| ino < point.usage.next_ino) {
                let exists = state.get(Table::Sys, &history_keys::key(SNAPSHOT, &[point.id.0]))?.is_some();
                let view = SnapshotView::new(state, point, self.of_branch);
                if exists && contains(&view, point, ino, &mut self.contained)? {
                    found.push(point.id);
                    if found.len() == 2 {
                        return Ok(found);
                    }
                }
            }
        }
        Ok(found)
    }

    /// Returns the tops among all the ancestors that an inode has ever had. This spares a file outside all of them from
    /// being looked up in thousands of snapshots.
    fn possible_tops(&mut self, state: &dyn MetaRead, ino: Ino) -> Result<Vec<Ino>> {
        let (mut seen, mut pending) = (BTreeSet::from([ino]), all_parents(state, ino)?);
        while let Some(dir) = pending.pop() {
            if seen.insert(dir) {
                let parents = self.parents.remove(&dir).map_or_else(|| all_parents(state, dir), Ok)?;
                pending.extend(&parents);
                self.parents.insert(dir, parents);
            }
        }
        Ok(seen.into_iter().filter(|ino| self.by_top.contains_key(ino)).collect())
    }
}

/// Returns the directories in which an inode has a name now or in any saved state.
fn all_parents(state: &dyn MetaRead, ino: Ino) -> Result<Vec<Ino>> {
    let parent = |key: &[u8]| history_keys::numbers(key).map(|[_, parent]| Ino(parent));
    let (start, end) = history_keys::range(NAME, &[ino.0]);
    let saved = (history_keys::saved_bound(Table::Sys, &start), history_keys::saved_bound(Table::Sys, &end));
    let mut found = collect(state, (start, end), usize::MAX, |key, _| parent(key))?;
    found.extend(collect(state, saved, usize::MAX, |key, _| parent(history_keys::parse_saved(key)?.1))?);
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Returns whether entries lead from a snapshot's top to `ino`. The records of the top are exact, and so in turn are
/// those of everything that its entries lead to, whatever has been pruned.
fn contains(
    view: &SnapshotView<'_>,
    point: SnapshotPoint,
    ino: Ino,
    known: &mut HashMap<(SnapshotId, Ino), bool>,
) -> Result<bool> {
    let (mut seen, mut pending) = (BTreeSet::from([ino]), vec![(ino, 0)]);
    // The directories between `ino` and the one being examined.
    let mut path = Vec::new();
    while let Some((at, depth)) = pending.pop() {
        path.truncate(depth);
        path.push(at);
        match known.get(&(point.id, at)).copied().or((at == point.top).then_some(true)) {
            Some(true) => {
                known.extend(path.into_iter().skip(1).map(|dir| ((point.id, dir), true)));
                return Ok(true);
            }
            Some(false) => {}
            None => {
                let parents = names_of(view, at)?.into_iter().map(|name| name.parent);
                pending.extend(parents.filter(|parent| seen.insert(*parent)).map(|parent| (parent, depth + 1)));
            }
        }
    }
    known.extend(seen.into_iter().filter(|dir| *dir != ino).map(|dir| ((point.id, dir), false)));
    Ok(false)
}
