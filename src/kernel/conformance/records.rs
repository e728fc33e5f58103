//! [`Records`]: metadata in an in-memory map, the reference model for tests.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::error::Result;
use crate::ports::metastore::{Key, MetaRead, Table, Visitor};

pub(crate) type Map = BTreeMap<(Table, Key), Bytes>;

/// One state of the metadata.
#[derive(Clone, Default)]
pub(crate) struct Records(pub(crate) Map);

impl Records {
    pub(crate) fn apply(&mut self, writes: Vec<(Table, Key, Option<Bytes>)>) {
        for (table, key, value) in writes {
            match value {
                Some(value) => self.0.insert((table, key), value),
                None => self.0.remove(&(table, key)),
            };
        }
    }

    fn range(&self, table: Table, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = (&Key, &Bytes)> {
        let bounds = (Bound::Included((table, Key::from(start))), Bound::Excluded((table, Key::from(end))));
        let range = (start < end).then_some(bounds);
        range.into_iter().flat_map(|bounds| self.0.range(bounds)).map(|((_, key), value)| (key, value))
    }
}

impl MetaRead for Records {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.0.get(&(table, Key::from(key))).cloned())
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let _ = self.range(table, start, end).try_for_each(|(key, value)| visit(key, value));
        Ok(())
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let _ = self.range(table, start, end).rev().try_for_each(|(key, value)| visit(key, value));
        Ok(())
    }
}
