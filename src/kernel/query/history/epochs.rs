//! Finds the values that were saved in a range of epochs, without reading the rest of the history.
//!
//! Saved values are sorted by key, but saved inodes and directory entries are also listed by epoch. A file's extents,
//! attributes and names change together with its inode, so that list leads to them too.
//!
//! For example, snapshot 7 of 1,000 is removed. The list of epoch 7 names inode 12, whose extent at offset 0 has been
//! saved in every epoch. The search seeks to epoch 7 of that extent, reads it, and seeks past its other 993 values.

use std::collections::HashSet;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;

use super::retention::{Needs, PAGE_RECORDS, SavedValue};
use super::{collect, read};
use crate::error::Result;
use crate::ids::{Ino, SnapshotId};
use crate::model::history_keys::{self, CHANGE, NAME};
use crate::model::keys;
use crate::ports::metastore::{Key, MetaRead, Table};
use crate::ports::zone::Zone;

/// The most inodes that are remembered as searched. Searching one again only takes time.
const MAX_REMEMBERED: usize = 1 << 16;
const LAST_EPOCH: SnapshotId = SnapshotId(u64::MAX);

/// Passes the values that were saved in `epochs` to `visit`, as [`super::visit_saved_values`] does. Of a file that has
/// been deleted since, it also passes the later ones. It may pass a value twice.
///
/// It misses a value whose inode's value has been pruned from all of these epochs.
pub fn visit_values_saved_in(
    zone: &dyn Zone,
    epochs: Range<SnapshotId>,
    visit: &mut dyn FnMut(Vec<SavedValue>) -> Result<ControlFlow<()>>,
) -> Result<()> {
    let Some(mut needs) = Needs::of(zone, &|_| true)? else { return Ok(()) };
    let mut start = history_keys::key(CHANGE, &[epochs.start.0]);
    let end = history_keys::key(CHANGE, &[epochs.end.0]);
    let mut searched = HashSet::new();
    loop {
        let copy = |key: &[u8], _: &[u8]| Ok(Key::from(key));
        let changes = read(zone, |state| collect(state, (start.clone(), end.clone()), PAGE_RECORDS, copy))?;
        let Some(last) = changes.last() else { return Ok(()) };
        start = successor(last);
        if searched.len() > MAX_REMEMBERED {
            searched.clear();
        }
        let mut searches = Vec::new();
        for change in &changes {
            match history_keys::parse_inner(change)? {
                (Table::Inode, key) => {
                    let ino = Ino(keys::parse_one(key)?);
                    if searched.insert(ino) {
                        // The extents of a deleted file may have been freed only after the next snapshot.
                        let until = if zone.inode(ino)?.is_some() { epochs.end } else { LAST_EPOCH };
                        searches.extend(Search::of_inode(ino, epochs.start..until));
                    }
                }
                (table, key) => searches.push(Search::of_key(table, key, epochs.clone())),
            }
        }
        while !searches.is_empty() {
            let mut values = Vec::new();
            zone.read_committed(&mut |state| {
                for _ in 0..PAGE_RECORDS {
                    let Some(search) = searches.last_mut() else { break };
                    if search.step(state, &mut needs, &mut values)?.is_break() {
                        searches.pop();
                    }
                }
                Ok(())
            })?;
            if visit(values)?.is_break() {
                return Ok(());
            }
        }
    }
}

/// What is left of a search in a range of saved values.
struct Search {
    keys: Range<Key>,
    epochs: Range<SnapshotId>,
}

impl Search {
    fn of_key(table: Table, key: &[u8], epochs: Range<SnapshotId>) -> Search {
        Search {
            keys: history_keys::saved(table, key, epochs.start)..history_keys::saved(table, key, epochs.end),
            epochs,
        }
    }

    /// The searches for all records of an inode but its entries. The inode's own is first, and so runs last, since
    /// pruning that value takes the inode off the list.
    fn of_inode(ino: Ino, epochs: Range<SnapshotId>) -> [Search; 5] {
        [Table::Inode, Table::Extent, Table::Symlink, Table::Xattr, Table::Sys].map(|table| {
            let (start, end) = match table {
                Table::Sys => history_keys::range(NAME, &[ino.0]),
                _ => (keys::ino(ino), keys::ino(Ino(ino.0.saturating_add(1)))),
            };
            let keys = history_keys::saved_bound(table, &start)..history_keys::saved_bound(table, &end);
            Search { keys, epochs: epochs.clone() }
        })
    }

    /// Reads one record, and adds it to `values` if it is in the epochs. Breaks at the end of the range.
    fn step(
        &mut self,
        state: &dyn MetaRead,
        needs: &mut Needs,
        values: &mut Vec<SavedValue>,
    ) -> Result<ControlFlow<()>> {
        let copy = |key: &[u8], record: &[u8]| Ok((Key::from(key), record.get(1..).map(Bytes::copy_from_slice)));
        let rest = (self.keys.start.clone(), self.keys.end.clone());
        let Some((saved, value)) = collect(state, rest, 1, copy)?.pop() else { return Ok(ControlFlow::Break(())) };
        let (table, key, epoch) = history_keys::parse_saved(&saved)?;
        if epoch < self.epochs.start {
            self.keys.start = history_keys::saved(table, key, self.epochs.start);
        } else if epoch >= self.epochs.end {
            self.keys.start = successor(&history_keys::saved(table, key, LAST_EPOCH));
        } else {
            self.keys.start = successor(&saved);
            let after = previous_epoch(state, table, key, &saved)?;
            values.extend(needs.judge(state, saved, value, after)?);
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Returns the epoch of the value of `key` that precedes `saved`, or 0.
fn previous_epoch(state: &dyn MetaRead, table: Table, key: &[u8], saved: &[u8]) -> Result<SnapshotId> {
    let mut found = Ok(SnapshotId(0));
    state.scan_back(Table::Sys, &history_keys::saved(table, key, SnapshotId(0)), saved, &mut |previous, _| {
        found = history_keys::parse_saved(previous).map(|(_, _, epoch)| epoch);
        ControlFlow::Break(())
    })?;
    found
}

/// Returns the least key after `key`.
fn successor(key: &[u8]) -> Key {
    key.iter().copied().chain([0]).collect()
}
