//! [`BranchView`]: the state of a branch, read from its overlay and its base snapshot.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::follow_pins;
use super::layers::{Page, scan_layered, try_scan_sys};
use crate::error::Result;
use crate::ids::{BranchId, Ino};
use crate::model::{self, Extent, Inode, Usage, ZoneInfo, history_keys, keys};
use crate::ports::metastore::{Key, Located, MetaRead, Table, Visitor};
use crate::query::overlay::Direction;

/// A branch's state. Like a snapshot's, only what can be reached from its top directory is meaningful, and extents have
/// to be [located](MetaRead::locate).
pub struct BranchView<'a> {
    /// The state of the zone that stores the overlay.
    pub host: &'a dyn MetaRead,
    /// The branch.
    pub id: BranchId,
    /// The state of its base snapshot.
    pub base: &'a dyn MetaRead,
}

impl BranchView<'_> {
    /// Returns a key's value if the branch has changed it.
    fn changed(&self, table: Table, key: &[u8]) -> Result<Option<Option<Bytes>>> {
        let record = self.host.get(Table::Sys, &history_keys::overlay(self.id, table, key))?;
        Ok(record.as_ref().map(history_keys::unwrap))
    }

    fn scan_in(
        &self,
        (table, direction): (Table, Direction),
        range: (&[u8], &[u8]),
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let read_page = |start: &[u8], end: &[u8], limit| {
            let (start, end) =
                (history_keys::overlay(self.id, table, start), history_keys::overlay(self.id, table, end));
            let mut page = Page::default();
            try_scan_sys(self.host, direction, (&start, &end), &mut |stored, record| {
                let key = Key::from(history_keys::parse_inner(stored)?.1);
                if page.changes.len() >= limit {
                    page.next = Some(key);
                    return Ok(ControlFlow::Break(()));
                }
                page.changes.push((key, record.get(1..).map(Bytes::copy_from_slice)));
                Ok(ControlFlow::Continue(()))
            })?;
            Ok(page)
        };
        scan_layered(self.base, (table, direction), range, read_page, visit)
    }
}

impl MetaRead for BranchView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.changed(table, key)?.map_or_else(|| self.base.get(table, key), Ok)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in((table, Direction::Forward), (start, end), visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in((table, Direction::Backward), (start, end), visit)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        match self.changed(Table::Inode, &keys::ino(ino))? {
            Some(value) => value.map(|value| model::decode("inode", &value)).transpose(),
            None => self.base.inode(ino),
        }
    }

    fn zone_info(&self) -> Result<Option<ZoneInfo>> {
        self.base.zone_info()
    }

    fn usage(&self) -> Result<Usage> {
        match self.changed(Table::Sys, Usage::KEY.as_bytes())?.flatten() {
            Some(value) => model::decode("usage", &value),
            None => self.base.usage(),
        }
    }

    fn locate(&self, extent: Extent) -> Result<Located> {
        if extent.is_inherited() { self.base.locate(extent) } else { follow_pins(self.host, extent) }
    }
}
