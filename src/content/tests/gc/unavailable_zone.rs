//! A replicated zone without a quorum, sharing a content store with a local zone.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_drivers::metastore::MemoryMetastore;
use nexus_drivers::object_store::LocalDiskStore;
use nexus_kernel::model::{Dentry, Inode, Usage, ZoneInfo};
use nexus_kernel::ports::content::{SecurityDomain, WriteHint};
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::ports::zone::{SETTLED_KEY, ZoneStats};
use nexus_kernel::{
    BlobId, Clock, Command, ContentStore, Error, Ino, MetaRead, Name, Outcome, ReadSet, Result, StoreId, Timestamp,
    Zone,
};
use parking_lot::Mutex;

use crate::tests::rig::{Metadata, ROOT, Rig, eager, small};
use crate::{Reclaimer, SegmentStore, ZoneSet};

struct Shared {
    zone: DirectZone,
    is_unreachable: AtomicBool,
    /// Its files refer to data that the zone may not read.
    is_forged: bool,
    /// The other members become unreachable while the next `Relocate` is in flight.
    delays_relocation: AtomicBool,
    delayed: Mutex<Option<Command>>,
    undecided_pins: Mutex<Vec<Box<dyn Send>>>,
}

impl Shared {
    fn new(zone: DirectZone) -> Shared {
        Shared {
            zone,
            is_unreachable: AtomicBool::new(false),
            is_forged: false,
            delays_relocation: AtomicBool::new(false),
            delayed: Mutex::default(),
            undecided_pins: Mutex::default(),
        }
    }
}

impl Zone for Shared {
    fn propose(&self, command: &Command) -> Result<Outcome> {
        if matches!(command, Command::Relocate { .. }) && self.delays_relocation.swap(false, Ordering::SeqCst) {
            *self.delayed.lock() = Some(command.clone());
            self.is_unreachable.store(true, Ordering::SeqCst);
        }
        self.confirm_quorum()?;
        self.zone.propose(command)
    }

    fn confirm_quorum(&self) -> Result<()> {
        match self.is_unreachable.load(Ordering::SeqCst) {
            true => Err(Error::NoQuorum("the other members are unreachable".into())),
            false => Ok(()),
        }
    }

    fn keep_until_decided(&self, pin: Box<dyn Send>) {
        self.undecided_pins.lock().push(pin);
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

    fn gc_barrier(&self) -> Result<()> {
        Ok(())
    }

    fn read_barrier(&self, _interest: ReadSet<'_>) -> Result<()> {
        self.propose(&Command::SetSys { key: SETTLED_KEY.into(), value: None }).map(drop)
    }

    fn is_replicated(&self) -> bool {
        true
    }

    fn is_granted(&self, _blob: BlobId, _offset: u64, _len: u64) -> bool {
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
fn an_unavailable_zone_does_not_block_gc_of_other_zones() {
    let rig = Rig::new();
    let zone =
        DirectZone::open_or_format(Arc::new(MemoryMetastore::new()), rig.store.clone(), rig.clock.clone(), (0, 0));
    let shared = Arc::new(Shared::new(zone.unwrap()));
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
    let (replicated, local) = (over(shared.clone()), over(rig.zone.clone()));
    // Files with the same inode number would share a segment.
    local.create().unwrap();
    for rig in [&replicated, &local] {
        let ino = rig.create().unwrap();
        rig.write(ino, 0, &[7; 100_000]).unwrap();
        rig.unlink(ino).unwrap();
    }
    shared.is_unreachable.store(true, Ordering::SeqCst);
    let freed = local.collect().unwrap().freed_bytes;
    assert!(freed >= 100_000 && local.blobs().is_empty(), "{freed} bytes freed");
    assert!(!replicated.blobs().is_empty());
    shared.is_unreachable.store(false, Ordering::SeqCst);
    let freed = replicated.collect().unwrap().freed_bytes;
    assert!(freed >= 100_000 && replicated.blobs().is_empty(), "{freed} bytes freed");
}

#[test]
fn gc_copies_no_data_that_the_zone_may_not_read() {
    for (is_forged, copied) in [(false, 1000), (true, 0)] {
        let rig = Rig::new();
        let (metastore, clock) = (Arc::new(MemoryMetastore::new()), rig.clock.clone());
        let zone = DirectZone::open_or_format(metastore, rig.store.clone(), clock.clone(), (0, 0)).unwrap();
        let zone: Arc<dyn Zone> = Arc::new(Shared { is_forged, ..Shared::new(zone) });
        let reclaimer = Arc::new(Reclaimer::new(rig.store.clone(), ZoneSet::new(vec![zone.clone()]), clock, eager()));
        let rig = Rig { zone, reclaimer, ..rig };
        let ino = rig.create().unwrap();
        rig.write(ino, 0, &[7; 8000]).unwrap();
        rig.truncate(ino, 1000).unwrap();
        assert_eq!(rig.collect().unwrap().copied_bytes, copied);
    }
}

/// A replicated zone with one file, whose 1,000 bytes are all that is live in a sealed blob.
fn zone_with_sparse_blob() -> (Rig, Arc<Shared>, Ino) {
    let rig = Rig::new();
    let metastore = Arc::new(MemoryMetastore::new());
    let zone = DirectZone::open_or_format(metastore, rig.store.clone(), rig.clock.clone(), (0, 0)).unwrap();
    let shared = Arc::new(Shared::new(zone));
    let zone: Arc<dyn Zone> = shared.clone();
    let reclaimer = Reclaimer::new(rig.store.clone(), ZoneSet::new(vec![zone.clone()]), rig.clock.clone(), eager());
    let rig = Rig { zone, reclaimer: Arc::new(reclaimer), ..rig };
    let ino = rig.create().unwrap();
    rig.write(ino, 0, &[7; 8000]).unwrap();
    rig.collect().unwrap();
    rig.truncate(ino, 1000).unwrap();
    (rig, shared, ino)
}

#[test]
fn a_relocation_that_commits_after_its_timeout_loses_no_data() {
    let (rig, shared, ino) = zone_with_sparse_blob();
    let source = rig.extents(ino).unwrap()[0].1.blob;
    shared.delays_relocation.store(true, Ordering::SeqCst);
    assert!(matches!(rig.collect(), Err(Error::NoQuorum(_))));
    for _ in 0..3 {
        // Whether these passes fail does not matter here.
        let _ = rig.collect();
    }

    shared.is_unreachable.store(false, Ordering::SeqCst);
    let relocation = shared.delayed.lock().take().unwrap();
    shared.propose(&relocation).unwrap();
    shared.undecided_pins.lock().clear();
    assert_eq!(rig.read(ino), Ok(vec![7; 1000]));
    rig.collect().unwrap();
    assert!(!rig.blobs().contains_key(&source));
    assert_eq!(rig.read(ino), Ok(vec![7; 1000]));
}

#[test]
fn nothing_is_copied_or_pinned_for_a_zone_without_a_quorum() {
    let (rig, shared, _) = zone_with_sparse_blob();
    shared.is_unreachable.store(true, Ordering::SeqCst);
    assert_eq!(rig.collect().unwrap().copied_bytes, 0);
    assert!(shared.undecided_pins.lock().is_empty());
    shared.is_unreachable.store(false, Ordering::SeqCst);
    assert_eq!(rig.collect().unwrap().moved_bytes, 1000);
}

/// Restarts `rig`'s volume after a power failure, with a second, replicated zone in `metadata` whose other members are
/// unreachable.
fn start_without_others(rig: &Rig, metadata: &MemoryMetastore) -> (Rig, Rig, Arc<Shared>) {
    let (disk, clock) = (rig.disk.fork(), rig.clock.clone());
    let blobs = LocalDiskStore::open(Arc::new(disk.clone()), &Path::new(ROOT).join("blobs")).unwrap();
    let store =
        SegmentStore::open(Arc::new(disk.clone()), Arc::new(blobs), clock.clone(), Path::new(ROOT), small()).unwrap();
    let open = |metastore: &MemoryMetastore| {
        DirectZone::open_or_format(Arc::new(metastore.clone()), store.clone(), clock.clone(), (0, 0)).unwrap()
    };
    let Metadata::Memory(local) = &rig.metadata else { panic!("the metadata must be in memory") };
    let shared = Arc::new(Shared { is_unreachable: AtomicBool::new(true), ..Shared::new(open(metadata)) });
    let zones: [Arc<dyn Zone>; 2] = [Arc::new(open(local)), shared.clone()];
    store.recover(&zones).unwrap();
    let reclaimer = Arc::new(Reclaimer::new(store.clone(), ZoneSet::new(zones.to_vec()), clock.clone(), eager()));
    let [local, replicated] = zones.map(|zone| Rig {
        disk: disk.clone(),
        clock: clock.clone(),
        metadata: rig.metadata.clone(),
        store: store.clone(),
        zone,
        reclaimer: reclaimer.clone(),
        config: rig.config.clone(),
    });
    (local, replicated, shared)
}

#[test]
fn leftovers_are_kept_until_the_zone_is_up_to_date() {
    let (rig, metadata) = (Rig::new(), MemoryMetastore::new());
    let (deleted, data) = (rig.create().unwrap(), vec![5; 3000]);
    rig.write(deleted, 0, &[7; 3000]).unwrap();
    let ino = Ino(deleted.0 + 1);
    let hint = WriteHint { ino, offset: 0, size: 0, store: StoreId(0), audience: SecurityDomain::Private };
    let staged = rig.store.write(hint, &data).unwrap();
    let blob = rig.extents(deleted).unwrap()[0].1.blob;
    assert_eq!(staged.pieces[0].blob, blob, "small files share a segment");

    let (local, replicated, shared) = start_without_others(&rig, &metadata);
    local.unlink(deleted).unwrap();
    local.collect().unwrap();
    assert!(local.blobs().is_empty());
    // No earlier command can refer to new data, so its space is reclaimed.
    let new = local.create().unwrap();
    local.write(new, 0, &[8; 50_000]).unwrap();
    local.unlink(new).unwrap();
    assert!(local.collect().unwrap().freed_bytes >= 50_000);

    // The other members return, with a command that this node had not applied before the power failure.
    shared.is_unreachable.store(false, Ordering::SeqCst);
    let file = replicated.create().unwrap();
    let (pieces, store, now) = (staged.pieces.clone(), StoreId(0), rig.clock.now());
    let write = Command::Write { ino: file, offset: 0, pieces, store, kill_privileges: false, now };
    shared.propose(&write).unwrap();
    replicated.collect().unwrap();
    assert_eq!(replicated.read(file).unwrap(), data);
    replicated.unlink(file).unwrap();
    replicated.collect().unwrap();
    assert!(replicated.content_files().is_empty(), "{:?}", replicated.content_files());
}
