//! A zone that takes no changes, as too few of its members are there, beside one of this volume alone.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_drivers::metastore::MemoryMetastore;
use nexus_drivers::object_store::LocalDiskStore;
use nexus_kernel::content::{Audience, WriteHint};
use nexus_kernel::direct_zone::DirectZone;
use nexus_kernel::model::{Dentry, Inode, Usage, ZoneInfo};
use nexus_kernel::zone::{SETTLED_KEY, ZoneStats};
use nexus_kernel::{
    BlobId, Clock, Command, ContentStore, Error, Ino, Interest, MetaRead, Name, Outcome, Result, StoreId, Timestamp,
    Zone,
};

use super::rig::{Metadata, ROOT, Rig, eager, small};
use crate::{Reclaimer, SegmentStore, ZoneSet};

struct Shared {
    zone: DirectZone,
    is_away: AtomicBool,
    /// Its files claim bytes that were never its own.
    is_forged: bool,
}

impl Zone for Shared {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        match self.is_away.load(Ordering::SeqCst) {
            true => Err(Error::NoMajority("the others are away".into())),
            false => self.zone.propose(command),
        }
    }

    fn read(&self, read: &mut dyn FnMut(&dyn MetaRead) -> Result<()>) -> Result<()> {
        self.zone.read(read)
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>> {
        self.zone.inode(ino)
    }

    fn lookup(&self, parent: Ino, name: Name<'_>) -> Result<Option<(u64, Dentry)>> {
        self.zone.lookup(parent, name)
    }

    fn sync(&self) -> Result<()> {
        self.zone.sync()
    }

    fn settle(&self) -> Result<()> {
        Ok(())
    }

    fn be_current(&self, _interest: Interest<'_>) -> Result<()> {
        self.propose(&Command::SetSys { key: SETTLED_KEY.into(), value: None }).map(drop)
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn is_entitled(&self, _blob: BlobId, _offset: u64, _len: u64) -> bool {
        !self.is_forged
    }

    fn checkpoint(&self) -> Result<()> {
        self.zone.checkpoint()
    }

    fn allocate_ino(&self) -> Result<Ino> {
        self.zone.allocate_ino()
    }

    fn now(&self) -> Timestamp {
        self.zone.now()
    }

    fn info(&self) -> ZoneInfo {
        self.zone.info()
    }

    fn usage(&self) -> Result<Usage> {
        self.zone.usage()
    }

    fn stats(&self) -> Result<ZoneStats> {
        self.zone.stats()
    }
}

#[test]
fn what_is_deleted_beside_it_gives_its_space_back() {
    let rig = Rig::new();
    let zone =
        DirectZone::open_or_format(Arc::new(MemoryMetastore::new()), rig.store.clone(), rig.clock.clone(), (0, 0));
    let shared = Arc::new(Shared { zone: zone.unwrap(), is_away: AtomicBool::new(false), is_forged: false });
    let zones: Vec<Arc<dyn Zone>> = vec![shared.clone(), rig.zone.clone()];
    let reclaimer = Arc::new(Reclaimer::new(rig.store.clone(), ZoneSet::new(zones), rig.clock.clone(), eager()));
    let over = |zone: Arc<dyn Zone>| Rig {
        disk: rig.disk.clone(),
        clock: rig.clock.clone(),
        metadata: rig.metadata.clone(),
        store: rig.store.clone(),
        zone,
        reclaimer: reclaimer.clone(),
        config: rig.config.clone(),
    };
    let (beside, local) = (over(shared.clone()), over(rig.zone.clone()));
    // Files of one number would share a segment.
    local.create().unwrap();
    for rig in [&beside, &local] {
        let ino = rig.create().unwrap();
        rig.write(ino, 0, &[7; 100_000]).unwrap();
        rig.unlink(ino).unwrap();
    }
    shared.is_away.store(true, Ordering::SeqCst);
    let freed = local.collect().unwrap().freed_bytes;
    assert!(freed >= 100_000 && local.blobs().is_empty(), "{freed} bytes came back");
    assert!(!beside.blobs().is_empty());
    shared.is_away.store(false, Ordering::SeqCst);
    let freed = beside.collect().unwrap().freed_bytes;
    assert!(freed >= 100_000 && beside.blobs().is_empty(), "{freed} bytes came back");
}

#[test]
fn nothing_is_copied_for_a_zone_that_is_not_entitled_to_it() {
    for (is_forged, copied) in [(false, 1000), (true, 0)] {
        let rig = Rig::new();
        let (metastore, clock) = (Arc::new(MemoryMetastore::new()), rig.clock.clone());
        let zone = DirectZone::open_or_format(metastore, rig.store.clone(), clock.clone(), (0, 0)).unwrap();
        let zone: Arc<dyn Zone> = Arc::new(Shared { zone, is_away: AtomicBool::new(false), is_forged });
        let reclaimer = Arc::new(Reclaimer::new(rig.store.clone(), ZoneSet::new(vec![zone.clone()]), clock, eager()));
        let rig = Rig { zone, reclaimer, ..rig };
        let ino = rig.create().unwrap();
        rig.write(ino, 0, &[7; 8000]).unwrap();
        rig.truncate(ino, 1000).unwrap();
        assert_eq!(rig.collect().unwrap().copied_bytes, copied);
    }
}

/// A start of `rig`'s volume after its power went, of which another zone has `metadata`; others of its members
/// are away.
fn start_without_others(rig: &Rig, metadata: &MemoryMetastore) -> (Rig, Rig, Arc<Shared>) {
    let (disk, clock) = (rig.disk.fork(), rig.clock.clone());
    let blobs = LocalDiskStore::open(Arc::new(disk.clone()), &Path::new(ROOT).join("blobs")).unwrap();
    let store =
        SegmentStore::open(Arc::new(disk.clone()), Arc::new(blobs), clock.clone(), Path::new(ROOT), small()).unwrap();
    let open = |metastore: &MemoryMetastore| {
        DirectZone::open_or_format(Arc::new(metastore.clone()), store.clone(), clock.clone(), (0, 0)).unwrap()
    };
    let Metadata::Memory(local) = &rig.metadata else { panic!("it is in memory") };
    let shared = Arc::new(Shared { zone: open(metadata), is_away: AtomicBool::new(true), is_forged: false });
    let zones: [Arc<dyn Zone>; 2] = [Arc::new(open(local)), shared.clone()];
    store.attach(&zones).unwrap();
    let reclaimer = Arc::new(Reclaimer::new(store.clone(), ZoneSet::new(zones.to_vec()), clock.clone(), eager()));
    let [local, beside] = zones.map(|zone| Rig {
        disk: disk.clone(),
        clock: clock.clone(),
        metadata: rig.metadata.clone(),
        store: store.clone(),
        zone,
        reclaimer: reclaimer.clone(),
        config: rig.config.clone(),
    });
    (local, beside, shared)
}

#[test]
fn what_only_a_change_names_that_is_not_applied_yet_stays_until_the_others_are_back() {
    let (rig, metadata) = (Rig::new(), MemoryMetastore::new());
    let (deleted, data) = (rig.create().unwrap(), vec![5; 3000]);
    rig.write(deleted, 0, &[7; 3000]).unwrap();
    let ino = Ino(deleted.0 + 1);
    let hint = WriteHint { ino, offset: 0, size: 0, store: StoreId(0), audience: Audience::Private };
    let staged = rig.store.write(hint, &data).unwrap();
    let blob = rig.extents(deleted).unwrap()[0].1.blob;
    assert_eq!(staged.pieces[0].blob, blob, "small files share a segment");

    let (local, beside, shared) = start_without_others(&rig, &metadata);
    local.unlink(deleted).unwrap();
    local.collect().unwrap();
    assert!(local.blobs().is_empty());
    // What is written from now on is in nobody's log, and its space comes back.
    let new = local.create().unwrap();
    local.write(new, 0, &[8; 50_000]).unwrap();
    local.unlink(new).unwrap();
    assert!(local.collect().unwrap().freed_bytes >= 50_000);

    // They are back, and with them what this node had not heard of when its power went.
    shared.is_away.store(false, Ordering::SeqCst);
    let file = beside.create().unwrap();
    let (pieces, store, now) = (staged.pieces.clone(), StoreId(0), rig.clock.now());
    let write = Command::Write { ino: file, offset: 0, pieces, store, kill_privileges: false, now };
    shared.propose(&write).unwrap();
    beside.collect().unwrap();
    assert_eq!(beside.read(file).unwrap(), data);
    beside.unlink(file).unwrap();
    beside.collect().unwrap();
    assert!(beside.content_files().is_empty(), "{:?}", beside.content_files());
}
