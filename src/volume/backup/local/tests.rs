//! Tests of rebuilding a metastore that is lost or damaged at any moment, on a real disk.

use std::fs::OpenOptions as FileOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

use nexus_kernel::{FileId, ZoneIndex};

use super::*;
use crate::data_dir::DataDir;
use crate::testing::{self, config, open};
use crate::{Volume, repair};

/// Creates a file and syncs it, so that its content goes through the WAL.
fn write(volume: &Volume, name: &str, data: &[u8]) {
    testing::write(volume, name.as_bytes(), data);
    volume.sync().unwrap();
}

fn backups(volume: &Volume) -> &LocalBackups {
    volume.backups.local.as_deref().unwrap()
}

/// Ways to destroy a metastore.
const LOSSES: [fn(&Path); 4] = [
    |path| fs::remove_file(path).unwrap(),
    |path| fs::write(path, vec![7; 10_000]).unwrap(),
    |path| FileOptions::new().write(true).open(path).unwrap().set_len(0).unwrap(),
    // Overwrite a few bytes of every page.
    |path| {
        let file = FileOptions::new().read(true).write(true).open(path).unwrap();
        let len = file.metadata().unwrap().len();
        (0..len).step_by(4096).for_each(|at| file.write_all_at(&[0x5a; 16], at + 100).unwrap());
    },
];

#[test]
fn losing_the_metastore_loses_no_changes() {
    for (round, lose) in LOSSES.into_iter().cycle().take(LOSSES.len() + 2).enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        if round >= LOSSES.len() {
            config.memory = crate::config::memory::MIN_EMBEDDED_BYTES;
        }
        let volume = open(&config);
        write(&volume, "first", b"its content");
        volume.close().unwrap();
        drop(volume);
        let volume = open(&config);
        write(&volume, "second", b"other content");
        backups(&volume).make().unwrap();
        write(&volume, "third", b"in the metastore and the log");
        volume.checkpoint().unwrap();
        write(&volume, "fourth", b"in the log alone");
        let digest = volume.engine.root.digest().unwrap();
        let is_crash = round % 2 == 0;
        if !is_crash {
            volume.close().unwrap();
        }
        drop(volume);

        let meta = Layout::of(dir.path()).root_meta;
        lose(&meta);
        assert!(matches!(crate::check::offline(&config, true), Err(crate::Error::Damaged { .. })), "round {round}");
        let planned = repair::dry_run(&config).unwrap().repairs;
        assert!(planned.len() == 1 && planned[0].contains("all changes since"), "{planned:?}");
        let (report, after) = repair::repair(&config, true).unwrap();
        assert!(report.repairs.len() == 1 && report.lossy.is_empty(), "{report:?}");
        assert_eq!(after.findings, Vec::<String>::new());
        assert_eq!(report.backup.unwrap().exists(), round % LOSSES.len() > 0, "the damaged file is kept");
        assert!(repair::repair(&config, false).unwrap().0.repairs.is_empty(), "a second repair has nothing to do");

        let volume = open(&config);
        assert!(backups(&volume).is_whole.load(Ordering::Relaxed), "the backups remain usable after a rebuild");
        for name in ["first", "second", "third", "fourth"] {
            volume.fs().lookup(FileId::ROOT, name.as_bytes()).unwrap();
        }
        if is_crash {
            assert_eq!(volume.engine.root.digest().unwrap(), digest);
        }
        volume.close().unwrap();
    }
}

#[test]
fn the_wal_is_retained_only_until_the_next_backup() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    backups(&volume).make().unwrap();
    let newest_copy = || newest(&backups(&volume).parts.repository).unwrap();
    let (first, _) = newest_copy();
    // Synced content goes through the WAL.
    let data = vec![3; 200 << 10];
    let mut number = 0;
    while newest_copy().0 == first {
        write(&volume, &format!("file {number}"), &data);
        number += 1;
        assert!(number < 2000, "no copy was made: {:?}", volume.engine.wal.stats());
        volume.checkpoint().unwrap();
    }
    let until = std::time::Instant::now() + Duration::from_secs(60);
    while volume.engine.wal.stats().segments > MAX_RETAINED_SEGMENTS + 1 {
        assert!(std::time::Instant::now() < until, "{:?}", volume.engine.wal.stats());
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(number as u64 * (200 << 10) > (MAX_RETAINED_SEGMENTS - 1) * (16 << 20), "a copy for {number} files");
    volume.close().unwrap();
    drop(volume);
    let (newest, applied) = newest(&open_repository(&Layout::of(dir.path())).unwrap()).unwrap();
    assert!(newest > first && applied.0 > 2 * number as u64);
    let log = Layout::of(dir.path()).log;
    let segments =
        fs::read_dir(log).unwrap().filter(|entry| entry.as_ref().unwrap().path().extension().unwrap() == "log");
    assert!(segments.count() <= 2, "a start would read more than it has to");
}

#[test]
fn without_the_wal_a_rebuild_recovers_the_state_of_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    write(&volume, "kept", b"its content");
    volume.checkpoint().unwrap();
    backups(&volume).make().unwrap();
    // Retention ends, as on a full disk.
    volume.engine.wal.keep_after(None);
    write(&volume, "lost", b"other content");
    volume.checkpoint().unwrap();
    drop(volume);
    let layout = Layout::of(dir.path());
    fs::remove_dir_all(&layout.log).unwrap();
    fs::remove_file(&layout.root_meta).unwrap();
    let (report, _) = repair::repair(&config, true).unwrap();
    assert!(report.repairs[0].contains("is lost"), "{report:?}");
    let volume = open(&config);
    volume.fs().lookup(FileId::ROOT, b"kept").unwrap();
    assert!(volume.fs().lookup(FileId::ROOT, b"lost").is_err());
    assert!(!backups(&volume).is_whole.load(Ordering::Relaxed), "the next copy is due at once");
    write(&volume, "new", b"more");
    volume.close().unwrap();
    drop(volume);
    assert_eq!(crate::check::offline(&config, true).unwrap().findings, Vec::<String>::new());
}

#[test]
fn a_repair_that_bypasses_the_wal_deletes_the_backups() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    write(&volume, "gone", &[1; 100_000]);
    volume.flush(None).unwrap();
    volume.close().unwrap();
    drop(volume);
    let layout = Layout::of(dir.path());
    assert!(layout.rescue.join("known").exists());
    fs::remove_dir_all(&layout.blobs).unwrap();
    let (report, _) = repair::repair(&config, false).unwrap();
    assert!(!report.lossy.is_empty() && !layout.rescue.exists(), "{report:?}");
    let volume = open(&config);
    volume.close().unwrap();
    drop(volume);
    fs::remove_file(&layout.root_meta).unwrap();
    let (report, _) = repair::repair(&config, false).unwrap();
    assert!(report.lossy.is_empty(), "the earlier repair is preserved: {report:?}");
    let volume = open(&config);
    assert_eq!(volume.fs().lookup(FileId::ROOT, b"gone").unwrap().inode.size, 100_000);
    assert_eq!(volume.engine.root.info().id, volume.identity().id);
    assert_eq!(volume.fs().router().zone(ZoneIndex(0)).unwrap().usage().unwrap().inodes, 2);
    volume.close().unwrap();
}

#[test]
fn a_damaged_format_file_is_restored_from_its_copy() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    write(&volume, "file", b"its content");
    volume.close().unwrap();
    let id = volume.identity().id;
    drop(volume);
    let format = dir.path().join(FORMAT);
    let was = fs::read(&format).unwrap();
    for damage in [&b"\0\0\0\0"[..], b"", &was[..40]] {
        fs::write(&format, damage).unwrap();
        assert!(DataDir::open(dir.path()).is_err());
        assert!(repair::dry_run(&config).unwrap().repairs[0].contains("FORMAT"));
        let (report, after) = repair::repair(&config, false).unwrap();
        assert!(report.repairs.len() == 1 && after.findings.is_empty(), "{report:?} {after:?}");
        assert_eq!(fs::read(&format).unwrap(), was);
    }
    fs::remove_file(&format).unwrap();
    fs::remove_file(Layout::of(dir.path()).root_meta).unwrap();
    assert_eq!(repair::repair(&config, false).unwrap().0.repairs.len(), 2);
    let volume = open(&config);
    assert_eq!(volume.identity().id, id);
    volume.fs().lookup(FileId::ROOT, b"file").unwrap();
    volume.close().unwrap();
}

#[test]
fn a_damaged_backup_is_detected_and_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    write(&volume, "file", b"its content");
    volume.close().unwrap();
    drop(volume);
    let backup_dir = Layout::of(dir.path()).rescue;
    let damage = || {
        let number = newest(&open_repository(&Layout::of(dir.path())).unwrap()).unwrap().0;
        let path = backup_dir.join(format!("{number:02x}/{number:016x}"));
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() * 3 / 4;
        bytes[middle] ^= 1;
        fs::write(&path, bytes).unwrap();
    };
    damage();
    let found = crate::check::offline(&config, true).unwrap().findings;
    assert!(found.len() == 1 && found[0].contains("second copy") && found[0].contains("remove"), "{found:?}");
    let volume = open(&config);
    let found = volume.check(true).unwrap().findings;
    assert!(found.len() == 1 && found[0].contains("is being recreated"), "{found:?}");
    let until = std::time::Instant::now() + Duration::from_secs(60);
    while backups(&volume).is_due(MAX_RETAINED_SEGMENTS) {
        assert!(std::time::Instant::now() < until, "no copy is made");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(volume.check(true).unwrap().findings, Vec::<String>::new());
    volume.close().unwrap();
}
