//! Merges the active memtable, the frozen memtable and the metastore into one readable state.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::machine::Applied;
use nexus_kernel::model::history_keys::{self, HEAD, JOURNAL, NAME, QUOTA};
use nexus_kernel::model::{self, Inode, Usage, ZoneInfo, keys};
use nexus_kernel::ports::metastore::{PendingWrites, Visitor};
use nexus_kernel::query::blob_log::BlobLog;
use nexus_kernel::query::empty_ranges::EmptyRanges;
use nexus_kernel::query::overlay::{self, Direction};
use nexus_kernel::util::directory_paths::DirectoryPaths;
use nexus_kernel::{Ino, Lsn, MetaRead, Result, Table};

use super::base::{Base, is_keyed_by_inode};
use super::caches::{Caches, Place};
use super::memtable::{Change, MemTable};

/// The layers that make up the state. Modified under a lock, by one command at a time.
pub(crate) struct View {
    /// The memtable that receives changes.
    pub active: MemTable,
    /// The memtable that is being flushed.
    pub frozen: Option<Arc<MemTable>>,
    base: Base,
    /// `base` has no record of any inode with this number or a higher one.
    first_new_ino: u64,
    usage: Usage,
    info: Option<ZoneInfo>,
    /// The encoded history head, which every command reads.
    head: Option<Bytes>,
    /// The list of directories with quotas, which most commands read.
    quota_dirs: Option<Bytes>,
    /// The state of the change journal, which each call of a view reads.
    journal: Option<Bytes>,
    directory_paths: DirectoryPaths,
    /// `None` in a copy.
    blob_log: Option<BlobLog>,
    /// Ranges of the `sys` table in which scans have found only tombstones.
    empty_ranges: EmptyRanges,
}

/// Drops the paths that a command outdates.
pub(crate) fn invalidate_paths(paths: &mut DirectoryPaths, applied: &Applied) {
    for (table, key, _) in &applied.writes {
        if *table == Table::Sys
            && key.first() == Some(&NAME)
            && let Ok([ino]) = history_keys::numbers(key)
        {
            paths.invalidate(ino);
        }
    }
    for &(ino, inode) in &applied.inodes {
        // A path ends at a directory that is its own parent.
        if inode.is_none_or(|inode| !inode.is_dir() || (inode.parent == ino) != (ino == Ino::ROOT)) {
            paths.invalidate(ino.0);
        }
    }
}

impl View {
    /// Starts from `base`, with empty memtables.
    pub(crate) fn new(base: Base) -> Result<View> {
        let (usage, info) = (base.usage()?, base.zone_info()?);
        let (head, quota_dirs) = (base.get(Table::Sys, &[HEAD])?, base.get(Table::Sys, &[QUOTA])?);
        Ok(View {
            active: MemTable::default(),
            frozen: None,
            first_new_ino: base.first_new_ino()?,
            journal: base.get(Table::Sys, &[JOURNAL])?,
            directory_paths: DirectoryPaths::default(),
            blob_log: Some(BlobLog::of(&base)),
            base,
            usage,
            info,
            head,
            quota_dirs,
            empty_ranges: EmptyRanges::default(),
        })
    }

    /// Returns a copy that later changes and flushes do not affect.
    pub(crate) fn copy(&self) -> View {
        View {
            active: self.active.clone(),
            frozen: self.frozen.clone(),
            base: self.base.fixed(),
            blob_log: None,
            head: self.head.clone(),
            quota_dirs: self.quota_dirs.clone(),
            journal: self.journal.clone(),
            directory_paths: DirectoryPaths::default(),
            empty_ranges: EmptyRanges::default(),
            ..*self
        }
    }

    /// The zone's counters.
    pub(crate) fn usage(&self) -> Usage {
        self.usage
    }

    /// The zone's constants; `None` before it is formatted.
    pub(crate) fn info(&self) -> Option<ZoneInfo> {
        self.info
    }

    /// The layer in the metastore.
    pub(super) fn base(&self) -> &Base {
        &self.base
    }

    /// The changes in both memtables.
    pub(crate) fn pending_writes(&self) -> PendingWrites {
        let mut pending = PendingWrites::default();
        for memtable in std::iter::once(&self.active).chain(self.frozen.as_deref()) {
            pending.records += memtable.len() as u64;
            pending.bytes += memtable.bytes();
        }
        pending
    }

    /// Applies the writes of an executed command.
    pub(crate) fn apply(&mut self, applied: Applied, lsn: Lsn, caches: &Caches) -> Result<()> {
        invalidate_paths(&mut self.directory_paths, &applied);
        for (table, key, change) in applied.writes {
            match table {
                Table::Dentry if !self.is_newer_than_base(table, &key) => {
                    caches.put_dentry(keys::parse_pair(&key)?, change.clone())
                }
                Table::Sys => self.note_sys(&key, change.as_ref())?,
                Table::Blob => self.note_blob(&key, change.as_deref()),
                _ => {}
            }
            if change.is_none() && self.is_only_in_active(table, &key) {
                self.active.remove(table, &key);
            } else {
                self.active.insert(table, &key, change);
            }
        }
        for (ino, inode) in applied.inodes {
            caches.put_inode(ino, inode);
        }
        self.active.set_last(lsn);
        Ok(())
    }

    /// Whether no layer below the active memtable can have the key. Deleting it then needs no tombstone, so a file
    /// created and deleted between two flushes leaves no trace.
    fn is_only_in_active(&self, table: Table, key: &[u8]) -> bool {
        self.is_newer_than_base(table, key)
            && self.frozen.as_ref().is_none_or(|frozen| frozen.get(table, key).is_none())
    }

    fn note_blob(&mut self, key: &[u8], change: Option<&[u8]>) {
        let old = match self.pending(Table::Blob, key) {
            Some(old) => Ok(old.clone()),
            None => self.base.get(Table::Blob, key),
        };
        if let Some(log) = &mut self.blob_log {
            log.note(key, old, change);
        }
    }

    fn note_sys(&mut self, key: &[u8], change: Option<&Bytes>) -> Result<()> {
        if change.is_some() {
            self.empty_ranges.note_put(key);
        }
        if key == Usage::KEY.as_bytes() {
            self.usage = change.map(|value| model::decode("usage", value)).transpose()?.unwrap_or_default();
        } else if key == ZoneInfo::KEY.as_bytes() {
            self.info = change.map(|value| model::decode("zone", value)).transpose()?;
        } else if key == [HEAD] {
            self.head = change.cloned();
        } else if key == [QUOTA] {
            self.quota_dirs = change.cloned();
        } else if key == [JOURNAL] {
            self.journal = change.cloned();
        }
        Ok(())
    }

    /// Freezes the active memtable for a flush. There must be no frozen one.
    pub(crate) fn freeze(&mut self) {
        debug_assert!(self.frozen.is_none());
        self.frozen = Some(Arc::new(std::mem::take(&mut self.active)));
    }

    /// Switches to a base that includes the frozen memtable, and returns that memtable. `first_new_ino` is
    /// [`Base::first_new_ino`], which the caller reads before it takes the lock.
    pub(crate) fn rebase(&mut self, base: Base, first_new_ino: u64) -> Option<Arc<MemTable>> {
        self.base = base;
        // The cache misses changes to entries above this number, so it must not fall below a cached one.
        self.first_new_ino = self.first_new_ino.max(first_new_ino);
        self.empty_ranges = EmptyRanges::default();
        self.frozen.take()
    }

    /// Switches to another transaction on the state that the base already has.
    pub(super) fn renew_base(&mut self, base: Base) {
        self.base = base;
    }

    /// The change to a key in either memtable, if there is one.
    pub(super) fn pending(&self, table: Table, key: &[u8]) -> Option<&Change> {
        self.active.get(table, key).or_else(|| self.frozen.as_ref()?.get(table, key))
    }

    /// Whether this key, and every greater key of its table, belongs to an inode created after the base. This avoids
    /// metastore lookups, above all for new directories and files.
    pub(super) fn is_newer_than_base(&self, table: Table, key: &[u8]) -> bool {
        is_keyed_by_inode(table)
            && key.first_chunk::<8>().is_some_and(|ino| u64::from_be_bytes(*ino) >= self.first_new_ino)
    }

    fn scan(
        &self,
        table: Table,
        direction: Direction,
        start: &[u8],
        end: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let scan_layers = |start: &[u8], end: &[u8], tombstones: &Cell<usize>, visit: &mut Visitor<'_>| {
            let base = |visit: &mut Visitor<'_>| match direction {
                _ if self.is_range_newer_than_base(table, start, end) => Ok(()),
                Direction::Forward => self.base.scan(table, start, end, visit),
                Direction::Backward => self.base.scan_back(table, start, end, visit),
            };
            let below_active = |visit: &mut Visitor<'_>| match &self.frozen {
                Some(frozen) => {
                    overlay::merge_counting(frozen.range(table, start, end), direction, tombstones, base, visit)
                }
                None => base(visit),
            };
            overlay::merge_counting(self.active.range(table, start, end), direction, tombstones, below_active, visit)
        };
        match table {
            Table::Sys => self.empty_ranges.scan(direction, start, end, &scan_layers, visit),
            _ => scan_layers(start, end, &Cell::new(0), visit),
        }
    }

    /// Whether the base has nothing in a range. That includes the name index of a new file, which quotas read at each write.
    fn is_range_newer_than_base(&self, table: Table, start: &[u8], end: &[u8]) -> bool {
        match (table, start, end) {
            (Table::Sys, [NAME, ino @ ..], [NAME, ..]) => self.is_newer_than_base(Table::Inode, ino),
            _ => self.is_newer_than_base(table, start),
        }
    }
}

/// A consistent reader of the state. Its borrow of the layers excludes changes.
pub(crate) struct Reader<'a> {
    /// The state.
    pub view: &'a View,
    /// Its caches.
    pub caches: &'a Caches,
}

impl MetaRead for Reader<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        match (table, key) {
            (Table::Sys, [HEAD]) => return Ok(self.view.head.clone()),
            (Table::Sys, [QUOTA]) => return Ok(self.view.quota_dirs.clone()),
            (Table::Sys, [JOURNAL]) => return Ok(self.view.journal.clone()),
            _ => {}
        }
        let is_new = self.view.is_newer_than_base(table, key);
        let place = if table == Table::Dentry && !is_new { keys::parse_pair(key).ok() } else { None };
        if let Some(cached) = place.and_then(|place: Place| self.caches.dentry(place)) {
            return Ok(cached);
        }
        if let Some(change) = self.view.pending(table, key) {
            return Ok(change.clone());
        }
        if is_new {
            return Ok(None);
        }
        let value = self.view.base.get(table, key)?;
        if let Some(place) = place {
            self.caches.put_dentry(place, value.clone());
        }
        Ok(value)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.view.scan(table, Direction::Forward, start, end, visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.view.scan(table, Direction::Backward, start, end, visit)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        if ino >= self.view.usage.next_ino {
            return Ok(None);
        }
        if let Some(inode) = self.caches.inode(ino) {
            return Ok(Some(inode));
        }
        let found = match self.get(Table::Inode, &keys::ino(ino))? {
            Some(bytes) => Some(model::decode("inode", &bytes)?),
            None => None,
        };
        if found.is_some() {
            self.caches.put_inode(ino, found);
        }
        Ok(found)
    }

    fn directory_paths(&self) -> Option<&DirectoryPaths> {
        Some(&self.view.directory_paths)
    }

    fn blob_log(&self) -> Option<&BlobLog> {
        self.view.blob_log.as_ref()
    }

    fn zone_info(&self) -> Result<Option<ZoneInfo>> {
        Ok(self.view.info)
    }

    fn usage(&self) -> Result<Usage> {
        Ok(self.view.usage)
    }
}

#[cfg(test)]
mod tests;
