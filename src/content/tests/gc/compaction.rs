//! Random file operations checked against a model, while GC seals, drops and compacts.

use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{ContentStore, Error};

use crate::tests::random::{RandomBytes, Rng, seeds};
use crate::tests::rig::{Model, Rig};

#[test]
fn gc_never_changes_file_contents() {
    for seed in seeds(25) {
        let mut random = Rng::with_seed(seed);
        let mut rig = Rig::new();
        let mut model = Model::default();
        for step in 0..300 {
            let context = format!("seed {seed}, step {step}");
            match random.u64(..40) {
                0 => {
                    rig.collect().unwrap();
                }
                1 => {
                    rig.reclaimer.collect_all().unwrap();
                }
                2 => {
                    rig.reclaimer.run_once().unwrap();
                }
                3 => rig = rig.killed().unwrap(),
                4 => model.files.keys().for_each(|ino| rig.store.note_fragmented(*ino, 0..u64::MAX)),
                _ => model.step(&rig, &mut random).unwrap(),
            }
            if step % 25 == 0 {
                model.assert_same(&rig, &context);
                rig.assert_consistent(&context);
            }
        }
        rig.collect().unwrap();
        model.assert_same(&rig, &format!("seed {seed}, end"));
        rig.assert_consistent(&format!("seed {seed}, end"));
        // Dead blobs must be deleted, and sparse ones compacted.
        for (id, blob) in rig.blobs() {
            assert!(blob.live > 0, "seed {seed}: blob {id} is dead: {blob:?}");
            let sparse = blob.live * 2 < blob.len;
            assert!(
                !sparse || blob.state == nexus_kernel::model::BlobState::Open,
                "seed {seed}: blob {id} is sparse: {blob:?}"
            );
        }
        for ino in model.files.keys().copied().collect::<Vec<_>>() {
            rig.unlink(ino).unwrap();
        }
        rig.collect().unwrap();
        assert!(rig.content_files().is_empty(), "seed {seed}: {:?}", rig.content_files());
    }
}

#[test]
fn a_randomly_written_file_is_defragmented_once_reported() {
    const BLOCK: usize = 1000;
    let rig = Rig::new();
    let mut random = Rng::with_seed(14);
    let ino = rig.create().unwrap();
    let mut model = Model::default();
    // A permutation in which no shared block is written right after its predecessor, so their extents never merge.
    let blocks = (0..200).map(|step| step * 123 % 200);
    model.write(ino, 0, &random.bytes(200 * BLOCK));
    rig.write(ino, 0, &model.files[&ino]).unwrap();
    for block in blocks {
        let data = random.bytes(BLOCK);
        rig.write(ino, (block * BLOCK) as u64, &data).unwrap();
        model.write(ino, (block * BLOCK) as u64, &data);
    }
    rig.collect().unwrap();
    assert_eq!(rig.extents(ino).unwrap().len(), 200, "nobody has read it");
    // Share blocks 50 to 59 with another file.
    let other = rig.create().unwrap();
    rig.clone_range(ino, 50 * BLOCK as u64, other, 0, 10 * BLOCK as u64).unwrap();
    rig.store.note_fragmented(ino, 0..200 * BLOCK as u64);
    let done = rig.collect().unwrap();
    // The shared blocks were copied too, once for both files, because their blobs had become sparse.
    assert_eq!((done.copied_bytes, done.moved_bytes), (200 * BLOCK as u64, 210 * BLOCK as u64));
    let extents = rig.extents(ino).unwrap();
    assert!(extents.len() <= 10 + 200 * BLOCK / (64 << 10) + 2, "{extents:?}");
    assert_eq!(rig.extents(other).unwrap().len(), 10);
    model.assert_same(&rig, "defragmented");
    rig.assert_consistent("defragmented");
    rig.store.note_fragmented(ino, 0..200 * BLOCK as u64);
    assert_eq!(rig.collect().unwrap().copied_bytes, 0, "once is enough");
    model.assert_same(&rig.killed().unwrap(), "after a kill");
}

#[test]
fn compaction_keeps_shared_content_shared() {
    let rig = Rig::new();
    let mut random = Rng::with_seed(11);
    let keep = rig.create().unwrap();
    let data = random.bytes(10_000);
    rig.write(keep, 0, &data).unwrap();
    let dead = [rig.create().unwrap(), rig.create().unwrap()];
    for ino in dead {
        rig.write(ino, 0, &random.bytes(25_000)).unwrap();
    }
    let clones: Vec<_> = (0..8)
        .map(|n| {
            let ino = rig.create().unwrap();
            rig.clone_range(keep, n * 100, ino, 0, 5_000).unwrap();
            ino
        })
        .collect();
    rig.collect().unwrap();
    let before = rig.extents(keep).unwrap()[0].1.blob;
    dead.iter().for_each(|ino| rig.unlink(*ino).unwrap());
    // Shared bytes count once for each file, so the blob is not sparse yet.
    assert_eq!(rig.collect().unwrap().copied_bytes, 0);
    for ino in &clones[2..] {
        rig.unlink(*ino).unwrap();
    }
    let done = rig.collect().unwrap();
    assert_eq!((done.copied_bytes, done.moved_bytes), (10_000, 20_000), "each byte once, for three files");
    let after: Vec<_> = [keep, clones[0], clones[1]].iter().map(|ino| rig.extents(*ino).unwrap()[0].1).collect();
    assert!(after.iter().all(|extent| extent.blob == after[0].blob && extent.blob != before));
    assert_eq!(after[2].blob_offset, after[0].blob_offset + 100);
    assert_eq!(rig.read(keep).unwrap(), data);
    assert_eq!(rig.read(clones[1]).unwrap(), data[100..5_100]);
    rig.assert_consistent("compacted");
}

#[test]
fn a_blob_that_cannot_be_read_does_not_hold_up_the_others() {
    let rig = Rig::new();
    let mut random = Rng::with_seed(12);
    // Four segments with six files each.
    let files: Vec<_> = (0..24)
        .map(|_| {
            let ino = rig.create().unwrap();
            rig.write(ino, 0, &random.bytes(10_000)).unwrap();
            ino
        })
        .collect();
    rig.collect().unwrap();
    let lost = rig.extents(files[0]).unwrap()[0].1.blob;
    let (path, _) = rig.disk.files().into_iter().find(|(p, _)| p.ends_with(format!("{:016x}", lost.0))).unwrap();
    rig.disk.open(&path).unwrap().set_len(100).unwrap();
    for ino in files.iter().enumerate().filter(|(n, _)| n % 6 != 0).map(|(_, ino)| ino) {
        rig.unlink(*ino).unwrap();
    }
    assert!(matches!(rig.reclaimer.run_once(), Err(Error::Corrupt(_))), "the error is reported");
    let done = rig.collect().unwrap();
    assert_eq!(done.copied_bytes, 0, "the others were compacted at once");
    let blobs = rig.blobs();
    assert!(blobs.contains_key(&lost));
    assert_eq!(blobs.len(), 2, "{blobs:?}");
    for ino in files.iter().step_by(6).skip(1) {
        assert_eq!(rig.read(*ino).unwrap().len(), 10_000);
    }
    assert!(matches!(rig.read(files[0]), Err(Error::Corrupt(_))));
}

#[test]
fn compaction_does_not_copy_corrupt_data() {
    let rig = Rig::new();
    let mut random = Rng::with_seed(13);
    // All six files fit in one segment.
    let files: Vec<_> = (0..6)
        .map(|_| {
            let ino = rig.create().unwrap();
            rig.write(ino, 0, &random.bytes(10_000)).unwrap();
            ino
        })
        .collect();
    rig.collect().unwrap();
    let damaged = rig.extents(files[0]).unwrap()[0].1;
    let name = format!("{:016x}", damaged.blob.0);
    let (path, _) = rig.disk.files().into_iter().find(|(p, _)| p.ends_with(&name)).unwrap();
    rig.disk.damage(&path, damaged.blob_offset + 4321, 1).unwrap();
    for ino in &files[1..] {
        rig.unlink(*ino).unwrap();
    }
    assert!(matches!(rig.reclaimer.run_once(), Err(Error::Corrupt(_))), "the error is reported");
    rig.collect().unwrap();
    assert_eq!(rig.extents(files[0]).unwrap()[0].1.blob, damaged.blob);
    let found = rig.findings(true);
    assert!(found.len() == 1 && found[0].text.contains(&name), "{found:?}");
}
