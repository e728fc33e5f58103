//! [`SnapshotView`]: the state of a snapshot, read from a zone's saved values and its live state.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::layers::{Page, scan_layered, try_scan_sys};
use super::{follow_pins, head, snapshot};
use crate::error::{Error, Result};
use crate::ids::{Ino, SnapshotId};
use crate::model::history_keys::{self, NAME};
use crate::model::{self, Dentry, Extent, FileKind, Inode, InodeFlags, SnapshotPoint, Usage, ZoneInfo, keys};
use crate::ports::metastore::{Key, Located, MetaRead, Table, Visitor};
use crate::query::overlay::Direction;

/// A snapshot's state. A key has the first value that was saved in the snapshot's epoch or later, or else its live one.
///
/// Only the records of inodes that can be reached from the top directory are meaningful, because the history of others
/// is pruned. The top is its own parent, and mount points are plain directories. Extents have to be
/// [located](MetaRead::locate).
pub struct SnapshotView<'a> {
    live: &'a dyn MetaRead,
    point: SnapshotPoint,
    of_branch: bool,
}

impl<'a> SnapshotView<'a> {
    /// Opens a snapshot, or fails with [`Error::Stale`] if it has been removed.
    pub fn open(live: &'a dyn MetaRead, id: SnapshotId) -> Result<SnapshotView<'a>> {
        let point = snapshot(live, id)?.ok_or(Error::Stale)?.point;
        Ok(SnapshotView::new(live, point, head(live)?.is_some_and(|head| head.is_branch)))
    }

    /// Opens a snapshot that is known to exist. `of_branch` says whether `live` is the state of a branch.
    pub fn new(live: &'a dyn MetaRead, point: SnapshotPoint, of_branch: bool) -> SnapshotView<'a> {
        SnapshotView { live, point, of_branch }
    }

    fn may_have(&self, table: Table, key: &[u8]) -> bool {
        history_keys::owner(table, key).is_some_and(|ino| ino < self.point.usage.next_ino)
    }

    /// Returns a key's saved value, if it has changed since the snapshot.
    fn saved(&self, table: Table, key: &[u8]) -> Result<Option<Option<Bytes>>> {
        let start = history_keys::saved(table, key, self.point.id);
        let mut found = None;
        self.live.scan(
            Table::Sys,
            &start,
            &history_keys::saved(table, key, SnapshotId(u64::MAX)),
            &mut |_, record| {
                found = Some(record.get(1..).map(Bytes::copy_from_slice));
                ControlFlow::Break(())
            },
        )?;
        Ok(found)
    }

    fn read_page(
        &self,
        (table, direction): (Table, Direction),
        (start, end): (&[u8], &[u8]),
        limit: usize,
    ) -> Result<Page> {
        let (start, end) = (history_keys::saved_bound(table, start), history_keys::saved_bound(table, end));
        let (mut page, mut current, mut seen) = (Page::default(), Key::new(), 0);
        try_scan_sys(self.live, direction, (&start, &end), &mut |saved, record| {
            let (_, key, epoch) = history_keys::parse_saved(saved)?;
            if current.as_slice() != key {
                // Keys that have only older values count too, or a short scan could read the whole history.
                (current, seen) = (Key::from(key), seen + 1);
                if seen > limit {
                    page.next = Some(current.clone());
                    return Ok(ControlFlow::Break(()));
                }
            }
            let value = || record.get(1..).map(Bytes::copy_from_slice);
            match page.changes.last_mut().filter(|(last, _)| *last == current) {
                _ if epoch < self.point.id => {}
                None => page.changes.push((current.clone(), value())),
                Some((_, later)) if direction == Direction::Backward => *later = value(),
                Some(_) => {}
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(page)
    }

    fn scan_in(
        &self,
        (table, direction): (Table, Direction),
        start: &[u8],
        end: &[u8],
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let next_ino = self.point.usage.next_ino;
        let (first, last) = match table {
            Table::Blob | Table::BlobRef | Table::Orphan => return Ok(()),
            Table::Sys => (history_keys::key(NAME, &[]), history_keys::key(NAME, &[next_ino.0])),
            _ => (Key::new(), keys::ino(next_ino)),
        };
        let (range, mut failed) = ((start.max(&first), end.min(&last)), Ok(()));
        let read_page = |start: &[u8], end: &[u8], limit| self.read_page((table, direction), (start, end), limit);
        scan_layered(self.live, (table, direction), range, read_page, &mut |key, value| match self
            .present(table, key, value)
        {
            Ok(shown) => visit(key, shown.as_deref().unwrap_or(value)),
            Err(error) => {
                failed = Err(error);
                ControlFlow::Break(())
            }
        })?;
        failed
    }

    /// Returns a record as the snapshot shows it, if that differs from how it is stored.
    fn present(&self, table: Table, key: &[u8], value: &[u8]) -> Result<Option<Bytes>> {
        match table {
            Table::Inode => {
                model::encode(&self.present_inode(Ino(keys::parse_one(key)?), model::decode("inode", value)?))
            }
            Table::Dentry if Dentry::kind_of(value)? == FileKind::Mount => {
                model::encode(&Dentry { kind: FileKind::Directory, ..model::decode("dentry", value)? })
            }
            Table::Extent if !self.of_branch => {
                model::encode(&model::decode::<Extent>("extent", value)?.as_inherited())
            }
            _ => return Ok(None),
        }
        .map(Some)
    }

    fn present_inode(&self, ino: Ino, mut inode: Inode) -> Inode {
        inode.flags.set(InodeFlags::MOUNT, false);
        if ino == self.point.top { Inode { parent: ino, ..inode } } else { inode }
    }
}

impl MetaRead for SnapshotView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        if !self.may_have(table, key) {
            return Ok(None);
        }
        let Some(value) = self.saved(table, key)?.map_or_else(|| self.live.get(table, key), Ok)? else {
            return Ok(None);
        };
        Ok(Some(self.present(table, key, &value)?.unwrap_or(value)))
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in((table, Direction::Forward), start, end, visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in((table, Direction::Backward), start, end, visit)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        if ino >= self.point.usage.next_ino {
            return Ok(None);
        }
        let inode = match self.saved(Table::Inode, &keys::ino(ino))? {
            Some(saved) => saved.map(|value| model::decode("inode", &value)).transpose()?,
            None => self.live.inode(ino)?,
        };
        Ok(inode.map(|inode| self.present_inode(ino, inode)))
    }

    fn zone_info(&self) -> Result<Option<ZoneInfo>> {
        self.live.zone_info()
    }

    fn usage(&self) -> Result<Usage> {
        Ok(self.point.usage)
    }

    fn locate(&self, extent: Extent) -> Result<Located> {
        if self.of_branch { self.live.locate(extent) } else { follow_pins(self.live, extent) }
    }
}
