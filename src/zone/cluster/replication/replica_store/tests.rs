//! Tests of the replica store, including simulated power cuts.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use nexus_drivers::disk::SimDisk;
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
    assert!(store.read_to_copy(blob, 0, &mut buf).unwrap());
    assert_eq!(buf[..], content(blob, 0, 50)[..]);
    assert!(!store.read_to_copy(blob, 20, &mut buf).unwrap());
    assert_eq!(store.ranges(ZONE, blob).unwrap().iter().collect::<Vec<_>>(), [(0, 50), (100, 150)]);
    store.put(ZONE, &[part(blob, 50, 50)], &[blob]).unwrap();
    let mut all = [0; 150];
    assert!(store.read_to_copy(blob, 0, &mut all).unwrap());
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
