//! Tests of losing and restoring volumes whose default store is a directory.

use std::path::{Path, PathBuf};
use std::time::Instant;

use nexus_kernel::FileId;
use nexus_kernel::fs::{Caller, FsOptions, OpenOptions};
use nexus_kernel::model::FsyncLevel;

use super::*;
use crate::Volume;
use crate::backup::{KeepPolicy, restore};
use crate::config::StoreLimits;
use crate::config::{BackupTimes, ByteSize, Config, Environment, Settings, StoreLocation};
use crate::config::{Codec, KeySource, parse_compression};
use crate::data_dir::DataDir;
use crate::error::Error as VolumeError;
use crate::volume::restore::Restored;

mod completeness;
mod damage;
mod frozen_copy;
mod kept;
mod outdated_copies;
#[cfg(feature = "services")]
mod services;
mod snapshots;

struct Fixture {
    dir: tempfile::TempDir,
    key: Option<KeySource>,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("store")).unwrap();
        Fixture { dir, key: None }
    }

    fn encrypted() -> Fixture {
        let fixture = Fixture::new();
        let path = fixture.dir.path().join("key");
        std::fs::write(&path, format!("k:{}", "0f".repeat(32))).unwrap();
        Fixture { key: Some(KeySource::File(path)), ..fixture }
    }

    fn config(&self, data: &str) -> Config {
        self.settings(data).resolve(&Environment::default()).unwrap()
    }

    fn settings(&self, data: &str) -> Settings {
        let store = format!("file://{}", self.dir.path().join("store").display());
        Settings {
            data: Some(self.dir.path().join(data)),
            store: Some(store.parse().unwrap()),
            store_key: self.key.clone(),
            store_compression: self.key.as_ref().map(|_| parse_compression("lz4").unwrap()),
            // Long enough that only the test triggers backups.
            store_backup: Some(BackupTimes::Every(Duration::from_secs(3600))),
            memory: Some(ByteSize(64 << 20)),
            ..Settings::default()
        }
    }

    fn open(&self, data: &str) -> Volume {
        self.try_open(&self.config(data)).unwrap()
    }

    fn try_open(&self, config: &Config) -> crate::Result<Volume> {
        let cloud = crate::cloud::new_place(config)?;
        let dir = DataDir::open_or_create(&config.data, config.drivers, cloud)?;
        Volume::open(dir, config, None, FsOptions::default())
    }

    fn restore(&self, data: &str) -> crate::Result<Restored> {
        restore(&self.config(data), Default::default(), &mut |_| {})
    }

    fn objects(&self) -> Vec<PathBuf> {
        let mut found: Vec<_> = std::fs::read_dir(self.dir.path().join("store/blobs"))
            .map(|entries| entries.map(|entry| entry.unwrap().path()).collect())
            .unwrap_or_default();
        found.sort();
        found
    }

    /// The number of backups in an unencrypted store.
    fn backups(&self) -> usize {
        self.objects().iter().filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("000000")).count()
    }
}

fn write(volume: &Volume, name: &str, data: &[u8]) {
    let (fs, name) = (volume.fs(), name.as_bytes());
    let (attr, handle) = fs.create(&Caller::ROOT, FileId::ROOT, name, 0o644, OpenOptions::default()).unwrap();
    assert_eq!(fs.write(attr.node, handle, 0, data, false).unwrap(), data.len());
    fs.release(attr.node, handle).unwrap();
}

fn read(volume: &Volume, name: &str) -> Option<Vec<u8>> {
    let attr = volume.fs().lookup(FileId::ROOT, name.as_bytes()).ok()?;
    let mut data = vec![0; 1 << 20];
    let len = volume.fs().read(attr.node, 0, 0, &mut data).unwrap();
    data.truncate(len);
    Some(data)
}

fn remove(volume: &Volume, name: &str) {
    volume.fs().unlink(FileId::ROOT, name.as_bytes()).unwrap();
}

/// Uploads everything and makes a backup, as `nexus-fuse flush` does.
fn flush(volume: &Volume) -> crate::Result<()> {
    let mut mark = None;
    loop {
        let flushed = volume.flush(mark)?;
        mark = Some(flushed.mark);
        if flushed.left_bytes == 0 {
            return Ok(());
        }
    }
}

/// Adds a store in the directory `other`.
fn add_other(fixture: &Fixture, volume: &Volume) -> PathBuf {
    let dir = fixture.dir.path().join("other");
    let url = format!("file://{}", dir.display()).parse().unwrap();
    let other = StoreLocation { coding: Codec::default(), url, endpoint: None, region: None, credentials: None };
    volume.store_manager().add("other", other, FsyncLevel::Store, StoreLimits::default(), true).unwrap();
    dir
}

fn lose(volume: Volume) {
    let path = volume.path().to_owned();
    drop(volume);
    std::fs::remove_dir_all(path).unwrap();
}

fn assert_restorable(fixture: &Fixture) {
    let volume = fixture.open("first");
    write(&volume, "kept", &[1; 300_000]);
    write(&volume, "deleted", &[2; 200_000]);
    flush(&volume).unwrap();
    let taken = volume.backups().unwrap().newest().unwrap();
    // Content that is deleted after the newest backup is retained until the next one.
    remove(&volume, "deleted");
    volume.sync().unwrap();
    let before = fixture.objects();
    let collector = volume
        .engine
        .reclaimer(nexus_content::ReclaimConfig { drop_grace_ms: 0, ..crate::volume::tuning::reclaim_config() });
    for _ in 0..5 {
        collector.collect_all().unwrap();
    }
    assert!(before.iter().all(|object| object.exists()), "content that a backup refers to is gone");
    write(&volume, "late", b"never sent");
    lose(volume);

    let restored = fixture.restore("second").unwrap();
    assert_eq!((restored.taken, restored.inodes, restored.lossy.len()), (taken, 3, 0), "{restored:?}");
    assert!(restored.notes.is_empty(), "{:?}", restored.notes);
    let volume = fixture.open("second");
    assert_eq!(read(&volume, "kept"), Some(vec![1; 300_000]));
    assert_eq!(read(&volume, "deleted"), Some(vec![2; 200_000]));
    assert_eq!(read(&volume, "late"), None);
    write(&volume, "new", &[3; 100_000]);
    flush(&volume).unwrap();
    let report = volume.check(true).unwrap();
    assert!(report.findings.iter().all(|finding| !finding.starts_with("damage")), "{:?}", report.findings);
    // A restored volume can be restored again.
    lose(volume);
    fixture.restore("third").unwrap();
    let volume = fixture.open("third");
    assert_eq!(read(&volume, "new"), Some(vec![3; 100_000]));
    assert_eq!(read(&volume, "kept"), Some(vec![1; 300_000]));
    volume.close().unwrap();
}

#[test]
fn the_time_of_the_newest_backup_survives_a_crash() {
    let (fixture, newest) = (Fixture::new(), |volume: &Volume| volume.backups().unwrap().newest());
    let volume = fixture.open("first");
    write(&volume, "file", b"content");
    flush(&volume).unwrap();
    volume.close().unwrap();
    let taken = newest(&volume).unwrap();
    // A crash leaves no saved chain.
    std::fs::remove_file(Layout::of(volume.path()).backup).unwrap();
    drop(volume);
    let volume = fixture.open("first");
    assert_eq!(newest(&volume), Some(taken));
}

#[test]
fn a_lost_volume_is_restored_completely() {
    assert_restorable(&Fixture::new());
}

#[test]
fn an_encrypted_volume_is_restored_only_with_its_key() {
    let fixture = Fixture::encrypted();
    assert_restorable(&fixture);
    let path = fixture.dir.path().join("another key");
    std::fs::write(&path, format!("k:{}", "f0".repeat(32))).unwrap();
    let wrong = Fixture { dir: fixture.dir, key: Some(KeySource::File(path)) };
    let error = wrong.restore("fourth").unwrap_err().to_string();
    assert!(error.contains("that this key opens"), "{error}");
    let without = Fixture { dir: wrong.dir, key: None };
    let error = without.restore("fourth").unwrap_err().to_string();
    assert!(error.contains("--store-key"), "{error}");
    assert!(!without.dir.path().join("fourth").exists(), "a failed restore leaves nothing behind");
}

#[test]
fn backups_are_incremental_and_closing_makes_one() {
    let fixture = Fixture::new();
    for round in 0..4 {
        let volume = fixture.open("first");
        write(&volume, &format!("file{round}"), &[round; 50_000]);
        flush(&volume).unwrap();
        remove(&volume, &format!("file{round}"));
        write(&volume, &format!("empty{round}"), b"");
        volume.close().unwrap();
    }
    assert_eq!(fixture.backups(), 8, "{:?}", fixture.objects());
    std::fs::remove_dir_all(fixture.config("first").data).unwrap();
    fixture.restore("second").unwrap();
    let volume = fixture.open("second");
    for round in 0..4 {
        assert_eq!(
            (read(&volume, &format!("file{round}")), read(&volume, &format!("empty{round}"))),
            (None, Some(vec![]))
        );
    }
    // The full backup of a new chain replaces the old chain, and content that only the old one referred to is freed.
    volume.backups().unwrap().end_takeover().unwrap();
    volume.reclaim().unwrap();
    assert!(fixture.backups() <= 2, "{:?}", fixture.objects());
    assert_eq!(fixture.objects().len(), fixture.backups(), "{:?}", fixture.objects());
}

#[test]
fn the_backup_after_a_crash_is_full() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    write(&volume, "one", b"1");
    flush(&volume).unwrap();
    write(&volume, "two", b"2");
    volume.sync().unwrap();
    drop(volume);
    let volume = fixture.open("first");
    volume.backups().unwrap().set_keep_policy(KeepPolicy::all_for(0)).unwrap();
    write(&volume, "three", b"3");
    flush(&volume).unwrap();
    assert_eq!(fixture.backups(), 1);
    lose(volume);
    fixture.restore("second").unwrap();
    let volume = fixture.open("second");
    assert_eq!(["one", "two", "three"].map(|name| read(&volume, name).is_some()), [true; 3]);
}

#[test]
fn a_change_of_the_store_list_alone_is_backed_up() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    write(&volume, "file", &[1; 10_000]);
    (0..3).for_each(|_| flush(&volume).unwrap());
    add_other(&fixture, &volume);
    flush(&volume).unwrap();
    lose(volume);
    fixture.restore("second").unwrap();
    let volume = fixture.open("second");
    assert_eq!(volume.store_manager().added().len(), 1);
    (0..3).for_each(|_| flush(&volume).unwrap());
    // Another volume may use the location after this.
    volume.store_manager().remove("other").unwrap();
    lose(volume);
    fixture.restore("third").unwrap();
    assert!(fixture.open("third").store_manager().added().is_empty());
}

#[test]
fn a_disk_that_is_missing_when_a_volume_is_restored_is_used_once_it_is_back() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    let disk = add_other(&fixture, &volume);
    volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
    write(&volume, "file", &[1; 10_000]);
    flush(&volume).unwrap();
    lose(volume);
    let away = fixture.dir.path().join("away");
    std::fs::rename(&disk, &away).unwrap();
    // An empty mount point: the disk's content must not count as lost.
    std::fs::create_dir(&disk).unwrap();
    let error = fixture.restore("second").unwrap_err().to_string();
    assert!(error.contains("not mounted"), "{error}");
    std::fs::remove_dir_all(&disk).unwrap();
    let restored = fixture.restore("second").unwrap();
    assert_eq!((restored.notes.len(), restored.lossy.len()), (1, 0), "{restored:?}");
    std::fs::rename(&away, &disk).unwrap();
    assert_eq!(read(&fixture.open("second"), "file"), Some(vec![1; 10_000]));
}

#[test]
fn a_restore_fences_the_previous_owner() {
    let fixture = Fixture::new();
    let old = fixture.open("first");
    write(&old, "file", &[1; 10_000]);
    flush(&old).unwrap();
    fixture.restore("second").unwrap();
    write(&old, "late", &[2; 10_000]);
    let error = flush(&old).unwrap_err().to_string();
    assert!(error.contains("taken over"), "{error}");
    drop(old);
    let old = fixture.open("first");
    assert_eq!(read(&old, "late"), Some(vec![2; 10_000]));
    assert!(flush(&old).unwrap_err().to_string().contains("taken over"));
    assert_eq!(read(&fixture.open("second"), "file"), Some(vec![1; 10_000]));
}

#[test]
fn the_backup_after_a_repair_is_full() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    write(&volume, "gone", &[1; 10_000]);
    flush(&volume).unwrap();
    let gone = volume.fs().lookup(FileId::ROOT, b"gone").unwrap().node;
    assert_eq!(volume.fs().write(gone, 0, 0, b"never uploaded", false), Ok(14));
    volume.close().unwrap();
    drop(volume);
    for entry in std::fs::read_dir(fixture.dir.path().join("first/segments")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "seg") {
            std::fs::remove_file(path).unwrap();
        }
    }
    let (repaired, _) = crate::repair::repair(&fixture.config("first"), false).unwrap();
    assert_eq!(repaired.lossy, ["/gone"]);
    let volume = fixture.open("first");
    write(&volume, "new", &[2; 10_000]);
    flush(&volume).unwrap();
    lose(volume);
    let restored = fixture.restore("second").unwrap();
    assert!(restored.lossy.is_empty(), "it was repaired before: {restored:?}");
    assert_eq!(read(&fixture.open("second"), "new"), Some(vec![2; 10_000]));
}

/// The blobs of the root zone, with their lengths.
fn blobs(volume: &Volume) -> Vec<(BlobId, u64)> {
    let known = nexus_kernel::query::scan::zone_blobs(&*volume.engine.root).unwrap();
    known.into_iter().map(|(id, blob)| (id, blob.len)).collect()
}

/// The added store is a disk that was removed.
#[test]
fn the_store_that_a_backup_waits_for_is_reported() {
    let fixture = Fixture::new();
    let volume = fixture.open("data");
    let dir = add_other(&fixture, &volume);
    write(&volume, "f", b"content");
    let node = volume.fs().lookup(FileId::ROOT, b"f").unwrap().node;
    flush(&volume).unwrap();
    let backups = volume.backups().unwrap();
    assert_eq!(backups.late(Duration::ZERO), []);
    std::fs::rename(&dir, dir.with_extension("out")).unwrap();
    volume.placement_manager().set(&[node], Some("other"), None).unwrap();
    assert_eq!(volume.fs().write(node, 0, 0, b"another", false), Ok(7));
    let waits = backups.make(&Stop::after(Duration::from_millis(300)));
    assert_eq!(waits, Err(Error::Interrupted));
    assert_eq!((backups.late(Duration::ZERO), backups.late(ADDED_STORE_TIMEOUT)), (vec![StoreId(1)], vec![]));
    std::fs::rename(dir.with_extension("out"), &dir).unwrap();
    flush(&volume).unwrap();
    assert_eq!(backups.late(Duration::ZERO), []);
}

/// Creates a volume whose file `lost` is bound for a store that goes offline before the upload, and backs it up in that
/// state. Returns the volume, the store's directory, and where that was moved to.
fn back_up_without(fixture: &Fixture) -> (Volume, PathBuf, PathBuf) {
    let volume = fixture.open("first");
    let dir = add_other(fixture, &volume);
    let away = dir.with_extension("out");
    write(&volume, "there", &[1; 10_000]);
    write(&volume, "deleted", &[2; 10_000]);
    flush(&volume).unwrap();
    volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
    write(&volume, "sent", &[3; 10_000]);
    flush(&volume).unwrap();
    std::fs::rename(&dir, &away).unwrap();
    write(&volume, "lost", &[4; 10_000]);
    remove(&volume, "deleted");
    collect_without(&volume);
    let since = Instant::now().checked_sub(ADDED_STORE_TIMEOUT).unwrap();
    let backups = volume.backups().unwrap();
    backups.late.lock().insert(StoreId(1), Lag { since, is_unreachable: false });
    backups.make(&Stop::after(Duration::from_secs(60))).unwrap();
    assert_eq!(backups.late(Duration::ZERO), [StoreId(1)]);
    (volume, dir, away)
}

/// Runs GC, which frees what it can and fails on the offline store.
fn collect_without(volume: &Volume) {
    let error = volume.reclaim().unwrap_err().to_string();
    assert!(error.contains("no such directory"), "{error}");
}

#[test]
fn backups_and_gc_continue_while_an_added_store_is_offline() {
    let fixture = Fixture::new();
    let (volume, dir, away) = back_up_without(&fixture);
    // The last complete backup keeps its content, but holds back nothing newer.
    let objects = || fixture.objects().len() - fixture.backups();
    let before = objects();
    volume.placement_manager().set(&[FileId::ROOT], Some("default"), None).unwrap();
    write(&volume, "brief", &[5; 10_000]);
    let backups = volume.backups().unwrap();
    backups.ensure().unwrap();
    assert_eq!(objects(), before + 1);
    remove(&volume, "brief");
    collect_without(&volume);
    backups.make_and_drop_default().unwrap();
    collect_without(&volume);
    assert_eq!(objects(), before);
    assert_eq!(Vec::from_iter(backups.list().iter().map(|backup| backup.is_complete)), [true, false]);
    lose(volume);
    std::fs::rename(&away, &dir).unwrap();
    let restored = fixture.restore("second").unwrap();
    assert_eq!((restored.lossy, restored.notes), (vec!["/lost".to_owned()], vec![]));
    let volume = fixture.open("second");
    assert_eq!((read(&volume, "there"), read(&volume, "sent")), (Some(vec![1; 10_000]), Some(vec![3; 10_000])));
    let problems = volume.state().problems;
    assert!(problems.len() == 1 && problems[0].contains("such as /lost"), "{problems:?}");
    remove(&volume, "lost");
    assert_eq!(volume.state().problems, Vec::<String>::new());
}

#[test]
fn content_that_was_never_uploaded_is_reported_once_its_store_is_back() {
    let fixture = Fixture::new();
    let (volume, dir, away) = back_up_without(&fixture);
    lose(volume);
    let restored = fixture.restore("second").unwrap();
    assert_eq!((restored.lossy.len(), restored.notes.len()), (0, 1), "{:?}", restored.notes);
    // Backups also continue in a volume that has no checksums yet.
    let volume = fixture.open("second");
    write(&volume, "new", &[5; 10_000]);
    let backups = volume.backups().unwrap();
    backups.late.lock().insert(StoreId(1), Lag { is_unreachable: true, ..Lag::now() });
    backups.make(&Stop::after(Duration::from_secs(60))).unwrap();
    volume.close().unwrap();
    drop(volume);
    std::fs::rename(&away, &dir).unwrap();
    let volume = fixture.open("second");
    assert_eq!((read(&volume, "there"), read(&volume, "sent")), (Some(vec![1; 10_000]), Some(vec![3; 10_000])));
    let node = volume.fs().lookup(FileId::ROOT, b"lost").unwrap().node;
    let error = volume.fs().read(node, 0, 0, &mut [0; 10]).unwrap_err();
    assert!(!matches!(error, Error::NotFound), "{error}");
    let problems = volume.state().problems;
    assert!(problems.len() == 1 && problems[0].contains("store other lacks content"), "{problems:?}");
    volume.close().unwrap();
    drop(volume);
    let (repaired, _) = crate::repair::repair(&fixture.config("second"), false).unwrap();
    assert_eq!(repaired.lossy, ["/lost"]);
    let volume = fixture.open("second");
    assert!(volume.state().problems.concat().contains("/lost"));
    remove(&volume, "lost");
    assert_eq!(volume.state().problems, Vec::<String>::new());
}

/// Only the first fsync waits for an unresponsive added store.
#[test]
fn an_unreachable_added_store_does_not_block_fsync() {
    let fixture = Fixture::new();
    let (volume, ..) = back_up_without(&fixture);
    let backups = volume.backups().unwrap();
    backups.late.lock().clear();
    volume.placement_manager().set(&[FileId::ROOT], Some("default"), None).unwrap();
    for name in ["one", "two"] {
        write(&volume, name, &[6; 10_000]);
        backups.ensure().unwrap();
        assert_eq!(backups.late(Duration::ZERO), [StoreId(1)]);
    }
}

#[test]
fn a_backup_does_not_wait_for_content_held_for_a_failed_zone() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    volume.engine.zones.hold("closed", nexus_content::Held::Everything);
    write(&volume, "file", &[1; 10_000]);
    let there = blobs(&volume);
    remove(&volume, "file");
    volume.fs().reap_now().unwrap();
    let waited = volume.backups().unwrap().await_content(&there, &Stop::after(Duration::from_secs(20)));
    assert!(waited.is_ok(), "{waited:?}");
    write(&volume, "other", &[1; 10_000]);
    remove(&volume, "other");
    volume.fs().reap_now().unwrap();
    let error = flush(&volume).unwrap_err().to_string();
    assert!(error.contains("can't be opened"), "{error}");
}

#[test]
fn waiting_for_a_backup_in_progress_can_time_out() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    let backups = volume.backups().unwrap();
    let _under_way = backups.chain.lock();
    assert_eq!(backups.make(&Stop::after(Duration::from_millis(1))), Err(Error::Interrupted));
}

#[test]
fn a_restore_keeps_the_backups_even_if_they_are_turned_off() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    write(&volume, "file", &[1; 10_000]);
    flush(&volume).unwrap();
    lose(volume);
    let restored = restore(
        &Config { store_backup: BackupTimes::Never, ..fixture.config("second") },
        Default::default(),
        &mut |_| {},
    )
    .unwrap();
    assert!(restored.notes.is_empty(), "{restored:?}");
    assert!(fixture.backups() > 0);
}

#[test]
fn a_restore_needs_a_backup_and_an_empty_directory() {
    let fixture = Fixture::new();
    let assert_fails = |error: crate::Result<Restored>, what: &str| {
        let error = error.unwrap_err().to_string();
        assert!(error.contains(what), "{error}");
    };
    assert_fails(fixture.restore("first"), "no volume has its content there");
    let volume = fixture.open("first");
    assert_fails(fixture.restore("second"), "no backup");
    volume.close().unwrap();
    assert_fails(fixture.restore("first"), "already has a volume");
    assert!(!fixture.dir.path().join("second").exists());
}

#[test]
fn turning_backups_off_deletes_them() {
    let fixture = Fixture::new();
    fixture.open("first").close().unwrap();
    assert_eq!(fixture.backups(), 1);
    let volume = fixture.try_open(&Config { store_backup: BackupTimes::Never, ..fixture.config("first") }).unwrap();
    let began = std::time::Instant::now();
    while fixture.backups() > 0 {
        assert!(began.elapsed() < Duration::from_secs(30), "{:?}", fixture.objects());
        std::thread::yield_now();
    }
    assert!(volume.backups().is_none());
    volume.close().unwrap();
    assert!(!Path::new(&Layout::of(&fixture.config("first").data).backup).exists());
}
