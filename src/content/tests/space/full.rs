//! A full disk: writes fail cleanly, no data is lost, and freed space is reused.

use std::sync::Arc;

use nexus_drivers::disk::SimDisk;
use nexus_kernel::ports::content::ContentStore;
use nexus_kernel::{Error, Zone};

use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{Model, Rig, eager, memory, small};
use crate::{ContentConfig, ReclaimConfig, Reclaimer};

const CAPACITY: u64 = 4 << 20;

fn full_rig() -> (Rig, Model) {
    let disk = SimDisk::new();
    disk.set_capacity(Some(CAPACITY));
    let rig = Rig::open(disk, memory(), small()).unwrap();
    let mut model = Model::default();
    let mut random = Rng::with_seed(31);
    loop {
        let ino = rig.create().unwrap();
        model.files.insert(ino, Vec::new());
        let data = random.bytes(30_000);
        match rig.write(ino, 0, &data) {
            Ok(()) => model.write(ino, 0, &data),
            Err(Error::NoSpace) => return (rig, model),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_full_disk_refuses_writes_and_keeps_a_reserve() {
    let (rig, model) = full_rig();
    assert!(model.files.len() > 100, "only {} files", model.files.len());
    let free = CAPACITY - rig.disk.used_bytes();
    assert!(free >= 32 << 10, "{free} bytes left of the reserve");
    assert_eq!(rig.store.check_space(1 << 20), Err(Error::NoSpace));
    assert!(rig.store.space().unwrap().available < 64 << 10);
    model.assert_same(&rig, "full");
    rig.collect().unwrap();
    model.assert_same(&rig, "full, and sealed");
    rig.assert_consistent("full");
}

#[test]
fn deleting_files_frees_space() {
    let (rig, mut model) = full_rig();
    // Delete every other file, so that no blob is entirely dead and all need compaction.
    let victims: Vec<_> = model.files.keys().copied().step_by(2).collect();
    for ino in victims {
        rig.unlink(ino).unwrap();
        model.files.remove(&ino);
    }
    for _ in 0..3 {
        rig.reclaimer.collect_all().unwrap();
    }
    model.assert_same(&rig, "space freed");
    let mut written = 0;
    let mut random = Rng::with_seed(32);
    let ino = rig.create().unwrap();
    while rig.store.check_space(100_000).is_ok() {
        let data = random.bytes(10_000);
        rig.write(ino, written, &data).unwrap();
        model.write(ino, written, &data);
        written += 10_000;
    }
    assert!(written > CAPACITY / 4, "only {written} bytes could be written again");
    model.assert_same(&rig, "full again");
    rig.assert_consistent("full again");
}

#[test]
fn a_writer_waits_for_gc_to_free_space() {
    let (rig, mut model) = full_rig();
    let patient = ContentConfig { full_wait_ms: 60_000, ..small() };
    let rig = Rig::open(rig.disk.fork(), rig.metadata.clone(), patient).unwrap();
    let victims: Vec<_> = model.files.keys().copied().take(40).collect();
    for ino in victims {
        rig.unlink(ino).unwrap();
        model.files.remove(&ino);
    }
    let zones: Vec<Arc<dyn Zone>> = vec![rig.zone.clone()];
    let config = ReclaimConfig { interval_ms: 3_600_000, ..eager() };
    let thread =
        Reclaimer::new(rig.store.clone(), crate::ZoneSet::new(zones), rig.clock.clone(), config).spawn().unwrap();
    let ino = rig.create().unwrap();
    let data = Rng::with_seed(33).bytes(50_000);
    rig.write(ino, 0, &data).unwrap();
    model.write(ino, 0, &data);
    thread.stop();
    model.assert_same(&rig, "space freed");
    rig.assert_consistent("space freed");
}

#[test]
fn compaction_on_a_full_disk_gives_up_without_harm() {
    let (rig, mut model) = full_rig();
    rig.collect().unwrap();
    let victims: Vec<_> = model.files.keys().copied().step_by(2).collect();
    for ino in victims {
        rig.unlink(ino).unwrap();
        model.files.remove(&ino);
    }
    // Another program takes all remaining space.
    rig.disk.set_capacity(Some(rig.disk.used_bytes()));
    rig.clock.advance_ms(10_000);
    rig.reclaimer.collect_all().unwrap();
    model.assert_same(&rig, "no space for copies");
    rig.disk.set_capacity(Some(CAPACITY));
    rig.clock.advance_ms(10_000);
    let done = rig.reclaimer.collect_all().unwrap();
    assert!(done.freed_bytes > CAPACITY / 8, "{done:?}");
    model.assert_same(&rig, "compacted");
    rig.assert_consistent("compacted");
}
