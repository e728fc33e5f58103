//! Checksums are made when data is written, and damaged data is neither served nor given new ones.

use std::path::PathBuf;
use std::sync::Arc;

use nexus_drivers::disk::SimDisk;
use nexus_drivers::object_store::MemoryStore;
use nexus_kernel::model::Extent;
use nexus_kernel::ports::content::{ContentSync, SecurityDomain, WriteHint};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, ContentStore, Error, Ino, Result, StoreId};

use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{Metadata, Rig, memory, small};

/// Writes a file of 5000 bytes, and returns its extent.
fn write(rig: &Rig, seed: u64) -> Extent {
    let ino = rig.create().unwrap();
    rig.write(ino, 0, &Rng::with_seed(seed).bytes(5000)).unwrap();
    rig.extents(ino).unwrap()[0].1
}

fn path(rig: &Rig, blob: BlobId) -> PathBuf {
    let name = format!("{:016x}", blob.0);
    let is_content = |path: &PathBuf| path.ends_with(&name) || path.ends_with(format!("{name}.seg"));
    rig.disk.files().into_iter().map(|(path, _)| path).find(is_content).unwrap()
}

fn flip(rig: &Rig, extent: &Extent) {
    rig.disk.damage(&path(rig, extent.blob), extent.blob_offset + 100, 1).unwrap();
}

fn read_verified(rig: &Rig, extent: &Extent) -> Result<()> {
    rig.store.read_verified(extent.blob, extent.blob_offset, &mut vec![0; extent.len as usize])
}

#[test]
fn damage_to_a_segment_is_found_after_any_restart_and_after_sealing() {
    type Prepare = fn(&Rig);
    let preparations: [(&str, Prepare); 3] = [
        ("only the WAL has the checksum", |_| {}),
        ("the data is journaled", |rig| rig.zone.sync().unwrap()),
        ("the segment is synced", |rig| rig.zone.checkpoint().unwrap()),
    ];
    for (what, prepare) in preparations {
        for is_sealed_first in [false, true] {
            let rig = Rig::open(SimDisk::new(), Metadata::Logged, small()).unwrap();
            write(&rig, 0);
            rig.zone.sync().unwrap();
            let extent = write(&rig, 1);
            prepare(&rig);
            let rig = rig.killed().unwrap();
            assert_eq!(read_verified(&rig, &extent), Ok(()), "{what}");
            flip(&rig, &extent);
            if is_sealed_first {
                rig.collect().unwrap();
                assert!(!rig.store.segments.contains(extent.blob));
            }
            assert!(matches!(read_verified(&rig, &extent), Err(Error::Corrupt(_))), "{what}");
        }
    }
}

#[test]
fn damage_to_a_segment_does_not_fail_the_next_write() {
    let rig = Rig::new();
    let damaged = write(&rig, 1);
    flip(&rig, &damaged);
    let next = write(&rig, 2);
    assert_eq!((next.blob, next.blob_offset), (damaged.blob, damaged.len));
    assert!(matches!(read_verified(&rig, &damaged), Err(Error::Corrupt(_))));
    assert_eq!(read_verified(&rig, &next), Ok(()));
}

#[test]
fn known_damage_is_not_served_after_a_restart_until_it_is_gone() {
    let rig = Rig::new();
    let extent = write(&rig, 1);
    rig.collect().unwrap();
    flip(&rig, &extent);
    let events = rig.store.damage_events();
    assert_eq!(rig.reclaimer.scrub(BlobId::NONE, u64::MAX).unwrap().damage.len(), 1);
    assert!(rig.store.damage_events() > events);

    let rig = Rig::open(rig.disk.power_cut(1), rig.metadata.clone(), small()).unwrap();
    assert_eq!(rig.store.damaged_ranges(extent.blob), [std::ops::Range { start: 0, end: 5000 }]);
    assert!(matches!(rig.store.read(extent.blob, 4000, &mut [0; 10]), Err(Error::Corrupt(_))));
    flip(&rig, &extent);
    assert_eq!(rig.store.read(extent.blob, 4000, &mut [0; 10]), Ok(()));
    assert_eq!(rig.reclaimer.scrub(BlobId::NONE, u64::MAX).unwrap().damage, [""; 0]);
    assert_eq!(rig.store.damaged_ranges(extent.blob), []);
}

#[test]
fn a_scrub_notices_that_an_open_file_was_deleted_or_truncated() {
    for len in [None, Some(1000)] {
        let rig = Rig::new();
        let extent = write(&rig, 1);
        rig.collect().unwrap();
        read_verified(&rig, &extent).unwrap();
        let path = path(&rig, extent.blob);
        match len {
            Some(len) => rig.disk.open(&path).unwrap().set_len(len).unwrap(),
            None => rig.disk.remove(&path).unwrap(),
        }
        assert_eq!(rig.reclaimer.scrub(BlobId::NONE, u64::MAX).unwrap().damage.len(), 1);
        assert_eq!(rig.store.damaged_ranges(extent.blob), [std::ops::Range { start: len.unwrap_or(0), end: u64::MAX }]);
    }
}

#[test]
fn a_segment_that_was_damaged_on_disk_is_uploaded_with_its_original_checksums() {
    let rig = Rig::over(SimDisk::new(), memory(), Arc::new(MemoryStore::new()), small()).unwrap();
    let extent = write(&rig, 1);
    rig.store.sync().unwrap();
    flip(&rig, &extent);
    rig.collect().unwrap();
    assert!(!rig.store.segments.contains(extent.blob));
    assert!(matches!(rig.store.read(extent.blob, 0, &mut [0; 5000]), Err(Error::Corrupt(_))));
    assert_eq!(read_verified(&rig, &write(&rig, 2)), Ok(()), "the volume accepts writes");
}

#[test]
fn a_crash_after_the_upload_of_a_damaged_segment_gives_it_no_new_checksums() {
    let objects = Arc::new(MemoryStore::new());
    let rig = Rig::over(SimDisk::new(), memory(), objects.clone(), small()).unwrap();
    let extent = write(&rig, 1);
    rig.store.sync().unwrap();
    flip(&rig, &extent);
    // At the crash, the disk has the checksum file, and still the segment.
    let crashed = rig.disk.fork();
    rig.collect().unwrap();
    let sums = rig.store.checksums.load(extent.blob).unwrap();
    crashed.create(&rig.store.ctx.layout.sum(extent.blob)).unwrap().write_at(&sums.encode(), 0).unwrap();
    let rig = Rig::over(crashed, rig.metadata.clone(), objects, small()).unwrap();
    assert!(matches!(rig.store.read(extent.blob, 0, &mut [0; 5000]), Err(Error::Corrupt(_))));
}

#[test]
fn bytes_that_no_file_got_can_be_overwritten_after_a_restart() {
    let rig = Rig::new();
    write(&rig, 1);
    let hint = WriteHint { ino: Ino(99), offset: 0, size: 0, store: StoreId(0), audience: SecurityDomain::Private };
    let lost = rig.store.write(hint, &[1; 20_000]).unwrap().pieces[0];
    rig.store.sync().unwrap();
    let rig = rig.killed().unwrap();
    let extent = write(&rig, 2);
    assert!(extent.blob == lost.blob && extent.blob_offset < lost.blob_offset + lost.len, "{extent:?}");
    rig.store.sync().unwrap();
    for seed in 0..10 {
        let rig = Rig::open(rig.disk.power_cut(seed), rig.metadata.clone(), small()).unwrap();
        assert_eq!(read_verified(&rig, &extent), Ok(()));
    }
}
