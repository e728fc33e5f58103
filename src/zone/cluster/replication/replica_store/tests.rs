//! Tests of the replica store, including simulated power cuts.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use nexus_drivers::disk::{RealDisk, SimDisk};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, ZoneIndex};

use crate::cluster::replication::*;

const ZONE: ZoneIndex = ZoneIndex(3);

fn open(disk: &SimDisk) -> ReplicaStore {
    ReplicaStore::open(Arc::new(disk.clone()), PathBuf::from("/replica_store"), &[ZONE]).unwrap()
}

/// Returns deterministic content for a range of a blob.
fn content(blob: BlobId, offset: u64, len: u64) -> Bytes {
    (offset..offset + len).map(|at| (at.wrapping_mul(31) ^ (at >> 8) ^ blob.0) as u8).collect()
}

fn part(blob: BlobId, offset: u64, len: u64) -> Part {
    Part { blob, offset, bytes: content(blob, offset, len) }
}

#[test]
fn only_stored_ranges_are_readable() {
    let store = open(&SimDisk::new());
    let blob = BlobId(7);
    store.put(ZONE, &[part(blob, 100, 50), part(blob, 150, 10), part(blob, 90, 30)], &[blob]).unwrap();
    let mut buf = vec![0; 70];
    assert!(store.read(blob, 90, &mut buf).unwrap());
    assert_eq!(buf, content(blob, 90, 70));
    assert!(!store.read(blob, 89, &mut buf).unwrap(), "a gap must not read as zeros");
    assert!(!store.read(blob, 91, &mut buf).unwrap());
    assert!(!store.read(BlobId(8), 0, &mut buf).unwrap());
    assert_eq!(store.ranges(ZONE, blob).unwrap().iter().collect::<Vec<_>>(), [(90, 160)]);
    let before = store.bytes(ZONE);
    store.put(ZONE, &[part(blob, 95, 20)], &[blob]).unwrap();
    assert_eq!(store.bytes(ZONE), before, "duplicate data is not stored");
}

#[test]
fn listed_ranges_survive_a_power_cut() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let blob = BlobId(7);
    store.put(ZONE, &[part(blob, 0, 50)], &[]).unwrap();
    assert_eq!(store.ranges(ZONE, blob).unwrap(), Ranges::of(0..50));
    for seed in 0..20 {
        assert!(open(&disk.power_cut(seed)).read(blob, 0, &mut [0; 50]).unwrap(), "seed {seed}");
    }
}

#[test]
fn the_ranges_of_a_failed_sync_are_absent_until_they_are_stored_again() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let blob = BlobId(7);
    store.put(ZONE, &[part(blob, 0, 50)], &[blob]).unwrap();
    disk.lose_at_sync(&disk.files()[0].0).unwrap();
    assert!(store.put(ZONE, &[part(blob, 50, 50)], &[blob]).is_err());
    assert_eq!(store.ranges(ZONE, blob).unwrap(), Ranges::of(0..50));
    assert_eq!(store.damage_events(), 1);

    store.put(ZONE, &[part(blob, 50, 50)], &[blob]).unwrap();
    assert!(open(&disk.power_cut(1)).read(blob, 0, &mut [0; 100]).unwrap());
}

#[test]
fn copies_are_removed_by_blob_and_by_zone() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let blobs = [BlobId(1), BlobId(2)];
    store.put(ZONE, &[part(blobs[0], 0, 10), part(blobs[1], 0, 10)], &blobs).unwrap();
    store.put(ZoneIndex(4), &[part(blobs[0], 5, 10)], &blobs[..1]).unwrap();
    store.remove(ZONE, blobs[0]).unwrap();
    assert!(!store.read(blobs[0], 0, &mut [0; 5]).unwrap());
    assert!(store.read(blobs[0], 5, &mut [0; 5]).unwrap(), "the other zone's copy remains");
    store.remove_zone(ZONE).unwrap();
    assert!(!store.read(blobs[1], 0, &mut [0; 5]).unwrap());
    assert_eq!(open(&disk).blobs(ZONE), []);
}

#[test]
fn a_copy_written_since_it_was_listed_is_not_removed() {
    let store = open(&SimDisk::new());
    let blob = BlobId(1);
    store.put(ZONE, &[part(blob, 0, 10)], &[blob]).unwrap();
    let listed = store.blobs(ZONE);
    store.put(ZONE, &[part(blob, 10, 10)], &[blob]).unwrap();
    assert!(!store.remove_untouched(ZONE, blob, listed[0].1).unwrap());
    assert!(store.read(blob, 0, &mut [0; 20]).unwrap());
    assert!(store.remove_untouched(ZONE, blob, store.blobs(ZONE)[0].1).unwrap());
    assert_eq!(store.blobs(ZONE), []);
}

#[test]
fn evicted_files_are_reopened() {
    let store = open(&SimDisk::new());
    for id in 0..300 {
        store.put(ZONE, &[part(BlobId(id), id, 20)], &[BlobId(id)]).unwrap();
    }
    for id in 0..300 {
        let mut buf = [0; 20];
        assert!(store.read(BlobId(id), id, &mut buf).unwrap());
        assert_eq!(buf[..], content(BlobId(id), id, 20)[..]);
        // Append to a file that was evicted and reopened.
        store.put(ZONE, &[part(BlobId(id), id + 20, 5)], &[BlobId(id)]).unwrap();
        assert!(store.read(BlobId(id), id + 1, &mut [0; 24]).unwrap());
    }
}

/// After a power cut at a random point, all durable data is present and all present data is correct.
#[test]
fn power_cuts_lose_nothing_that_was_durable() {
    for seed in 0..60u64 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut disk = SimDisk::new();
        let mut durable: Vec<Ranges> = vec![Ranges::default(); 3];
        for _ in 0..6 {
            let store = open(&disk);
            let mut written = durable.clone();
            for _ in 0..rng.u64(..12) {
                let blob = rng.u64(..3);
                let (offset, len) = (rng.u64(..5_000), rng.u64(1..=600));
                let sync = rng.bool();
                let blobs = [BlobId(blob)];
                store.put(ZONE, &[part(blobs[0], offset, len)], if sync { &blobs } else { &[] }).unwrap();
                written[blob as usize].add(offset, offset + len);
                if sync {
                    durable[blob as usize] = written[blob as usize].clone();
                }
            }
            drop(store);
            disk = disk.power_cut(rng.u64(..));
            let store = open(&disk);
            for (id, durable) in durable.iter().enumerate() {
                let blob = BlobId(id as u64);
                let present = store.ranges(ZONE, blob).unwrap();
                for (start, end) in durable.iter() {
                    assert!(present.missing(start, end).is_empty(), "seed {seed}: blob {id} lost {start}..{end}");
                }
                for (start, end) in present.iter() {
                    let mut buf = vec![0; (end - start) as usize];
                    assert!(store.read(blob, start, &mut buf).unwrap());
                    assert_eq!(buf, content(blob, start, end - start), "seed {seed}: blob {id} has wrong bytes");
                }
            }
        }
    }
}

#[test]
fn damaged_records_are_not_served_and_can_be_replaced() {
    let disk = SimDisk::new();
    let (store, blob) = (open(&disk), BlobId(7));
    store.put(ZONE, &[part(blob, 0, 50), part(blob, 50, 50), part(blob, 100, 50)], &[blob]).unwrap();
    let (path, _) = disk.files().into_iter().next().unwrap();
    // Damage the second record. Each record has a 32-byte header.
    disk.damage(&path, 2 * 32 + 50 + 10, 1).unwrap();
    let mut buf = [0; 50];
    assert!(store.read(blob, 0, &mut buf).unwrap());
    assert_eq!(buf[..], content(blob, 0, 50)[..]);
    assert!(!store.read(blob, 20, &mut buf).unwrap());
    assert_eq!(store.ranges(ZONE, blob).unwrap().iter().collect::<Vec<_>>(), [(0, 50), (100, 150)]);
    store.put(ZONE, &[part(blob, 50, 50)], &[blob]).unwrap();
    let mut all = [0; 150];
    assert!(store.read(blob, 0, &mut all).unwrap());
    assert_eq!(all[..], content(blob, 0, 150)[..]);
}

#[test]
fn a_sync_covers_a_file_created_by_a_killed_process() {
    for seed in 0..8 {
        let (disk, blob) = (SimDisk::new(), BlobId(7));
        open(&disk).put(ZONE, &[part(blob, 0, 10)], &[]).unwrap();
        open(&disk).put(ZONE, &[part(blob, 10, 10)], &[blob]).unwrap();
        assert_eq!(open(&disk.power_cut(seed)).ranges(ZONE, blob).unwrap().bytes(), 20, "seed {seed}");
    }
}

fn held(store: &ReplicaStore, blob: BlobId) -> Vec<(u64, u64)> {
    store.ranges(ZONE, blob).unwrap().iter().collect()
}

fn reads_correctly(store: &ReplicaStore, blob: BlobId, offset: u64, len: u64) -> bool {
    let mut buf = vec![0; len as usize];
    let is_present = store.read(blob, offset, &mut buf).unwrap();
    assert!(!is_present || buf == content(blob, offset, len), "wrong bytes in {len} at {offset}");
    is_present
}

#[test]
fn a_flipped_byte_costs_one_frame_until_that_is_stored_again() {
    let disk = SimDisk::new();
    let store = open(&disk);
    let blob = BlobId(7);
    store.put(ZONE, &[part(blob, 0, 1 << 20)], &[blob]).unwrap();
    disk.damage(&disk.files()[0].0, 40_000, 1).unwrap();
    assert!(reads_correctly(&store, blob, 500_000, 4096));
    assert_eq!(store.damage_events(), 0, "a small read does not touch the rest of the record");
    assert!(!reads_correctly(&store, blob, 39_000, 10));
    assert_eq!(store.damage_events(), 1);

    let disk = disk.power_cut(1);
    let store = open(&disk);
    assert_eq!(held(&store, blob), [(0, 32 << 10), (48 << 10, 1 << 20)]);
    let events = store.damage_events();
    store.put(ZONE, &[part(blob, 32 << 10, 16 << 10)], &[blob]).unwrap();
    assert!(store.damage_events() > events && store.damaged(ZONE).unwrap().is_empty());
    assert!(reads_correctly(&open(&disk), blob, 0, 1 << 20));
}

#[test]
fn any_damaged_byte_is_reported_and_spares_the_other_records() {
    let blob = BlobId(7);
    let whole = SimDisk::new();
    // The second record touches two frames, and so has a table.
    let records = [(0, 50), (16_380, 10), (20_000, 50)];
    for (offset, len) in records {
        open(&whole).put(ZONE, &[part(blob, offset, len)], &[blob]).unwrap();
    }
    let (path, len) = whole.files().remove(0);
    for position in 0..len - 32 {
        for is_open in [false, true] {
            let disk = whole.fork();
            let store = open(&disk);
            if is_open {
                held(&store, blob);
            }
            disk.damage(&path, position, 4).unwrap();
            let check = store.scrub(ZONE, blob, 0..u64::MAX).unwrap();
            assert!(check.fault.is_some() || !check.damaged.is_empty(), "byte {position}");
            let store = open(&disk);
            let intact = records.iter().filter(|(offset, len)| reads_correctly(&store, blob, *offset, *len));
            assert!(intact.count() >= 2, "byte {position}");
            store.put(ZONE, &records.map(|(offset, len)| part(blob, offset, len)), &[blob]).unwrap();
            let check = open(&disk).scrub(ZONE, blob, 0..u64::MAX).unwrap();
            assert_eq!(check, ReplicaCheck { bytes: 110, ..ReplicaCheck::default() }, "byte {position}");
        }
    }
}

#[test]
fn data_that_looks_like_a_record_is_not_mistaken_for_one() {
    let blob = BlobId(7);
    let other = SimDisk::new();
    open(&other).put(ZONE, &[part(blob, 5000, 50)], &[blob]).unwrap();
    let (path, len) = other.files().remove(0);
    let mut bytes = other.open(&path).unwrap().read_new(len as usize, 0).unwrap();
    bytes.extend(released_record(blob, 6000, 50, 0));

    let disk = SimDisk::new();
    open(&disk).put(ZONE, &[Part { blob, offset: 0, bytes: bytes.into() }, part(blob, 1000, 50)], &[blob]).unwrap();
    disk.damage(&path, 1, 1).unwrap();
    assert_eq!(held(&open(&disk), blob), [(1000, 1050)]);
}

#[test]
fn a_deleted_or_truncated_file_can_be_filled_again() {
    let blob = BlobId(7);
    for is_open in [false, true] {
        for kept in [None, Some(82)] {
            let disk = SimDisk::new();
            let parts = [part(blob, 0, 50), part(blob, 50, 50)];
            open(&disk).put(ZONE, &parts, &[blob]).unwrap();
            let store = open(&disk);
            if is_open {
                held(&store, blob);
            }
            let (path, _) = disk.files().remove(0);
            match kept {
                Some(len) => disk.open(&path).unwrap().set_len(len).unwrap(),
                None => disk.remove(&path).unwrap(),
            }
            assert_eq!(held(&store, blob), Vec::from_iter(kept.map(|_| (0, 50))));
            store.put(ZONE, &parts, &[blob]).unwrap();
            assert!(reads_correctly(&open(&disk), blob, 0, 100));
        }
    }
}

/// A record as releases up to 0.2.0 wrote it.
fn released_record(blob: BlobId, offset: u64, len: u32, durable: u64) -> Vec<u8> {
    let data = content(blob, offset, len.into());
    let crc = crc32c::crc32c(&data).to_le_bytes();
    let header = [b"NXM1", &offset.to_le_bytes()[..], &len.to_le_bytes(), &crc, &durable.to_le_bytes()].concat();
    [&header[..], &crc32c::crc32c(&header).to_le_bytes(), &data].concat()
}

#[test]
fn the_records_of_a_release_are_verified_and_survive_a_damaged_neighbour() {
    let blob = BlobId(7);
    let mut bytes = Vec::new();
    for number in 0..3 {
        bytes.extend(released_record(blob, number * 100_000, 100_000, bytes.len() as u64));
    }
    // In the first record: nowhere, its magic, its length, its checksum and its data.
    for position in [None, Some(0), Some(13), Some(17), Some(50_000)] {
        let disk = SimDisk::new();
        let path = PathBuf::from("/replica_store/3/0000000000000007.mir");
        disk.create_dir_all(path.parent().unwrap()).unwrap();
        disk.create(&path).unwrap().write_at(&bytes, 0).unwrap();
        if let Some(position) = position {
            disk.damage(&path, position, 1).unwrap();
        }
        let store = open(&disk);
        assert_eq!(reads_correctly(&store, blob, 10, 10), position.is_none());
        assert!(reads_correctly(&store, blob, 100_000, 200_000), "{position:?}");
        store.put(ZONE, &[part(blob, 0, 100_000)], &[blob]).unwrap();
        assert!(reads_correctly(&open(&disk), blob, 0, 300_000), "{position:?}");
    }
}

#[test]
fn dropped_ranges_free_their_space_and_can_be_stored_again() {
    // The simulated disk does not account for holes.
    let dir = tempfile::tempdir().unwrap();
    let open = || ReplicaStore::open(Arc::new(RealDisk::new()), dir.path().to_owned(), &[ZONE]).unwrap();
    let store = open();
    let blob = BlobId(1);
    let small = (0..200).map(|number| part(blob, number * 3000, 3000));
    let parts: Vec<Part> = small.chain([part(blob, 600_000, 900_000)]).collect();
    store.put(ZONE, &parts, &[blob]).unwrap();
    let dropped = Ranges::from_bounds([(4500, 700_001), (800_000, 1_400_000)]);
    store.drop_ranges(ZONE, blob, &dropped).unwrap();
    assert!(store.bytes(ZONE) < 300_000, "{}", store.bytes(ZONE));
    for store in [store, open()] {
        let kept = store.ranges(ZONE, blob).unwrap();
        assert_eq!(kept, Ranges::of(0..1_500_000).without(&dropped));
        for (start, end) in kept.iter() {
            let mut buf = vec![0; (end - start) as usize];
            assert!(store.read(blob, start, &mut buf).unwrap());
            assert_eq!(buf, content(blob, start, end - start));
        }
        assert!(!store.read(blob, 4500, &mut [0]).unwrap());
        assert_eq!(store.scrub(ZONE, blob, 0..1_500_000).unwrap().bytes, kept.bytes());
        assert_eq!(store.damage_events(), 0, "a hole is no damage");
    }
    open().put(ZONE, &[part(blob, 0, 10_000)], &[blob]).unwrap();
    let mut buf = vec![0; 10_000];
    assert!(open().read(blob, 0, &mut buf).unwrap());
    assert_eq!(buf, content(blob, 0, 10_000));
}
