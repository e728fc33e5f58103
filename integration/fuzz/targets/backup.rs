//! Metadata backups, and the stored list of changed ranges. Verifying and restoring must agree, and a restored state
//! must survive a further backup and restore.

use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::ports::metastore::{Durability, Key, WriteBatch};
use nexus_kernel::{Metastore, Table};
use nexus_zone::backup::{self, Changes, Header};

use crate::{round_trip, seal_trailer};

/// A metastore with one pair in each table.
pub(super) fn metastore() -> MemoryMetastore {
    let (metastore, mut batch) = (MemoryMetastore::new(), WriteBatch::default());
    batch.writes.extend(Table::ALL.map(|table| (table, Key::from(b"key"), Some("value".into()))));
    metastore.commit(&batch, Durability::Buffered).unwrap();
    metastore
}

fn write(header: &Header, changes: &Changes, metastore: &MemoryMetastore) -> Vec<u8> {
    let mut bytes = Vec::new();
    backup::write(&mut bytes, header, changes, &*metastore.snapshot().unwrap()).unwrap();
    bytes
}

pub fn seeds() -> Vec<Vec<u8>> {
    let full = Header { files: vec![("FORMAT".into(), b"text".into())], ..Header::default() };
    let (incremental, mut changes) = (Header { base: Some(1), ..Header::default() }, Changes::default());
    changes.note(Table::Sys, b"key");
    changes.note(Table::Sys, b"deleted");
    let state = metastore();
    vec![write(&full, &Changes::all(), &state), write(&incremental, &changes, &state), changes.encode().unwrap()]
}

pub fn run(input: &[u8]) -> bool {
    let is_list = round_trip(input, Changes::decode, Changes::encode).is_some();
    let (mut bytes, restored) = (input.to_vec(), metastore());
    seal_trailer(&mut bytes);
    let header = backup::verify(&mut &*bytes);
    assert_eq!(backup::apply(&mut &*bytes, &restored), header);
    let Ok(header) = header else { return is_list };

    let (full, copy) = (write(&header, &Changes::all(), &restored), MemoryMetastore::new());
    assert_eq!(backup::apply(&mut &*full, &copy).unwrap(), header);
    assert_eq!(write(&header, &Changes::all(), &copy), full);
    true
}
