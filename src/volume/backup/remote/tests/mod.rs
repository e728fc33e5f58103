//! Volumes whose content is in a folder, which are lost and restored.

use std::path::{Path, PathBuf};

use nexus_kernel::FileId;
use nexus_kernel::fs::{Caller, FsOptions, OpenOptions};
use nexus_kernel::model::FsyncLevel;

use super::*;
use crate::Volume;
use crate::backup::{Restored, restore};
use crate::config::StoreLimits;
use crate::config::{BackupTimes, ByteSize, Config, Environment, Settings, StoreLocation};
use crate::config::{Codec, KeySource, parse_compression};
use crate::data_dir::DataDir;
use crate::error::Error as VolumeError;

mod frozen_copy;
mod outdated_copies;

struct Place {
    dir: tempfile::TempDir,
    key: Option<KeySource>,
}

impl Place {
    fn new() -> Place {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("store")).unwrap();
        Place { dir, key: None }
    }

    fn encrypted() -> Place {
        let place = Place::new();
        let path = place.dir.path().join("key");
        std::fs::write(&path, format!("k:{}", "0f".repeat(32))).unwrap();
        Place { key: Some(KeySource::File(path)), ..place }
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
            // Made when a test says so.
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
        let folder = DataDir::open_or_create(&config.data, config.drivers, cloud)?;
        Volume::open(folder, config, FsOptions::default())
    }

    fn restore(&self, data: &str) -> crate::Result<Restored> {
        restore(&self.config(data), &mut |_| {})
    }

    fn objects(&self) -> Vec<PathBuf> {
        let mut found: Vec<_> = std::fs::read_dir(self.dir.path().join("store/blobs"))
            .map(|entries| entries.map(|entry| entry.unwrap().path()).collect())
            .unwrap_or_default();
        found.sort();
        found
    }

    /// Objects that are backups, where names tell.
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

/// Sends all, as `nexus-fuse flush` does, which ends with a backup.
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

/// Adds a store in the folder `other`.
fn add_other(place: &Place, volume: &Volume) -> PathBuf {
    let folder = place.dir.path().join("other");
    let url = format!("file://{}", folder.display()).parse().unwrap();
    let other = StoreLocation { coding: Codec::default(), url, endpoint: None, region: None, credentials: None };
    volume.store_manager().add("other", other, FsyncLevel::Store, StoreLimits::default(), true).unwrap();
    folder
}

fn lose(volume: Volume) {
    let path = volume.path().to_owned();
    drop(volume);
    std::fs::remove_dir_all(path).unwrap();
}

fn comes_back(place: &Place) {
    let volume = place.open("first");
    write(&volume, "kept", &[1; 300_000]);
    write(&volume, "deleted", &[2; 200_000]);
    flush(&volume).unwrap();
    let taken = volume.backups().unwrap().newest().unwrap();
    // What goes after the newest backup is there as long as that counts.
    remove(&volume, "deleted");
    volume.sync().unwrap();
    let before = place.objects();
    let collector =
        volume.engine.reclaimer(nexus_content::ReclaimConfig { drop_grace_ms: 0, ..crate::cloud::reclaim_config() });
    for _ in 0..5 {
        collector.collect_all().unwrap();
    }
    assert!(before.iter().all(|object| object.exists()), "content that a backup refers to is gone");
    write(&volume, "late", b"never sent");
    lose(volume);

    let restored = place.restore("second").unwrap();
    assert_eq!((restored.taken, restored.inodes, restored.lossy.len()), (taken, 3, 0), "{restored:?}");
    assert!(restored.notes.is_empty(), "{:?}", restored.notes);
    let volume = place.open("second");
    assert_eq!(read(&volume, "kept"), Some(vec![1; 300_000]));
    assert_eq!(read(&volume, "deleted"), Some(vec![2; 200_000]));
    assert_eq!(read(&volume, "late"), None);
    write(&volume, "new", &[3; 100_000]);
    flush(&volume).unwrap();
    let report = volume.check(true).unwrap();
    assert!(report.findings.iter().all(|finding| !finding.starts_with("damage")), "{:?}", report.findings);
    // A restored volume is one like any other.
    lose(volume);
    place.restore("third").unwrap();
    let volume = place.open("third");
    assert_eq!(read(&volume, "new"), Some(vec![3; 100_000]));
    assert_eq!(read(&volume, "kept"), Some(vec![1; 300_000]));
    volume.close().unwrap();
}

#[test]
fn a_lost_volume_comes_back_whole() {
    comes_back(&Place::new());
}

#[test]
fn an_encrypted_one_comes_back_with_its_key_alone() {
    let place = Place::encrypted();
    comes_back(&place);
    let path = place.dir.path().join("another key");
    std::fs::write(&path, format!("k:{}", "f0".repeat(32))).unwrap();
    let wrong = Place { dir: place.dir, key: Some(KeySource::File(path)) };
    let error = wrong.restore("fourth").unwrap_err().to_string();
    assert!(error.contains("that this key opens"), "{error}");
    let without = Place { dir: wrong.dir, key: None };
    let error = without.restore("fourth").unwrap_err().to_string();
    assert!(error.contains("--store-key"), "{error}");
    assert!(!without.dir.path().join("fourth").exists(), "a try that failed leaves nothing");
}

#[test]
fn each_backup_has_what_changed_and_unmounting_makes_one() {
    let place = Place::new();
    for round in 0..4 {
        let volume = place.open("first");
        write(&volume, &format!("file{round}"), &[round; 50_000]);
        flush(&volume).unwrap();
        remove(&volume, &format!("file{round}"));
        write(&volume, &format!("empty{round}"), b"");
        volume.close().unwrap();
    }
    assert_eq!(place.backups(), 8, "{:?}", place.objects());
    std::fs::remove_dir_all(place.config("first").data).unwrap();
    place.restore("second").unwrap();
    let volume = place.open("second");
    for round in 0..4 {
        assert_eq!(
            (read(&volume, &format!("file{round}")), read(&volume, &format!("empty{round}"))),
            (None, Some(vec![]))
        );
    }
    // The first one of a new chain takes the place of the old one; what only that referred to goes.
    assert_eq!(place.backups(), 1, "{:?}", place.objects());
    volume.reclaim().unwrap();
    assert_eq!(place.objects().len(), place.backups(), "{:?}", place.objects());
}

#[test]
fn after_a_crash_the_next_one_has_everything() {
    let place = Place::new();
    let volume = place.open("first");
    write(&volume, "one", b"1");
    flush(&volume).unwrap();
    write(&volume, "two", b"2");
    volume.sync().unwrap();
    drop(volume);
    let volume = place.open("first");
    write(&volume, "three", b"3");
    flush(&volume).unwrap();
    assert_eq!(place.backups(), 1);
    lose(volume);
    place.restore("second").unwrap();
    let volume = place.open("second");
    assert_eq!(["one", "two", "three"].map(|name| read(&volume, name).is_some()), [true; 3]);
}

#[test]
fn stores_that_come_and_go_are_backed_up_though_no_file_changes() {
    let place = Place::new();
    let volume = place.open("first");
    write(&volume, "file", &[1; 10_000]);
    (0..3).for_each(|_| flush(&volume).unwrap());
    add_other(&place, &volume);
    flush(&volume).unwrap();
    lose(volume);
    place.restore("second").unwrap();
    let volume = place.open("second");
    assert_eq!(volume.store_manager().added().len(), 1);
    (0..3).for_each(|_| flush(&volume).unwrap());
    // Another volume may have its place now.
    volume.store_manager().remove("other").unwrap();
    lose(volume);
    place.restore("third").unwrap();
    assert!(place.open("third").store_manager().added().is_empty());
}

#[test]
fn a_disk_that_is_missing_when_a_volume_is_restored_is_used_once_it_is_back() {
    let place = Place::new();
    let volume = place.open("first");
    let disk = add_other(&place, &volume);
    volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
    write(&volume, "file", &[1; 10_000]);
    flush(&volume).unwrap();
    lose(volume);
    let away = place.dir.path().join("away");
    std::fs::rename(&disk, &away).unwrap();
    // An empty mount point: what is on the disk must not count as lost.
    std::fs::create_dir(&disk).unwrap();
    let error = place.restore("second").unwrap_err().to_string();
    assert!(error.contains("not mounted"), "{error}");
    std::fs::remove_dir_all(&disk).unwrap();
    let restored = place.restore("second").unwrap();
    assert_eq!((restored.notes.len(), restored.lossy.len()), (1, 0), "{restored:?}");
    std::fs::rename(&away, &disk).unwrap();
    assert_eq!(read(&place.open("second"), "file"), Some(vec![1; 10_000]));
}

#[test]
fn who_had_the_volume_is_shut_out() {
    let place = Place::new();
    let old = place.open("first");
    write(&old, "file", &[1; 10_000]);
    flush(&old).unwrap();
    place.restore("second").unwrap();
    write(&old, "late", &[2; 10_000]);
    let error = flush(&old).unwrap_err().to_string();
    assert!(error.contains("taken over"), "{error}");
    drop(old);
    let error = place.try_open(&place.config("first")).err().unwrap();
    assert!(matches!(&error, VolumeError::Setting { problem, .. } if problem.contains("restore")), "{error}");
    assert_eq!(read(&place.open("second"), "file"), Some(vec![1; 10_000]));
}

#[test]
fn after_a_repair_the_next_one_has_everything() {
    let place = Place::new();
    let volume = place.open("first");
    write(&volume, "gone", &[1; 10_000]);
    flush(&volume).unwrap();
    volume.close().unwrap();
    drop(volume);
    let is_backup = |path: &Path| path.file_name().unwrap().to_str().unwrap().starts_with("000000");
    place.objects().iter().filter(|path| !is_backup(path)).for_each(|path| std::fs::remove_file(path).unwrap());
    let (repaired, _) = crate::repair::repair(&place.config("first"), false).unwrap();
    assert_eq!(repaired.lossy, ["/gone"]);
    let volume = place.open("first");
    write(&volume, "new", &[2; 10_000]);
    flush(&volume).unwrap();
    lose(volume);
    let restored = place.restore("second").unwrap();
    assert!(restored.lossy.is_empty(), "it was repaired before: {restored:?}");
    assert_eq!(read(&place.open("second"), "new"), Some(vec![2; 10_000]));
}

/// The blobs that files have content in, with their bytes.
fn blobs(volume: &Volume) -> Vec<(BlobId, u64)> {
    let known = nexus_kernel::query::scan::zone_blobs(&*volume.engine.root).unwrap();
    known.into_iter().map(|(id, blob)| (id, blob.len)).collect()
}

#[test]
fn the_last_state_is_stored_once_all_is_sent_that_will_be() {
    let place = Place::new();
    let volume = place.open("first");
    write(&volume, "file", &[1; 10_000]);
    let (backups, there) = (volume.backups().unwrap(), blobs(&volume));
    let never = (BlobId::new(volume.identity().writer, 1 << 30), 1);
    let all: Vec<_> = [never].into_iter().chain(there.iter().copied()).collect();
    assert_eq!(backups.await_content(&all, &Stop::default(), false), Ok(false));
    assert_eq!(backups.await_content(&all, &Stop::default(), true), Ok(true));
    assert!(!there.is_empty() && there.iter().all(|(id, len)| volume.engine.content.sent(*id, *len) == Ok(Sent::Yes)));
}

/// A disk that was taken out.
#[test]
fn it_is_told_which_store_the_next_one_waits_for() {
    let place = Place::new();
    let volume = place.open("data");
    let folder = add_other(&place, &volume);
    write(&volume, "f", b"content");
    let node = volume.fs().lookup(FileId::ROOT, b"f").unwrap().node;
    flush(&volume).unwrap();
    let backups = volume.backups().unwrap();
    assert_eq!(backups.late(Duration::ZERO), []);
    std::fs::rename(&folder, folder.with_extension("out")).unwrap();
    volume.placement_manager().set(&[node], Some("other"), None).unwrap();
    assert_eq!(volume.fs().write(node, 0, 0, b"another", false), Ok(7));
    let waits = backups.make(&Stop::after(Duration::from_millis(300)));
    assert_eq!(waits, Err(Error::Interrupted));
    assert_eq!((backups.late(Duration::ZERO), backups.late(OTHERS)), (vec![StoreId(1)], vec![]));
    std::fs::rename(folder.with_extension("out"), &folder).unwrap();
    flush(&volume).unwrap();
    assert_eq!(backups.late(Duration::ZERO), []);
}

/// A volume that has `lost` in a store that is taken away before it gets there, and a backup that was made so; answers
/// where that store went.
fn back_up_without(place: &Place) -> (Volume, PathBuf, PathBuf) {
    let volume = place.open("first");
    let folder = add_other(place, &volume);
    let away = folder.with_extension("out");
    write(&volume, "there", &[1; 10_000]);
    write(&volume, "deleted", &[2; 10_000]);
    flush(&volume).unwrap();
    volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
    write(&volume, "sent", &[3; 10_000]);
    flush(&volume).unwrap();
    std::fs::rename(&folder, &away).unwrap();
    write(&volume, "lost", &[4; 10_000]);
    remove(&volume, "deleted");
    collect_without(&volume);
    let since = Instant::now().checked_sub(OTHERS).unwrap();
    let backups = volume.backups().unwrap();
    backups.late.lock().insert(StoreId(1), Late { since, is_silent: false });
    backups.make(&Stop::after(Duration::from_secs(60))).unwrap();
    assert_eq!(backups.late(Duration::ZERO), [StoreId(1)]);
    (volume, folder, away)
}

/// Collects what there is, but for what a store has that is away.
fn collect_without(volume: &Volume) {
    let error = volume.reclaim().unwrap_err().to_string();
    assert!(error.contains("no such folder"), "{error}");
}

#[test]
fn backups_and_deletions_go_on_without_an_added_store_that_is_away() {
    let place = Place::new();
    let (volume, folder, away) = back_up_without(&place);
    let before = place.objects().len();
    collect_without(&volume);
    assert!(place.objects().len() < before, "the deleted file's object is still there: {:?}", place.objects());
    lose(volume);
    std::fs::rename(&away, &folder).unwrap();
    let restored = place.restore("second").unwrap();
    assert_eq!((restored.lossy, restored.notes), (vec!["/lost".to_owned()], vec![]));
    let volume = place.open("second");
    assert_eq!((read(&volume, "there"), read(&volume, "sent")), (Some(vec![1; 10_000]), Some(vec![3; 10_000])));
    assert_eq!(volume.state().problems, Vec::<String>::new());
}

#[test]
fn what_was_never_sent_is_told_of_once_its_store_is_back() {
    let place = Place::new();
    let (volume, folder, away) = back_up_without(&place);
    lose(volume);
    let restored = place.restore("second").unwrap();
    assert_eq!((restored.lossy.len(), restored.notes.len()), (0, 1), "{:?}", restored.notes);
    // Backups of a volume that knows no checksums yet go on, too.
    let volume = place.open("second");
    write(&volume, "new", &[5; 10_000]);
    let backups = volume.backups().unwrap();
    backups.late.lock().insert(StoreId(1), Late { is_silent: true, ..Late::now() });
    backups.make(&Stop::after(Duration::from_secs(60))).unwrap();
    volume.close().unwrap();
    drop(volume);
    std::fs::rename(&away, &folder).unwrap();
    let volume = place.open("second");
    assert_eq!((read(&volume, "there"), read(&volume, "sent")), (Some(vec![1; 10_000]), Some(vec![3; 10_000])));
    let node = volume.fs().lookup(FileId::ROOT, b"lost").unwrap().node;
    let error = volume.fs().read(node, 0, 0, &mut [0; 10]).unwrap_err();
    assert!(!matches!(error, Error::NotFound), "{error}");
    let problems = volume.state().problems;
    assert!(problems.len() == 1 && problems[0].contains("store other lacks content"), "{problems:?}");
    volume.close().unwrap();
    drop(volume);
    let (repaired, _) = crate::repair::repair(&place.config("second"), false).unwrap();
    assert_eq!(repaired.lossy, ["/lost"]);
    let volume = place.open("second");
    assert_eq!(volume.state().problems, Vec::<String>::new());
}

/// Who syncs a file waits once for a store that is silent, and no more then.
#[test]
fn a_silent_store_does_not_keep_others_from_what_fsync_waits_for() {
    let place = Place::new();
    let (volume, ..) = back_up_without(&place);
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
fn nobody_waits_for_what_stays_for_a_zone_that_is_not_open() {
    let place = Place::new();
    let volume = place.open("first");
    volume.engine.zones.hold("closed", nexus_content::Held::Everything);
    write(&volume, "file", &[1; 10_000]);
    let there = blobs(&volume);
    remove(&volume, "file");
    volume.fs().reap_now().unwrap();
    let waited = volume.backups().unwrap().await_content(&there, &Stop::after(Duration::from_secs(20)), false);
    assert!(waited.is_ok(), "{waited:?}");
    write(&volume, "other", &[1; 10_000]);
    remove(&volume, "other");
    volume.fs().reap_now().unwrap();
    let error = flush(&volume).unwrap_err().to_string();
    assert!(error.contains("can't be opened"), "{error}");
}

#[test]
fn who_asks_for_a_backup_waits_no_longer_than_he_will_for_another_one() {
    let place = Place::new();
    let volume = place.open("first");
    let backups = volume.backups().unwrap();
    let _under_way = backups.chain.lock();
    assert_eq!(backups.make(&Stop::after(Duration::from_millis(1))), Err(Error::Interrupted));
}

#[test]
fn backups_stay_while_a_volume_is_restored_that_is_to_have_none() {
    let place = Place::new();
    let volume = place.open("first");
    write(&volume, "file", &[1; 10_000]);
    flush(&volume).unwrap();
    lose(volume);
    let restored =
        restore(&Config { store_backup: BackupTimes::Never, ..place.config("second") }, &mut |_| {}).unwrap();
    assert!(restored.notes.is_empty(), "{restored:?}");
    assert!(place.backups() > 0);
}

#[test]
fn nothing_is_restored_over_a_volume_or_from_nothing() {
    let place = Place::new();
    let says = |error: crate::Result<Restored>, what: &str| {
        let error = error.unwrap_err().to_string();
        assert!(error.contains(what), "{error}");
    };
    says(place.restore("first"), "no volume has its content there");
    let volume = place.open("first");
    says(place.restore("second"), "no backup");
    volume.close().unwrap();
    says(place.restore("first"), "has a volume already");
    assert!(!place.dir.path().join("second").exists());
}

#[test]
fn a_volume_that_is_to_have_none_has_none() {
    let place = Place::new();
    place.open("first").close().unwrap();
    assert_eq!(place.backups(), 1);
    let volume = place.try_open(&Config { store_backup: BackupTimes::Never, ..place.config("first") }).unwrap();
    let began = std::time::Instant::now();
    while place.backups() > 0 {
        assert!(began.elapsed() < Duration::from_secs(30), "{:?}", place.objects());
        std::thread::yield_now();
    }
    assert!(volume.backups().is_none());
    volume.close().unwrap();
    assert!(!Path::new(&Layout::of(&place.config("first").data).backup).exists());
}
