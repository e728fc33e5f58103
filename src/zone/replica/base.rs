//! The flushed state below a zone's memtables.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::ports::metastore::{MetaSnapshot, Visitor};
use nexus_kernel::{Error, MetaRead, Metastore, Result, Table};

/// Whether the keys of a table start with an inode number.
pub(super) fn is_keyed_by_inode(table: Table) -> bool {
    match table {
        Table::Inode | Table::Dentry | Table::Extent | Table::Symlink | Table::Xattr | Table::Orphan => true,
        Table::Blob | Table::BlobRef | Table::Sys => false,
    }
}

/// A read transaction on the metastore that falls back to a newer one if it fails.
///
/// A commit that fails and is retried can invalidate the metastore's older transactions. The memtables hide every
/// difference between this transaction and the newest state, so reading can continue there. For the same reason, a
/// single key that is read outside the lock may come from either state.
#[derive(Clone)]
pub(crate) struct Base {
    metastore: Arc<dyn Metastore>,
    snapshot: Arc<dyn MetaSnapshot>,
    /// Whether it is below a copy of the memtables, which does not hide later commits.
    is_fixed: bool,
}

impl Base {
    /// Opens a transaction on the metastore's newest state.
    pub(crate) fn newest(metastore: Arc<dyn Metastore>) -> Result<Base> {
        let snapshot = metastore.snapshot()?;
        Ok(Base { metastore, snapshot, is_fixed: false })
    }

    /// Returns the same transaction, without the fallback.
    pub(super) fn fixed(&self) -> Base {
        Base { is_fixed: true, ..self.clone() }
    }

    /// Returns an inode number from which on there is no record.
    ///
    /// The zone's counter is not enough: the imports that 0.2.0 logged set it after their records.
    pub(crate) fn first_new_ino(&self) -> Result<u64> {
        let mut first = self.usage()?.next_ino.0;
        for table in Table::ALL.into_iter().filter(|table| is_keyed_by_inode(*table)) {
            self.scan_back(table, &[], &[0xff; 9], &mut |key, _| {
                if let Some(ino) = key.first_chunk::<8>() {
                    first = first.max(u64::from_be_bytes(*ino).saturating_add(1));
                }
                ControlFlow::Break(())
            })?;
        }
        Ok(first)
    }

    /// Reads from the transaction or, if that fails, from the newest state.
    fn read<T>(&self, mut read: impl FnMut(&dyn MetaRead) -> Result<T>) -> Result<T> {
        match read(&*self.snapshot) {
            Err(error @ (Error::Io(_) | Error::Unavailable(_))) if !self.is_fixed => {
                let newest = self.metastore.snapshot()?;
                if Arc::ptr_eq(&newest, &self.snapshot) { Err(error) } else { read(&*newest) }
            }
            done => done,
        }
    }
}

impl MetaRead for Base {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.read(|state| state.get(table, key))
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        // An interrupted scan resumes after the last key visited.
        let mut next = start.to_vec();
        self.read(|state| {
            let from = next.clone();
            state.scan(table, &from, end, &mut |key, value| {
                next.clear();
                next.extend_from_slice(key);
                next.push(0);
                visit(key, value)
            })
        })
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        let mut before = end.to_vec();
        self.read(|state| {
            let to = before.clone();
            state.scan_back(table, start, &to, &mut |key, value| {
                before.clear();
                before.extend_from_slice(key);
                visit(key, value)
            })
        })
    }
}
