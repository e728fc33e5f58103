//! Overwriting on a nearly full disk: a write waits while GC can free space, and fails once it cannot.

use nexus_drivers::disk::SimDisk;
use nexus_kernel::ports::content::ContentStore;
use nexus_kernel::{Error, Ino};

use crate::tests::random::Rng;
use crate::tests::rig::{Metadata, Model, Rig, eager, memory, small};
use crate::{ContentConfig, ReclaimConfig, ReclaimHandle, Reclaimer, ZoneSet};

const CAPACITY: u64 = 4 << 20;
pub(super) const BLOCK: u64 = 8 << 10;

/// A small disk with the proportions of a real one: the largest segment is half of the reserve.
pub(super) fn small_disk(metadata: Metadata) -> Rig {
    disk_with_reserve(metadata, 256 << 10)
}

fn disk_with_reserve(metadata: Metadata, reserve: u64) -> Rig {
    let disk = SimDisk::new();
    disk.set_capacity(Some(CAPACITY));
    let sizes = ContentConfig { reserve_bytes: Some(reserve), stream_segment_bytes: 128 << 10, ..small() };
    // A write must outwait this while there is garbage.
    Rig::open(disk, metadata, ContentConfig { full_wait_ms: 0, ..sizes }).unwrap()
}

/// A collector that runs only when a writer calls it.
fn collector(rig: &Rig) -> ReclaimHandle {
    let config = ReclaimConfig { interval_ms: 3_600_000, moves_per_command: 256, ..eager() };
    Reclaimer::new(rig.store.clone(), ZoneSet::new(vec![rig.zone.clone()]), rig.clock.clone(), config).spawn().unwrap()
}

/// Appends to a new file until it has `blocks` or the disk is full. Returns the file and its blocks.
pub(super) fn fill(rig: &Rig, blocks: u64) -> (Ino, u64) {
    let ino = rig.create().unwrap();
    for block in 0..blocks {
        match rig.write(ino, block * BLOCK, &[7; BLOCK as usize]) {
            Err(Error::NoSpace) => return (ino, block),
            written => written.unwrap(),
        }
    }
    (ino, blocks)
}

/// Overwrites `count` random blocks of a file that [`fill`] made, and checks its content.
fn overwrite(rig: &Rig, (ino, blocks): (Ino, u64), count: u64) {
    let (mut model, mut random) = (Model::default(), Rng::with_seed(ino.0));
    model.write(ino, 0, &vec![7; (blocks * BLOCK) as usize]);
    for done in 0..count {
        let (offset, data) = (random.u64(..blocks) * BLOCK, [done as u8; BLOCK as usize]);
        rig.write(ino, offset, &data).unwrap_or_else(|error| panic!("after {done} overwrites: {error}"));
        model.write(ino, offset, &data);
    }
    model.assert_same(rig, "overwritten");
}

#[test]
fn several_writers_overwrite_files_that_fill_nine_tenths_of_the_free_space() {
    let rig = small_disk(memory());
    let blocks = rig.store.space().unwrap().available * 9 / 10 / BLOCK / 3;
    let files = [(); 3].map(|()| fill(&rig, blocks));
    assert_eq!(files.map(|(_, written)| written), [blocks; 3]);
    // Seals first: with segments this small, the checksum files would take half of the reserve.
    rig.collect().unwrap();
    let thread = collector(&rig);
    std::thread::scope(|scope| {
        for file in files {
            let rig = &rig;
            scope.spawn(move || overwrite(rig, file, blocks));
        }
    });
    thread.stop();
    rig.assert_consistent("overwritten");
}

#[test]
fn overwrites_succeed_when_the_wal_shares_the_disk() {
    // Checksum files take a block for each of these tiny segments, so a backlog of seals can need a sixteenth of the
    // disk. That must not come out of the room that the WAL and compaction share.
    let rig = disk_with_reserve(Metadata::Logged, (256 << 10) + CAPACITY / 16);
    let file = fill(&rig, rig.store.space().unwrap().available * 2 / 3 / BLOCK);
    rig.collect().unwrap();
    let thread = collector(&rig);
    overwrite(&rig, file, 2 * file.1);
    thread.stop();
    rig.assert_consistent("overwritten");
}

#[test]
fn a_full_disk_refuses_new_data_but_takes_overwrites_and_writes_after_a_deletion() {
    // The checksum logs of the four open segments take a block each. Overwrites may borrow a quarter of the reserve, and
    // at this scale those blocks would be a quarter of that.
    let rig = disk_with_reserve(memory(), (256 << 10) + 4 * (4 * 4096));
    let small = fill(&rig, 16);
    let (large, blocks) = fill(&rig, CAPACITY * 13 / 16 / BLOCK);
    // With segments this small, the checksum files take a good part of the reserve if they come last.
    rig.collect().unwrap();
    let thread = collector(&rig);
    let (last, rest) = fill(&rig, u64::MAX);
    assert!((blocks + rest) * BLOCK > CAPACITY * 13 / 16, "only {blocks} and {rest} blocks fit");
    assert_eq!(rig.write(last, rest * BLOCK, &[1; 4 * BLOCK as usize]), Err(Error::NoSpace));
    overwrite(&rig, small, 100);
    fill(&rig, u64::MAX);
    rig.unlink(large).unwrap();
    assert_eq!(fill(&rig, blocks / 2).1, blocks / 2, "the first writes after the deletion");
    thread.stop();
    rig.assert_consistent("full");
}
