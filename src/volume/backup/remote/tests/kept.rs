//! Tests of the earlier backups that a volume keeps. The `store` suite has the rules that zones share.

use super::*;
use crate::backup::{BackupChoice, RestoreOptions, list_backups, prepare_view};

impl Fixture {
    fn listed(&self) -> Vec<u64> {
        list_backups(&self.config("none")).unwrap().iter().map(|listed| listed.backup.number).collect()
    }

    /// Reads a file in a backup.
    fn read_at(&self, number: u64, name: &str) -> Option<Vec<u8>> {
        let data = prepare_view(&self.config("views"), Some(BackupChoice::Number(number))).unwrap().data;
        read(&self.try_open(&Config { data, ..self.config("none") }).unwrap(), name)
    }

    /// Backs a file up, deletes it, and backs that up. Returns the number of the first backup.
    fn back_up_and_remove(&self, volume: &Volume, name: &str) -> u64 {
        write(volume, name, name.as_bytes());
        flush(volume).unwrap();
        let number = self.listed().pop().unwrap();
        remove(volume, name);
        volume.gc.reclaim_own().unwrap();
        number
    }
}

#[test]
fn the_default_keeps_deleted_files_until_an_explicit_gc() {
    for fixture in [Fixture::new(), Fixture::encrypted()] {
        let volume = fixture.open("first");
        let number = fixture.back_up_and_remove(&volume, "file");
        assert_eq!(fixture.read_at(number, "file").unwrap(), b"file");
        assert_eq!(volume.backups().unwrap().summary().retained_bytes, 4);
        // The background collector may be the one that deletes the object.
        assert_eq!(volume.reclaim().unwrap(), 4);
        assert!(!fixture.listed().contains(&number));
    }
}

#[test]
fn content_that_no_backup_has_is_not_kept() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    flush(&volume).unwrap();
    write(&volume, "brief", b"content");
    volume.engine.content.upload(&[blobs(&volume)[0].0]).unwrap();
    remove(&volume, "brief");
    volume.gc.reclaim_own().unwrap();
    assert_eq!((fixture.listed().len(), fixture.objects().len()), (2, 2));
}

#[test]
fn a_lost_or_damaged_record_expires_nothing() {
    let damages: [fn(&Path); 2] =
        [|path| std::fs::remove_file(path).unwrap(), |path| std::fs::write(path, "1").unwrap()];
    for (name, damage) in [history::FILE, KEEP_FILE].into_iter().flat_map(|name| damages.map(|damage| (name, damage))) {
        let fixture = Fixture::new();
        let volume = fixture.open("first");
        volume.backups().unwrap().set_keep_policy(KeepPolicy::all_for(3600)).unwrap();
        let number = fixture.back_up_and_remove(&volume, "file");
        drop(volume);
        damage(&fixture.config("first").data.join(name));
        let volume = fixture.open("first");
        volume.reclaim().unwrap();
        assert_eq!(fixture.read_at(number, "file").unwrap(), b"file", "{name}");
        assert_eq!(volume.state().conditions.len(), usize::from(name == KEEP_FILE), "{name}");
    }
}

#[test]
fn a_damaged_record_does_not_allow_turning_off_backups_that_are_kept_for_a_set_time() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    volume.backups().unwrap().set_keep_policy(KeepPolicy::all_for(3600)).unwrap();
    let number = fixture.back_up_and_remove(&volume, "file");
    drop(volume);
    let config = Config { store_backup: BackupTimes::Never, ..fixture.config("first") };
    std::fs::write(config.data.join(history::FILE), "1").unwrap();
    let error = fixture.try_open(&config).err().expect("the mount is refused").to_string();
    assert!(error.contains("--keep-backups 0s"), "{error}");
    assert_eq!(fixture.read_at(number, "file").unwrap(), b"file");

    Keep::NEWEST.write(&config.data).unwrap();
    let volume = fixture.try_open(&config).unwrap();
    let warnings = volume.store_manager().startup_warnings().join("\n");
    assert!(warnings.contains("deletes all of the volume's backups"), "{warnings}");
}

#[test]
fn a_volume_of_an_earlier_release_keeps_its_format_until_it_keeps_backups() {
    let fixture = Fixture::new();
    let config = Config { store_backup: BackupTimes::Never, ..fixture.config("first") };
    fixture.try_open(&config).unwrap().close().unwrap();
    std::fs::remove_file(config.data.join(KEEP_FILE)).unwrap();
    let format = || std::fs::read_to_string(config.data.join("FORMAT")).unwrap();
    let volume = fixture.open("first");
    fixture.back_up_and_remove(&volume, "gone");
    assert_eq!((fixture.listed().len(), fixture.objects().len()), (1, fixture.backups()));
    assert!(format().starts_with("nexus volume format 1\n"));
    volume.backups().unwrap().set_keep_policy(KeepPolicy::all_for(3600)).unwrap();
    let number = fixture.back_up_and_remove(&volume, "kept");
    volume.dir.format().allow_history().unwrap();
    assert!(format().starts_with("nexus volume format 3\n"));
    assert_eq!(fixture.read_at(number, "kept").unwrap(), b"kept");
}

#[test]
fn restoring_one_time_twice_keeps_what_was_written_between() {
    let fixture = Fixture::new();
    let first = fixture.back_up_and_remove(&fixture.open("first"), "first");
    let mut numbers = vec![(first, "first")];
    for name in ["second", "third"] {
        let options = RestoreOptions { at: Some(BackupChoice::Number(first)), ..RestoreOptions::default() };
        restore(&fixture.config(name), options, &mut |_| {}).unwrap();
        let volume = fixture.open(name);
        assert_eq!(read(&volume, "first").unwrap(), b"first");
        volume.reclaim().unwrap();
        numbers.push((fixture.back_up_and_remove(&volume, name), name));
    }
    for (number, name) in numbers {
        assert_eq!(fixture.read_at(number, name).unwrap(), name.as_bytes());
    }
}

#[test]
fn a_restored_copy_only_reads_the_added_stores_until_it_claims_them() {
    let fixture = Fixture::new();
    let original = fixture.open("first");
    let other = add_other(&fixture, &original);
    original.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
    write(&original, "shared", b"shared");
    flush(&original).unwrap();
    let copy = Fixture::new();
    let mut cp = std::process::Command::new("cp");
    assert!(cp.arg("-a").arg(fixture.dir.path().join("store")).arg(copy.dir.path()).status().unwrap().success());
    let state =
        || (std::fs::read(other.join("NEXUS")).unwrap(), std::fs::read_dir(other.join("blobs")).unwrap().count());
    let before = state();

    // The second restore reads from where the first has written.
    for name in ["second", "third"] {
        assert!(copy.restore(name).unwrap().notes.iter().any(|note| note.contains("store claim other")));
    }
    let volume = copy.open("third");
    assert_eq!(read(&volume, "shared").unwrap(), b"shared");
    remove(&volume, "shared");
    write(&volume, "own", b"own");
    flush(&volume).unwrap();
    volume.backups().unwrap().end_takeover().unwrap();
    volume.reclaim().unwrap();
    assert_eq!(state(), before);

    assert_eq!(volume.store_manager().claim("other", false).unwrap(), ["other"]);
    write(&volume, "claimed", b"claimed");
    flush(&volume).unwrap();
    assert_eq!((state().1, volume.state().conditions), (before.1 + 1, vec![]));
}

#[test]
fn a_store_is_removed_only_with_the_backups_that_need_it() {
    for has_time in [false, true] {
        let fixture = Fixture::new();
        let volume = fixture.open("first");
        if has_time {
            volume.backups().unwrap().set_keep_policy(KeepPolicy::all_for(3600)).unwrap();
        }
        let other = add_other(&fixture, &volume);
        volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
        let number = fixture.back_up_and_remove(&volume, "file");
        volume.placement_manager().set(&[FileId::ROOT], Some("default"), None).unwrap();
        let removed = volume.store_manager().remove("other");
        assert_eq!([removed.is_err(), fixture.listed().contains(&number), other.join("NEXUS").exists()], [has_time; 3]);
    }
}

#[test]
fn a_view_runs_no_key_command_that_the_backup_names() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    let ran = fixture.dir.path().join("ran");
    let source = format!("command:touch {}; echo k:{}", ran.display(), "0f".repeat(32)).parse().unwrap();
    let coding = Codec { key: Some(crate::config::KeyUse { source, mark: String::new() }), ..Codec::default() };
    let url = format!("file://{}/other", fixture.dir.path().display()).parse().unwrap();
    let other = StoreLocation { coding, url, endpoint: None, region: None, credentials: None };
    volume.store_manager().add("other", other, FsyncLevel::Store, StoreLimits::default(), true).unwrap();
    let number = fixture.back_up_and_remove(&volume, "file");
    std::fs::remove_file(&ran).unwrap();
    assert_eq!(fixture.read_at(number, "file").unwrap(), b"file");
    assert!(!ran.exists());
}

#[test]
fn of_the_backups_for_fsync_only_the_last_before_a_regular_one_is_kept() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    flush(&volume).unwrap();
    for name in ["one", "two", "three"] {
        write(&volume, name, b"content");
        volume.backups().unwrap().ensure().unwrap();
    }
    assert_eq!(fixture.listed(), [1, 4]);
    // The record on this disk lacks the last one.
    drop(volume);
    let volume = fixture.open("first");
    remove(&volume, "three");
    volume.gc.reclaim_own().unwrap();
    assert_eq!(fixture.read_at(4, "three").unwrap(), b"content");
}
