//! [`Draft`]: a zone's state with the writes that a repair has planned so far.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use nexus_kernel::model::history_keys::{self, OVERLAY};
use nexus_kernel::ports::metastore::{Key, MetaRead, Visitor};
use nexus_kernel::query::overlay::{Direction, merge};
use nexus_kernel::{BranchId, Result, Table};

use crate::fsck::history::Write;
use crate::fsck::holders::scan_prefix;

/// Records by key.
pub(super) type Records = BTreeMap<Key, Bytes>;

/// A state with uncommitted writes. Where a method takes a branch, `None` means the zone itself.
pub(in crate::fsck::repair) struct Draft<'a> {
    pub base: &'a dyn MetaRead,
    writes: BTreeMap<(Table, Key), Option<Bytes>>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(base: &'a dyn MetaRead) -> Draft<'a> {
        Draft { base, writes: BTreeMap::new() }
    }

    /// Sets or deletes a record of the zone or of a branch.
    pub(super) fn set(&mut self, branch: Option<BranchId>, (table, key, value): Write) {
        match branch {
            None => self.writes.insert((table, key), value),
            Some(id) => {
                let record = history_keys::wrap(value.as_deref());
                self.writes.insert((Table::Sys, history_keys::overlay(id, table, &key)), Some(record))
            }
        };
    }

    /// Returns a record of the `sys` table that the zone or branch has itself.
    pub(super) fn record(&self, branch: Option<BranchId>, key: &[u8]) -> Result<Option<Bytes>> {
        let Some(id) = branch else { return self.get(Table::Sys, key) };
        Ok(self.get(Table::Sys, &history_keys::overlay(id, Table::Sys, key))?.as_ref().and_then(history_keys::unwrap))
    }

    /// Returns the records of one kind that the zone or branch has itself.
    pub(super) fn records(&self, branch: Option<BranchId>, kind: u8) -> Result<Records> {
        let prefix = branch.map_or_else(|| Key::from([kind]), |id| history_keys::overlay(id, Table::Sys, &[kind]));
        let mut found = Records::new();
        scan_prefix(self, &prefix, |key, value| {
            let (key, value) =
                if branch.is_some() { (key.get(prefix.len() - 1..), value.get(1..)) } else { (Some(key), Some(value)) };
            found.extend(key.map(Key::from).zip(value.map(Bytes::copy_from_slice)));
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns whether the zone stores anything for a branch.
    pub(super) fn has_overlay(&self, id: BranchId) -> Result<bool> {
        let ((start, end), mut found) = (history_keys::range(OVERLAY, &[id.0]), false);
        self.scan(Table::Sys, &start, &end, &mut |_, _| {
            found = true;
            std::ops::ControlFlow::Break(())
        })?;
        Ok(found)
    }

    /// Makes the records of one kind equal to `wanted`. Returns the number that had to change.
    pub(super) fn replace(&mut self, branch: Option<BranchId>, kind: u8, mut wanted: Records) -> Result<usize> {
        let mut changes = Vec::new();
        for (key, old) in self.records(branch, kind)? {
            match wanted.remove(&key) {
                Some(new) if new == old => {}
                new => changes.push((key, new)),
            }
        }
        changes.extend(wanted.into_iter().map(|(key, value)| (key, Some(value))));
        let count = changes.len();
        changes.into_iter().for_each(|(key, value)| self.set(branch, (Table::Sys, key, value)));
        Ok(count)
    }

    /// Returns the writes that change something.
    pub(super) fn into_writes(self) -> Result<Vec<Write>> {
        let mut found = Vec::new();
        for ((table, key), value) in self.writes {
            if self.base.get(table, &key)? != value {
                found.push((table, key, value));
            }
        }
        Ok(found)
    }

    fn own(&self, table: Table, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = (&[u8], &Option<Bytes>)> {
        let (start, end) = ((table, Key::from(start)), (table, Key::from(end.max(start))));
        self.writes
            .range((Bound::Included(start), Bound::Excluded(end)))
            .map(|((_, key), value)| (key.as_slice(), value))
    }
}

impl MetaRead for Draft<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.writes.get(&(table, Key::from(key))).map_or_else(|| self.base.get(table, key), |own| Ok(own.clone()))
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        merge(self.own(table, start, end), Direction::Forward, |visit| self.base.scan(table, start, end, visit), visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let base = |visit: &mut Visitor<'_>| self.base.scan_back(table, start, end, visit);
        merge(self.own(table, start, end).rev(), Direction::Backward, base, visit)
    }
}
