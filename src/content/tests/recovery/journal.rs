//! Small writes that are made durable by journaling them in the WAL.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use nexus_drivers::disk::SimDisk;
use nexus_kernel::Error;
use nexus_kernel::ports::content::{ContentStore, ContentSync};

use crate::tests::random::{RandomBytes, Rng, seeds};
use crate::tests::rig::{Metadata, Model, ROOT, Rig, small};

fn open(disk: SimDisk, context: &str) -> Rig {
    Rig::open(disk, Metadata::Logged, small()).unwrap_or_else(|error| panic!("{context}: {error}"))
}

fn watch(disk: &SimDisk) -> Arc<Mutex<Vec<PathBuf>>> {
    let synced = Arc::<Mutex<Vec<PathBuf>>>::default();
    let sink = synced.clone();
    disk.on_sync(move |_, point| sink.lock().unwrap().push(point.path.clone()));
    synced
}

#[test]
fn a_small_write_needs_only_one_wal_sync() {
    let rig = open(SimDisk::new(), "new");
    let ino = rig.create().unwrap();
    rig.write(ino, 0, b"the first write makes a segment").unwrap();
    let synced = watch(&rig.disk);
    let take = || std::mem::take(&mut *synced.lock().unwrap());
    rig.zone.sync().unwrap();
    let segments = Path::new(ROOT).join("segments");
    assert!(take().contains(&segments), "a segment's directory entry must be durable before its data is journaled");
    for round in 0..5u64 {
        rig.write(ino, round * 4096, &[round as u8; 4096]).unwrap();
        rig.zone.sync().unwrap();
        let paths = take();
        assert!(paths.len() == 1 && paths[0].starts_with(Path::new(ROOT).join("log")), "{paths:?}");
        rig.zone.sync().unwrap();
        assert!(take().is_empty(), "nothing is new");
    }
    rig.create().unwrap();
    rig.zone.sync().unwrap();
    assert_eq!(take().len(), 1, "no content is new");
    rig.write(ino, 0, &[7; 20_000]).unwrap();
    rig.zone.sync().unwrap();
    let paths = take();
    assert!(paths.iter().any(|path| path.starts_with(&segments)), "too large to journal: {paths:?}");
}

/// Small synced writes, interleaved with sealing, dropping and checkpoints. Power is cut after each sync, at every sync
/// of the following recovery, and once more afterwards.
#[test]
fn small_syncs_survive_power_cuts_and_power_cuts_while_recovering() {
    for seed in seeds(3) {
        let mut random = Rng::with_seed(seed);
        let mut rig = open(SimDisk::new(), "new");
        let mut model = Model::default();
        for _ in 0..10 {
            model.step(&rig, &mut random).unwrap();
        }
        for round in 0..60u64 {
            let context = format!("seed {seed}, round {round}");
            for _ in 0..1 + random.u64(..2) {
                model.step(&rig, &mut random).unwrap();
            }
            rig.zone.sync().unwrap();
            match random.u64(..8) {
                0 => {
                    model.files.keys().for_each(|ino| rig.store.note_fragmented(*ino, 0..u64::MAX));
                    rig.collect().unwrap();
                }
                1 => rig.zone.checkpoint().unwrap(),
                _ => {}
            }
            let cut = rig.disk.power_cut(seed * 1000 + round);
            let recoveries = Arc::new(Mutex::new(Vec::new()));
            let sink = recoveries.clone();
            cut.on_sync(move |disk, point| {
                sink.lock().unwrap().push((point.clone(), disk.power_cut(round + point.number)));
            });
            let once = open(cut.clone(), &context);
            cut.clear_hook();
            recoveries.lock().unwrap().truncate(12);
            model.assert_same(&once, &context);
            once.assert_consistent(&context);
            for (point, again) in recoveries.lock().unwrap().drain(..) {
                let context = format!("{context}, cut again at {point:?}");
                let again = open(again, &context);
                model.assert_same(&again, &context);
                again.assert_consistent(&context);
            }
            if random.u64(..4) == 0 {
                // Reuse the unreferenced ranges, then continue from a second power cut.
                let ino = once.create().unwrap();
                let data = random.bytes(5000);
                once.write(ino, 0, &data).unwrap();
                model.write(ino, 0, &data);
                once.zone.sync().unwrap();
                rig = open(once.disk.power_cut(round), &context);
                model.assert_same(&rig, &context);
            }
        }
    }
}

#[test]
fn a_read_only_volume_sees_journaled_data_and_is_not_modified() {
    let mut seen = 0;
    for seed in 0..20 {
        let rig = open(SimDisk::new(), "new");
        let mut model = Model::default();
        let mut random = Rng::with_seed(seed);
        let ino = rig.create().unwrap();
        rig.write(ino, 0, b"a segment").unwrap();
        model.write(ino, 0, b"a segment");
        rig.zone.sync().unwrap();
        for _ in 0..10 {
            let (at, data) = (random.u64(..9000), random.bytes(2000));
            rig.write(ino, at, &data).unwrap();
            model.write(ino, at, &data);
            rig.zone.sync().unwrap();
        }
        let left = rig.disk.power_cut(seed);
        let segments = |disk: &SimDisk| {
            let files = disk.files().into_iter().filter(|(path, _)| path.extension().is_some_and(|e| e == "seg"));
            files.map(|(path, len)| (read(disk, &path, len), path)).collect::<Vec<_>>()
        };
        let before = segments(&left);
        let found = Rig::open(left.clone(), Metadata::LoggedReadOnly, small()).unwrap();
        model.assert_same(&found, "read-only");
        found.assert_consistent("read-only");
        assert!(segments(&left) == before, "seed {seed}: a segment was changed");
        let recovered = open(left.clone(), "recovered");
        model.assert_same(&recovered, "recovered");
        seen += usize::from(segments(&left) != before);
    }
    assert!(seen > 5, "hardly any cut lost content: {seen} of 20");
}

/// The disk fails briefly, and the volume is remounted without a reboot.
/// The last write is aligned, so the segment has a gap before it, which is in neither its file nor the WAL.
#[test]
fn a_gap_between_journaled_writes_is_no_damage() {
    let rig = open(SimDisk::new(), "new");
    let mut model = Model::default();
    for len in [10, 9000, 9000, 16 << 10] {
        let (ino, data) = (rig.create().unwrap(), vec![7; len]);
        rig.write(ino, 0, &data).unwrap();
        model.write(ino, 0, &data);
        rig.zone.sync().unwrap();
    }
    for seed in 0..20 {
        let found = Rig::open(rig.disk.power_cut(seed), Metadata::LoggedReadOnly, small()).unwrap();
        model.assert_same(&found, "read-only");
        found.assert_consistent(&format!("seed {seed}"));
    }
}

#[test]
fn journaled_data_survives_a_failed_segment_sync() {
    let rig = open(SimDisk::new(), "new");
    let (ino, mut model) = (rig.create().unwrap(), Model::default());
    for data in [&b"the first write makes a segment"[..], b"the second is synced by the log"] {
        rig.write(ino, 0, data).unwrap();
        model.write(ino, 0, data);
        rig.zone.sync().unwrap();
    }
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "seg");
    let segment = rig.disk.files().into_iter().map(|(path, _)| path).find(is_segment).unwrap();
    rig.disk.lose_at_sync(&segment).unwrap();
    assert!(matches!(rig.store.sync(), Err(Error::Io(_))));
    let again = open(rig.disk.fork(), "mounted again");
    model.assert_same(&again, "mounted again");
    let cut = open(again.disk.power_cut(1), "mounted again, and the power cut");
    model.assert_same(&cut, "mounted again, and the power cut");
}

fn read(disk: &SimDisk, path: &Path, len: u64) -> Vec<u8> {
    use nexus_kernel::ports::disk::Disk;
    let mut bytes = vec![0; len as usize];
    disk.open(path).unwrap().read_at(&mut bytes, 0).unwrap();
    bytes
}
