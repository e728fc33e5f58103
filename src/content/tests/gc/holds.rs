//! Holds on the content of zones that are not open.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use nexus_drivers::disk::SimDisk;
use nexus_drivers::metastore::MemoryMetastore;
use nexus_drivers::object_store::LocalDiskStore;
use nexus_kernel::ports::direct_zone::DirectZone;
use nexus_kernel::{BlobId, Zone};

use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{ROOT, Rig, TestClock, eager, small};
use crate::{Held, Reclaimer, SegmentStore, ZoneSet};

/// A restart in which the zone that owns the content stays closed and another is open.
struct Restarted {
    disk: SimDisk,
    clock: Arc<TestClock>,
    zones: ZoneSet,
    reclaimer: Reclaimer,
}

impl Restarted {
    fn new(rig: &Rig, held: Held) -> Restarted {
        let (disk, clock) = (rig.disk.clone(), Arc::new(TestClock::default()));
        let blobs = LocalDiskStore::open(Arc::new(disk.clone()), &Path::new(ROOT).join("blobs")).unwrap();
        let opened =
            SegmentStore::open(Arc::new(disk.clone()), Arc::new(blobs), clock.clone(), Path::new(ROOT), small());
        let store = opened.unwrap();
        let metastore = Arc::new(MemoryMetastore::new());
        let zone: Arc<dyn Zone> =
            Arc::new(DirectZone::open_or_format(metastore, store.clone(), clock.clone(), (0, 0)).unwrap());
        let zones = ZoneSet::new(vec![zone]);
        zones.hold("other", held);
        store.recover_zone_set(&zones).unwrap();
        let reclaimer = Reclaimer::new(store, zones.clone(), clock.clone(), eager());
        Restarted { disk, clock, zones, reclaimer }
    }

    fn collect(&self) -> u64 {
        let mut deleted = 0;
        for _ in 0..5 {
            self.clock.advance_ms(1_000_000);
            deleted += self.reclaimer.run_once().unwrap().deleted;
            deleted += self.reclaimer.collect_all().unwrap().deleted;
        }
        deleted
    }

    fn killed(self) -> SimDisk {
        self.disk
    }
}

fn rig_with_files() -> (Rig, Vec<(nexus_kernel::Ino, Vec<u8>)>) {
    let rig = Rig::new();
    let mut random = Rng::with_seed(5);
    let mut files = Vec::new();
    for round in 0..8 {
        let (ino, data) = (rig.create().unwrap(), random.bytes(20_000));
        rig.write(ino, 0, &data).unwrap();
        files.push((ino, data));
        if round == 5 {
            // Leave some data in sealed blobs and some in an open segment.
            rig.collect().unwrap();
        }
    }
    (rig, files)
}

#[test]
fn a_hold_on_everything_prevents_all_deletion() {
    let (rig, files) = rig_with_files();
    let before = rig.content_files();
    let without = Restarted::new(&rig, Held::Everything);
    assert_eq!(without.collect(), 0);
    assert_eq!(rig.content_files(), before);
    assert!(without.zones.holds(BlobId(77)) && without.zones.holds_everything());
    // At the next start the zone is open again and has all its data.
    without.killed();
    let again = rig.killed().unwrap();
    again.collect().unwrap();
    for (ino, data) in &files {
        assert_eq!(again.read(*ino).unwrap(), *data);
    }
    again.assert_consistent("open again");
}

#[test]
fn a_hold_on_blobs_protects_only_those() {
    let (rig, _) = rig_with_files();
    let blobs: Vec<BlobId> = rig.blobs().keys().copied().collect();
    let (kept, gone) = blobs.split_at(1);
    let without = Restarted::new(&rig, Held::Blobs(BTreeSet::from_iter(kept.iter().copied())));
    assert_eq!(without.collect(), gone.len() as u64);
    let left =
        |id: &BlobId| rig.content_files().iter().any(|path| path.to_string_lossy().contains(&format!("{:016x}", id.0)));
    assert!(kept.iter().all(left) && !gone.iter().any(left));
    // Once the hold is released, they are ordinary garbage at the next start.
    let Some(Held::Blobs(held)) = without.zones.release("other") else { panic!("it was held") };
    assert_eq!(held.iter().copied().collect::<Vec<_>>(), kept);
    let last = Restarted::new(&rig, Held::Blobs(BTreeSet::new()));
    assert_eq!(last.collect(), 1);
    assert!(!kept.iter().any(left));
}
