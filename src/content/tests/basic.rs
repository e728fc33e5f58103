//! Segment layout, reads, sealing, restarts and the limit on open files.

use nexus_kernel::model::{BlobSlice, BlobState};
use nexus_kernel::ports::content::{ContentStore, ContentSync, SecurityDomain, WriteHint};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, Command, Error, Ino, Result, StoreId};

use nexus_drivers::disk::SimDisk;

use super::rig::{Model, Rig, memory, small};
use crate::metadata::blob_extents;
use crate::tests::random::{RandomBytes, Rng};
use crate::{ContentConfig, Cursor, OthersContent};

fn hint(ino: u64, offset: u64) -> WriteHint {
    WriteHint { ino: Ino(ino), offset, size: offset, store: StoreId(0), audience: SecurityDomain::Private }
}

#[test]
fn a_sequential_file_has_few_extents() {
    let rig = Rig::new();
    let (big, other) = (rig.create().unwrap(), rig.create().unwrap());
    let mut model = Model::default();
    let mut random = Rng::with_seed(1);
    for piece in 0..64u64 {
        // Interleave small writes to another file.
        let data = random.bytes(8 << 10);
        rig.write(big, piece * (8 << 10), &data).unwrap();
        model.write(big, piece * (8 << 10), &data);
        rig.write(other, piece * 10, &data[..10]).unwrap();
        model.write(other, piece * 10, &data[..10]);
    }
    model.assert_same(&rig, "written");
    let extents = rig.extents(big).unwrap();
    // Three pieces before the file gets a stream, then one per 256 KiB segment.
    assert!(extents.len() <= 3 + 3, "{extents:?}");
    rig.assert_consistent("written");
}

#[test]
fn reordered_writes_are_stored_in_file_order() {
    let rig = Rig::new();
    let ino = rig.create().unwrap();
    let mut model = Model::default();
    let mut random = Rng::with_seed(2);
    let order = [0u64, 1, 2, 3, 4, 5, 7, 6, 8, 11, 9, 10, 12, 13, 15, 14];
    for piece in order {
        let data = random.bytes(8 << 10);
        rig.write(ino, piece * (8 << 10), &data).unwrap();
        model.write(ino, piece * (8 << 10), &data);
    }
    model.assert_same(&rig, "written");
    let extents = rig.extents(ino).unwrap();
    let stream: Vec<_> = extents.iter().filter(|(at, _)| *at >= 4 * (8 << 10)).collect();
    let distance = |(at, extent): &&(u64, nexus_kernel::model::Extent)| extent.blob_offset.wrapping_sub(*at);
    assert!(stream.iter().all(|e| e.1.blob == stream[0].1.blob && distance(e) == distance(&stream[0])), "{stream:?}");
}

#[test]
fn pieces_carry_checksums_that_verify() {
    let rig = Rig::new();
    let data = Rng::with_seed(3).bytes(150_000);
    let staged = rig.store.write(hint(5, 0), &data).unwrap();
    let mut at = 0;
    for piece in &staged.pieces {
        assert_eq!(piece.crc, crc32c::crc32c(&data[at..at + piece.len as usize]));
        at += piece.len as usize;
        assert_eq!(rig.store.verify(piece), Ok(true));
        assert_eq!(rig.store.verify(&BlobSlice { crc: piece.crc ^ 1, ..*piece }), Ok(false));
    }
    assert_eq!(at, data.len());
    let first = staged.pieces[0];
    assert_eq!(rig.store.verify(&BlobSlice { blob: nexus_kernel::BlobId(77), ..first }), Ok(false), "no such blob");
    assert_eq!(rig.store.verify(&BlobSlice { blob_offset: 1 << 40, ..first }), Ok(false), "beyond the end");
    let mut buf = [0];
    assert_eq!(rig.store.read(nexus_kernel::BlobId(77), 0, &mut buf), Err(Error::NotFound));
}

#[test]
fn a_staged_write_prevents_sealing() {
    let rig = Rig::new();
    let ino = rig.create().unwrap();
    rig.write(ino, 0, b"kept").unwrap();
    let staged = rig
        .store
        .write(WriteHint { ino, offset: 4, size: 4, store: StoreId(0), audience: SecurityDomain::Private }, b"late")
        .unwrap();
    let blob = staged.pieces[0].blob;
    rig.collect().unwrap();
    assert_eq!(rig.blobs()[&blob].state, BlobState::Open);
    let now = rig.zone.now();
    let (pieces, store) = (staged.pieces.clone(), StoreId(0));
    rig.zone.propose(&Command::Write { ino, offset: 4, pieces, store, kill_privileges: false, now }).unwrap();
    drop(staged);
    let done = rig.collect().unwrap();
    assert_eq!((done.sealed, rig.blobs()[&blob].state), (1, BlobState::Sealed));
    assert_eq!(rig.read(ino).unwrap(), b"keptlate");
    rig.assert_consistent("sealed");
}

#[test]
fn sealed_content_is_unchanged_and_survives_a_restart() {
    let rig = Rig::new();
    let mut model = Model::default();
    let mut random = Rng::with_seed(4);
    for _ in 0..20 {
        let ino = rig.create().unwrap();
        let data = random.some_bytes(60_000);
        rig.write(ino, 0, &data).unwrap();
        model.write(ino, 0, &data);
    }
    let done = rig.collect().unwrap();
    assert!(done.sealed >= 5, "{done:?}");
    assert!(rig.blobs().values().all(|blob| blob.state == BlobState::Sealed));
    model.assert_same(&rig, "sealed");
    let again = rig.killed().unwrap();
    model.assert_same(&again, "started again");
    again.assert_consistent("started again");
    for (id, blob) in again.blobs() {
        assert_eq!(again.store.stores.sealed_len(id), Ok(blob.len));
    }
}

#[test]
fn an_open_segment_is_reused_after_a_kill() {
    let mut rig = Rig::new();
    let ino = rig.create().unwrap();
    for round in 0..5u8 {
        rig.write(ino, u64::from(round), &[round]).unwrap();
        rig = rig.killed().unwrap();
    }
    assert_eq!(rig.read(ino).unwrap(), [0, 1, 2, 3, 4]);
    assert_eq!(rig.blobs().len(), 1, "a restart must reuse the open segment");
    rig.assert_consistent("after five kills");
}

#[test]
fn ids_are_never_used_twice() {
    let mut rig = Rig::new();
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..5 {
        let ino = rig.create().unwrap();
        rig.write(ino, 0, &[1; 100]).unwrap();
        let id = rig.extents(ino).unwrap()[0].1.blob;
        assert!(seen.insert(id), "{id} again");
        rig.unlink(ino).unwrap();
        rig.collect().unwrap();
        assert!(rig.blobs().is_empty() && rig.content_files().is_empty(), "{:?}", rig.content_files());
        rig = rig.killed().unwrap();
    }
}

/// A blob keeps a back reference to every file that ever had data in it.
#[test]
fn live_extents_are_found_past_stale_back_references() {
    let rig = Rig::new();
    let files: Vec<_> = (0..20).map(|_| rig.create().unwrap()).collect();
    files.iter().for_each(|ino| rig.write(*ino, 0, b"small").unwrap());
    let blob = rig.extents(files[0]).unwrap()[0].1.blob;
    files[..17].iter().for_each(|ino| rig.unlink(*ino).unwrap());
    let find = |limit| {
        let (extents, complete) = blob_extents(&*rig.zone, blob, limit).unwrap();
        (extents.iter().map(|extent| extent.ino).collect::<Vec<_>>(), complete)
    };
    assert_eq!(find(4), (files[17..].to_vec(), true));
    assert_eq!(find(2), (files[17..19].to_vec(), false), "the rest is listed after these are relocated");
}

#[test]
fn open_files_are_bounded() {
    let rig = Rig::new();
    let mut model = Model::default();
    let mut random = Rng::with_seed(5);
    for _ in 0..60 {
        let ino = rig.create().unwrap();
        let data = random.bytes(50_000);
        rig.write(ino, 0, &data).unwrap();
        model.write(ino, 0, &data);
        // Write streams, closed segments and the file cache.
        assert!(rig.store.open_files() <= 4 + 3 + 4, "{}", rig.store.open_files());
    }
    model.assert_same(&rig, "not sealed");
    assert!(rig.store.open_files() <= 4 + 3 + 4);
    rig.collect().unwrap();
    model.assert_same(&rig, "sealed");
    assert!(rig.store.open_files() <= 4, "{}", rig.store.open_files());
}

#[test]
fn a_lost_segment_fails_recovery_and_a_lost_object_is_recorded() {
    let rig = Rig::new();
    let ino = rig.create().unwrap();
    rig.write(ino, 0, &[1; 5000]).unwrap();
    let id = rig.extents(ino).unwrap()[0].1.blob;
    let name = format!("{:016x}", id.0);
    let reopen = |change: &dyn Fn(&nexus_drivers::disk::SimDisk, &std::path::Path)| {
        let disk = rig.disk.fork();
        let (path, _) = disk
            .files()
            .into_iter()
            .find(|(p, _)| p.extension().is_none_or(|e| e == "seg") && p.to_string_lossy().contains(&name))
            .unwrap();
        change(&disk, &path);
        Rig::open(disk, rig.metadata.clone(), small())
    };
    for sealed in [false, true] {
        let gone = reopen(&|disk, path| disk.remove(path).unwrap());
        let short = reopen(&|disk, path| disk.open(path).unwrap().set_len(4000).unwrap());
        for (opened, word) in [(gone, "missing"), (short, "4000")] {
            match opened {
                Ok(opened) if sealed => assert!(opened.store.missing().contains(&id), "{word}"),
                Err(Error::Corrupt(text)) if !sealed => assert!(text.contains(&name) && text.contains(word), "{text}"),
                other => panic!("sealed: {sealed}, {word}: {:?}", other.err()),
            }
        }
        if !sealed {
            rig.collect().unwrap();
        }
    }
}

#[test]
fn damage_to_a_sealed_blob_is_found_by_a_deep_check() {
    let rig = Rig::new();
    let ino = rig.create().unwrap();
    rig.write(ino, 0, &Rng::with_seed(6).bytes(5000)).unwrap();
    rig.collect().unwrap();
    assert_eq!(rig.findings(true), []);
    let id = rig.extents(ino).unwrap()[0].1.blob;
    let (path, _) = rig.disk.files().into_iter().find(|(p, _)| p.ends_with(format!("{:016x}", id.0))).unwrap();
    rig.disk.damage(&path, 4321, 1).unwrap();
    assert_eq!(rig.findings(false), [], "only contents are damaged");
    let found = rig.findings(true);
    assert!(found.len() == 1 && found[0].text.contains(&format!("{:016x}", id.0)), "{found:?}");
    assert!(found[0].text.ends_with(&format!("(use `find -inum` to get their paths): {}", ino.0)), "{found:?}");
}

#[test]
fn writes_fail_before_recovery() {
    let rig = Rig::new();
    let disk = std::sync::Arc::new(rig.disk.fork());
    let blobs = std::sync::Arc::new(nexus_drivers::object_store::MemoryStore::new());
    let store =
        crate::SegmentStore::open(disk, blobs, rig.clock.clone(), std::path::Path::new(super::rig::ROOT), small())
            .unwrap();
    assert!(matches!(store.write(hint(1, 0), b"x"), Err(Error::Unavailable(_))));
    let _ = memory();
}

#[test]
fn after_a_failed_sync_writes_are_refused() {
    let rig = Rig::new();
    let ino = rig.create().unwrap();
    rig.write(ino, 0, b"before").unwrap();
    rig.disk.fail_once_after(0, Error::Io("the disk went away".into()));
    assert_eq!(rig.store.sync(), Err(Error::Io("the disk went away".into())));
    assert!(matches!(rig.write(ino, 0, b"after"), Err(Error::Unavailable(_))));
    assert!(matches!(rig.store.sync(), Err(Error::Unavailable(_))));
    assert_eq!(rig.read(ino).unwrap(), b"before");
}

/// GC deletes inherited segments, which have no open descriptor, during a sync of all segments.
#[test]
fn deleting_a_segment_does_not_fail_a_concurrent_sync() {
    let rig = Rig::new();
    let mut random = Rng::with_seed(8);
    for _ in 0..12 {
        let ino = rig.create().unwrap();
        rig.write(ino, 0, &random.bytes(20_000)).unwrap();
    }
    let ids: Vec<_> = rig.blobs().into_keys().collect();
    assert!(ids.len() > 2, "{ids:?}");
    let (disk, blobs) = (rig.disk.fork(), std::sync::Arc::new(nexus_drivers::object_store::MemoryStore::new()));
    let root = std::path::Path::new(super::rig::ROOT);
    let store =
        crate::SegmentStore::open(std::sync::Arc::new(disk.clone()), blobs, rig.clock.clone(), root, small()).unwrap();
    let deleting = store.clone();
    disk.on_sync(move |_, point| {
        let others: Vec<_> =
            ids.iter().copied().filter(|id| !point.path.ends_with(format!("{:016x}.seg", id.0))).collect();
        deleting.deletions.delete_blobs(StoreId(0), &others).unwrap();
    });
    assert_eq!(store.sync(), Ok(()));
    disk.clear_hook();
    assert_eq!(store.sync(), Ok(()), "the store must not be poisoned");
}

#[test]
fn a_sync_makes_every_segment_durable_with_its_name() {
    let rig = Rig::new();
    let mut random = Rng::with_seed(7);
    let mut pieces = Vec::new();
    for ino in 1..40 {
        let staged = rig.store.write(hint(ino, 0), &random.some_bytes(40_000)).unwrap();
        pieces.extend(staged.pieces.iter().copied());
    }
    rig.store.sync().unwrap();
    for seed in 0..20 {
        let cut = rig.disk.power_cut(seed);
        let blobs = std::sync::Arc::new(nexus_drivers::object_store::MemoryStore::new());
        let root = std::path::Path::new(super::rig::ROOT);
        let store =
            crate::SegmentStore::open(std::sync::Arc::new(cut), blobs, rig.clock.clone(), root, small()).unwrap();
        for piece in &pieces {
            assert_eq!(store.verify(piece), Ok(true), "seed {seed}: {piece:?}");
        }
    }
    let points = rig.disk.sync_points();
    rig.store.sync().unwrap();
    assert_eq!(rig.disk.sync_points(), points, "nothing new, nothing to sync");
}

/// A large file is checksummed at write time, so corruption that happens before sealing is detected.
#[test]
fn damage_to_an_open_segment_is_found_once_it_is_sealed() {
    let config = ContentConfig { segment_bytes: 2 << 20, stream_segment_bytes: 8 << 20, ..small() };
    for damaged in [None, Some(100_000)] {
        let rig = Rig::open(SimDisk::new(), memory(), config.clone()).unwrap();
        let ino = rig.create().unwrap();
        let data = Rng::with_seed(7).bytes((3 << 20) + 5000);
        for (n, part) in data.chunks(1 << 20).enumerate() {
            rig.write(ino, (n as u64) << 20, part).unwrap();
        }
        if let Some(at) = damaged {
            let is_segment = |path: &std::path::PathBuf| path.extension().is_some_and(|e| e == "seg");
            let segment = rig.disk.files().into_iter().map(|(path, _)| path).find(is_segment).unwrap();
            rig.disk.damage(&segment, at, 1).unwrap();
        }
        rig.collect().unwrap();
        assert_eq!(rig.findings(true).len(), usize::from(damaged.is_some()));
        assert_eq!(rig.read(ino).is_ok_and(|read| read == data), damaged.is_none());
        rig.unlink(ino).unwrap();
        rig.assert_consistent("the blob is unreferenced");
    }
}

#[test]
fn no_blob_mixes_security_domains() {
    let rig = Rig::new();
    let audiences = [SecurityDomain::Private, SecurityDomain::Zone([1; 16]), SecurityDomain::Zone([2; 16])];
    let mut seen = std::collections::BTreeMap::new();
    for (round, (ino, domain)) in (0..40).flat_map(|round| (1..).zip(audiences).map(move |each| (round, each))) {
        let written = rig.store.write(WriteHint { audience: domain, ..hint(ino, round * 4096) }, &[1; 4096]).unwrap();
        let copied = rig.store.writer.write_copy(StoreId(0), domain, &[2; 100]).unwrap();
        for piece in written.pieces.iter().chain(&copied.pieces) {
            assert_eq!(*seen.entry(piece.blob).or_insert(domain), domain);
        }
    }
}

#[test]
fn all_extents_of_a_file_are_counted_and_warmed_up() {
    struct Nobody;
    impl OthersContent for Nobody {
        fn has(&mut self, _: BlobId, _: std::ops::Range<u64>) -> Result<u64> {
            Ok(0)
        }

        fn keep(&self, _: Vec<(BlobId, std::ops::Range<u64>)>) -> Result<()> {
            Ok(())
        }
    }
    const EXTENTS: u64 = 1 << 17;
    let rig = Rig::new();
    let ino = rig.create().unwrap();
    rig.write(ino, 1, b"x").unwrap();
    for extents in (0..EXTENTS.ilog2()).map(|step| 1 << step) {
        for from in (0..2 * extents).step_by(512) {
            rig.clone_range(ino, from, ino, 2 * extents + from, (2 * extents).min(512)).unwrap();
        }
    }
    assert_eq!(rig.store.residency(&*rig.zone, &mut Nobody, &[ino]).unwrap().bytes, EXTENTS);
    assert_eq!(rig.store.warm(&*rig.zone, &Nobody, &[ino], Cursor::default(), u64::MAX), Ok((EXTENTS, None)));
}
