//! GC under snapshots and branches: nothing that they show changes, shared bytes stay shared, and all space returns.

use nexus_kernel::{BlobId, ContentStore, Ino};

use crate::tests::random::{RandomBytes, Rng};
use crate::tests::rig::{Model, Rig};

fn collect_fully(rig: &Rig) {
    rig.collect().unwrap();
    while rig.reclaimer.collect_all().unwrap().more {}
    rig.collect().unwrap();
}

fn stored_bytes(rig: &Rig) -> u64 {
    rig.blobs().values().map(|blob| blob.len).sum()
}

#[test]
fn gc_never_changes_snapshots_or_branches() {
    for seed in 0..if std::env::var_os("NEXUS_TEST_FULL").is_some() { 100 } else { 4 } {
        let (mut random, rig) = (Rng::with_seed(seed), Rig::new());
        let (mut writable, mut snapshots) = (vec![(rig.clone(), Model::default())], Vec::new());
        for step in 0..200 {
            let choice = random.usize(..writable.len());
            match random.u64(..40) {
                0 => drop(rig.collect().unwrap()),
                1 => drop(rig.reclaimer.collect_all().unwrap()),
                2 => rig.prune(),
                3 => writable[0].1.files.keys().for_each(|ino| rig.store.note_fragmented(*ino, 0..u64::MAX)),
                kind @ (4 | 5) => {
                    let (point, model) = (rig.snapshot(Ino::ROOT, &format!("s{step}")), writable[0].1.clone());
                    if kind == 5 {
                        writable.push((rig.branch(writable.len() as u64, &format!("b{step}"), point), model.clone()));
                    }
                    snapshots.push((point, model));
                }
                _ => {
                    let (files, model) = &mut writable[choice];
                    model.step(files, &mut random).unwrap();
                }
            }
        }
        collect_fully(&rig);
        let context = format!("seed {seed}");
        writable.iter().for_each(|(files, model)| model.assert_same(files, &context));
        snapshots.iter().for_each(|(point, model)| model.assert_same(&rig.at(*point), &context));
        rig.assert_consistent(&context);
        assert_eq!(crate::plan_repair(&*rig.zone, &rig.store, Ino::ROOT).unwrap().repairs, [""; 0], "{context}");
        assert_eq!(rig.reclaimer.scrub(BlobId::NONE, u64::MAX).unwrap().damage, [""; 0]);
        writable[0].1.files.keys().for_each(|ino| rig.unlink(*ino).unwrap());
        (1..writable.len()).for_each(|id| rig.remove_branch(id as u64));
        snapshots.iter().for_each(|(point, _)| rig.remove_snapshot(*point));
        rig.collect().unwrap();
        assert!(rig.content_files().is_empty(), "{context}: {:?}", rig.content_files());
        assert_eq!(rig.zone.usage().unwrap().allocated, 0, "{context}");
    }
}

#[test]
fn bytes_that_are_both_live_and_pinned_do_not_hide_a_sparse_blob() {
    let rig = Rig::new();
    let (kept, garbage, data) = (rig.create().unwrap(), rig.create().unwrap(), Rng::with_seed(1).bytes(24_000));
    rig.write(kept, 0, &data).unwrap();
    rig.write(garbage, 0, &[1; 24_000]).unwrap();
    rig.unlink(garbage).unwrap();
    let point = rig.snapshot(Ino::ROOT, "s");
    // This pins the whole extent, nearly all of which stays in the file.
    rig.truncate(kept, 23_999).unwrap();
    rig.collect().unwrap();
    assert_eq!(stored_bytes(&rig), 48_000);
    collect_fully(&rig);
    assert_eq!(stored_bytes(&rig), 24_000);
    assert!(rig.at(point).read(kept).unwrap() == data && rig.read(kept).unwrap() == data[..23_999]);
}

#[test]
fn a_defragmented_file_still_shares_its_bytes_with_a_snapshot_and_a_branch() {
    let (rig, data) = (Rig::new(), Rng::with_seed(2).bytes(20_000));
    let file = rig.create().unwrap();
    for at in (0..20_000).step_by(1000).rev() {
        rig.write(file, at as u64, &data[at..at + 1000]).unwrap();
    }
    let point = rig.snapshot(Ino::ROOT, "s");
    let branch = rig.branch(1, "b", point);
    rig.collect().unwrap();
    rig.store.note_fragmented(file, 0..u64::MAX);
    rig.collect().unwrap();
    assert!(rig.extents(file).unwrap().len() < 5);
    assert_eq!(stored_bytes(&rig), 20_000);
    assert!([rig.at(point), branch, rig.clone()].iter().all(|files| files.read(file).unwrap() == data));
    rig.assert_consistent("defragmented");
}

#[test]
fn reading_an_image_with_daily_snapshots_adds_no_space() {
    let rig = Rig::new();
    let file = rig.create().unwrap();
    rig.write(file, 0, &[0; 30_000]).unwrap();
    for day in 1..=6 {
        rig.snapshot(Ino::ROOT, &format!("day{day}"));
        for block in 0..10 {
            rig.write(file, block * 3000 + day * 400, &[day as u8; 200]).unwrap();
        }
        rig.store.note_fragmented(file, 0..u64::MAX);
        assert_eq!(rig.collect().unwrap().copied_bytes, 0);
    }
    assert_eq!(stored_bytes(&rig), 30_000 + 6 * 2000);
}
