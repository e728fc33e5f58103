//! The newest backup is whole and as recent as the user has asked for, also on a slow link and after a reboot.

use super::*;

fn collect(volume: &Volume) -> Result<()> {
    let config = nexus_content::ReclaimConfig { drop_grace_ms: 0, ..crate::volume::tuning::reclaim_config() };
    volume.engine.reclaimer(config).collect_all().map(drop)
}

/// Begins a backup of `name`, deletes that file before any of it is uploaded, and then calls `go_on`.
fn delete_during_backup(volume: &Volume, name: &str, go_on: impl FnOnce()) -> Result<()> {
    // Only the test uploads, as late as a slow link would.
    volume.gc.stop();
    write(volume, name, &[1; 300_000]);
    let backups = volume.backups().unwrap();
    std::thread::scope(|scope| {
        let backup = scope.spawn(|| backups.make(&Stop::after(Duration::from_secs(60))));
        let is_waiting = || Ok(!backups.late(Duration::ZERO).is_empty());
        nexus_harness::tool::wait_until("the backup waits", Duration::from_secs(60), is_waiting).unwrap();
        remove(volume, name);
        volume.fs().reap_now().unwrap();
        go_on();
        backup.join().unwrap()
    })
}

#[test]
fn a_backup_has_the_version_that_was_deleted_before_its_upload() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    delete_during_backup(&volume, "checkpoint", || collect(&volume).unwrap()).unwrap();
    collect(&volume).unwrap();
    lose(volume);
    assert!(fixture.restore("second").unwrap().lossy.is_empty());
    assert!(read(&fixture.open("second"), "checkpoint") == Some(vec![1; 300_000]));
}

#[test]
fn deleting_frees_the_disk_while_a_backup_waits_for_a_store_that_is_down() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    let disk = add_other(&fixture, &volume);
    volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
    std::fs::rename(&disk, disk.with_extension("away")).unwrap();
    let backup = delete_during_backup(&volume, "large", || {
        collect(&volume).unwrap_err();
        collect(&volume).unwrap_err();
        assert_eq!(volume.engine.content.unsealed_bytes(u64::MAX), 0);
    });
    backup.unwrap();
}

#[test]
fn a_backup_that_lacks_deleted_content_is_never_stored() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    let deleted = (BlobId::new(volume.identity().writer, 1 << 30), 1);
    assert_eq!(volume.backups().unwrap().await_content(&[deleted], &Stop::default()), Ok(false));
}

#[test]
fn deleted_content_of_an_offline_added_store_holds_up_no_backup() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    add_other(&fixture, &volume);
    volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
    volume.gc.stop();
    write(&volume, "file", &[1; 10_000]);
    let in_state = blobs(&volume);
    remove(&volume, "file");
    volume.fs().reap_now().unwrap();
    let backups = volume.backups().unwrap();
    assert_eq!(backups.await_content(&in_state, &Stop::default()), Ok(false));
    backups.late.lock().insert(StoreId(1), Lag { is_unreachable: true, ..Lag::now() });
    assert_eq!(backups.await_content(&in_state, &Stop::default()), Ok(true));
}

#[test]
fn more_frequent_backups_outlast_a_remount_and_a_restore() {
    let fixture = Fixture::new();
    let config = |data, store_backup| {
        Settings { store_backup, ..fixture.settings(data) }.resolve(&Environment::default()).unwrap()
    };
    for times in [BackupTimes::Every(Duration::from_secs(5)), BackupTimes::default(), BackupTimes::Fsync] {
        fixture.try_open(&config("first", Some(times))).unwrap().close().unwrap();
        assert_eq!(config("first", None).store_backup, times);
    }
    fixture.restore("second").unwrap();
    assert_eq!(config("second", None).store_backup, BackupTimes::Fsync);

    std::fs::write(fixture.dir.path().join("second/store.settings"), "--store-ba").unwrap();
    let error = fixture.try_open(&config("second", None)).err().unwrap().to_string();
    assert!(error.contains("store.settings is damaged"), "{error}");
}

#[test]
fn a_setting_that_returns_to_its_default_is_reported_once() {
    let fixture = Fixture::new();
    let warnings = |settings: Settings| {
        let volume = fixture.try_open(&settings.resolve(&Environment::default()).unwrap()).unwrap();
        volume.close().unwrap();
        volume.store_manager().startup_warnings().join("\n")
    };
    let store_cache = Some(ByteSize(1 << 30));
    assert_eq!(
        warnings(Settings { store_cache, store_fsync: Some(FsyncLevel::Local), ..fixture.settings("data") }),
        ""
    );
    let by_name = || Settings { store_backup: None, ..fixture.settings("data") };
    let said = warnings(by_name());
    for flag in ["--store-backup", "--store-fsync local", "--store-cache 1 GiB"] {
        assert!(said.contains(flag), "{said}");
    }
    assert_eq!(warnings(by_name()), "");
}
