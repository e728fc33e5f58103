//! Work that must not grow with the age of a volume, counted in the records that are scanned.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nexus_drivers::disk::SimDisk;
use nexus_drivers::metastore::MemoryMetastore;
use nexus_kernel::fs::{FsOptions, NexusFs};
use nexus_kernel::model::{FsyncLevel, Placement};
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::ports::metastore::{Durability, MetaSnapshot, Metastore, MetastoreStats, Visitor, WriteBatch};
use nexus_kernel::{ContentStore, FileId, Ino, MetaRead, Result, StoreId, Table, Zone, ZoneIndex};

use crate::tests::remote::uploads::RemoteStore;
use crate::tests::rig::{Metadata, Rig, eager, small};
use crate::{Reclaimer, ZoneSet};

/// A metastore, or one of its read transactions, that counts the records of forward scans.
struct Counting<T> {
    inner: T,
    records: Arc<AtomicU64>,
}

impl Metastore for Counting<MemoryMetastore> {
    fn snapshot(&self) -> Result<Arc<dyn MetaSnapshot>> {
        Ok(Arc::new(Counting { inner: self.inner.snapshot()?, records: self.records.clone() }))
    }

    fn commit(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        self.inner.commit(batch, durability)
    }

    fn stats(&self) -> Result<MetastoreStats> {
        self.inner.stats()
    }
}

impl MetaRead for Counting<Arc<dyn MetaSnapshot>> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.inner.get(table, key)
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.inner.scan(table, start, end, &mut |key, value| {
            self.records.fetch_add(1, Ordering::SeqCst);
            visit(key, value)
        })
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.inner.scan_back(table, start, end, visit)
    }
}

const EXTENTS: u64 = 1000;

/// A volume with a remote store, and an uploaded file of many extents.
struct Aged {
    rig: Rig,
    file: Ino,
    remote: Arc<RemoteStore>,
    records: Arc<AtomicU64>,
}

impl Aged {
    fn new() -> Aged {
        let memory = MemoryMetastore::new();
        let remote = Arc::new(RemoteStore::without_waits());
        let rig = Rig::over(SimDisk::new(), Metadata::Memory(memory.clone()), remote.clone(), small()).unwrap();
        let records = Arc::<AtomicU64>::default();
        let counting = Arc::new(Counting { inner: memory, records: records.clone() });
        let zone: Arc<dyn Zone> =
            Arc::new(DirectZone::open_or_format(counting, rig.store.clone(), rig.clock.clone(), (0, 0)).unwrap());
        let reclaimer = Reclaimer::new(rig.store.clone(), ZoneSet::new(vec![zone.clone()]), rig.clock.clone(), eager());
        let rig = Rig { zone, reclaimer: Arc::new(reclaimer), ..rig };
        let file = rig.create().unwrap();
        for block in (0..EXTENTS).rev() {
            rig.write(file, block * 100, &[1; 100]).unwrap();
        }
        rig.collect().unwrap();
        Aged { rig, file, remote, records }
    }

    fn scanned_by(&self, work: impl FnOnce()) -> u64 {
        let before = self.records.load(Ordering::SeqCst);
        work();
        self.records.load(Ordering::SeqCst) - before
    }
}

#[test]
fn an_idle_collector_scans_nothing_until_the_zone_changes() {
    let aged = Aged::new();
    assert_eq!(aged.scanned_by(|| assert_eq!(aged.rig.collect().unwrap().deleted, 0)), 0);
    aged.rig.unlink(aged.file).unwrap();
    aged.rig.collect().unwrap();
    assert!(aged.rig.blobs().is_empty());
}

#[test]
fn fsync_reads_few_extents_and_merging_its_blobs_reads_the_file_once() {
    let aged = Aged::new();
    let rig = &aged.rig;
    let fs = NexusFs::with_zone(rig.zone.clone(), rig.store.clone(), FsOptions::default()).unwrap();
    let file = FileId::new(ZoneIndex(0), aged.file);
    fs.place(file, Placement { store: StoreId(0), fsync: FsyncLevel::Remote }).unwrap();
    for block in 0..20 {
        rig.write(aged.file, block * 4000, &[2; 100]).unwrap();
        assert_eq!(fs.pending_upload_bytes(file), Ok(100));
        let scanned = aged.scanned_by(|| fs.fsync(file, true).unwrap());
        assert!(scanned < EXTENTS / 10, "{scanned}");
        assert_eq!(fs.pending_upload_bytes(file), Ok(0));
    }
    let scanned = aged.scanned_by(|| assert_eq!(rig.collect().unwrap().copied_bytes, 2000));
    assert!(scanned < 2 * EXTENTS, "{scanned}");
}

#[test]
fn a_failed_upload_fails_fsync_only_while_the_file_uses_the_blob() {
    let Aged { rig, file, remote, .. } = Aged::new();
    let fs = NexusFs::with_zone(rig.zone.clone(), rig.store.clone(), FsOptions::default()).unwrap();
    let id = FileId::new(ZoneIndex(0), file);
    fs.place(id, Placement { store: StoreId(0), fsync: FsyncLevel::Remote }).unwrap();
    remote.disconnect();
    rig.write(file, EXTENTS * 100, &[2; 100]).unwrap();
    assert!(fs.fsync(id, true).is_err());
    // The snapshot keeps the blob alive.
    rig.snapshot(Ino::ROOT, "s");
    rig.truncate(file, EXTENTS * 100).unwrap();
    assert_eq!(fs.fsync(id, true), Ok(()));
}

#[test]
fn fsync_in_a_branch_uploads_a_file_of_many_extents() {
    let Aged { rig, file, .. } = Aged::new();
    let branch = rig.branch(1, "b", rig.snapshot(Ino::ROOT, "s"));
    let fs = NexusFs::with_zone(branch.zone.clone(), rig.store.clone(), FsOptions::default()).unwrap();
    let id = FileId::new(ZoneIndex(0), file);
    fs.place(id, Placement { store: StoreId(0), fsync: FsyncLevel::Remote }).unwrap();
    branch.write(file, 90_000, &[2; 100]).unwrap();
    assert_eq!(fs.pending_upload_bytes(id), Ok(100));
    fs.fsync(id, true).unwrap();
    assert_eq!(fs.pending_upload_bytes(id), Ok(0));
}

#[test]
fn reading_copies_nothing_that_backups_hold() {
    let Aged { rig, file, .. } = Aged::new();
    rig.store.retain();
    rig.store.note_fragmented(file, 0..u64::MAX);
    assert_eq!(rig.collect().unwrap().copied_bytes, 0);
}
