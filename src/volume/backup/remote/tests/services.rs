//! Tests of the services' embedded database in the backups.

use std::os::unix::fs::PermissionsExt;

use nexus_kernel::ports::record_store::Value;

use super::*;
use crate::backup::{BackupChoice, RestoreOptions};

const SECRET: &[u8] = b"a record that an encrypted store must not show";

/// Adds `count` rows of 100 KB that do not compress.
fn insert(volume: &Volume, count: usize) {
    let records = volume.service_stores.records().unwrap();
    let inserted = records.transaction(&mut |transaction| {
        transaction.execute("CREATE TABLE IF NOT EXISTS t (body BLOB)", &[])?;
        for _ in 0..count {
            let body = SECRET.iter().copied().chain(std::iter::repeat_with(|| fastrand::u8(..)).take(100_000));
            transaction.execute("INSERT INTO t VALUES (?1)", &[Value::Blob(body.collect())])?;
        }
        Ok(())
    });
    inserted.unwrap();
}

fn rows(volume: &Volume) -> Vec<Vec<Value>> {
    volume.service_stores.records().unwrap().query("SELECT body FROM t ORDER BY rowid", &[]).unwrap()
}

fn stored_bytes(fixture: &Fixture) -> u64 {
    fixture.objects().iter().map(|path| path.metadata().unwrap().len()).sum()
}

#[test]
fn the_database_and_the_loaded_services_are_restored() {
    for fixture in [Fixture::new(), Fixture::encrypted()] {
        let volume = fixture.open("first");
        insert(&volume, 3);
        volume.back_up().unwrap();
        insert(&volume, 2);
        std::fs::write(volume.path().join("services/loaded"), "\n").unwrap();
        volume.back_up().unwrap();
        // A backup that leaves the database as it is.
        write(&volume, "file", b"data");
        flush(&volume).unwrap();
        let expected = rows(&volume);
        insert(&volume, 1);
        lose(volume);
        let shows_secret = |path: &PathBuf| std::fs::read(path).unwrap().windows(SECRET.len()).any(|at| at == SECRET);
        assert!(fixture.key.is_none() || !fixture.objects().iter().any(shows_secret));

        // A restore makes a new full backup, which must have the database too.
        fixture.restore("second").unwrap();
        fixture.restore("third").unwrap();
        let volume = fixture.open("third");
        let mode = |name| volume.path().join(name).metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("services"), mode("services/records.db")), (0o700, 0o600));
        assert_eq!(std::fs::read(volume.path().join("services/loaded")).unwrap(), b"\n");
        assert!(rows(&volume) == expected);
        assert_eq!(volume.check(true).unwrap().findings, Vec::<String>::new());
    }
}

#[test]
fn only_changed_parts_are_uploaded_also_after_a_restart() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    insert(&volume, 20);
    volume.back_up().unwrap();
    let full = stored_bytes(&fixture);
    assert!(full > 2_000_000, "{full}");
    insert(&volume, 0);
    volume.back_up().unwrap();
    assert_eq!(fixture.backups(), 1, "a transaction that changes nothing needs no backup");
    // The final backup takes this along.
    insert(&volume, 1);
    volume.close().unwrap();
    drop(volume);
    let volume = fixture.open("first");
    volume.back_up().unwrap();
    insert(&volume, 1);
    volume.back_up().unwrap();
    let added = stored_bytes(&fixture) - full;
    assert!((200_000..600_000).contains(&added), "{added}");
    let expected = rows(&volume);
    lose(volume);
    fixture.restore("second").unwrap();
    assert!(rows(&fixture.open("second")) == expected);
}

#[test]
fn a_change_to_the_database_alone_starts_a_periodic_backup() {
    let fixture = Fixture::new();
    let config = Config { store_backup: BackupTimes::Every(Duration::from_millis(10)), ..fixture.config("first") };
    let volume = fixture.try_open(&config).unwrap();
    for (count, at_least) in [(1, 100_000), (2, 300_000)] {
        insert(&volume, count);
        let is_stored = || {
            Ok(fixture.objects().iter().flat_map(|path| path.metadata()).map(|file| file.len()).sum::<u64>() > at_least)
        };
        nexus_harness::tool::wait_until("the rows are backed up", Duration::from_secs(60), is_stored).unwrap();
    }
    volume.close().unwrap();
}

#[test]
fn a_volume_without_services_gets_no_database() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    volume.back_up().unwrap();
    assert!(!volume.path().join("services").exists());
    lose(volume);
    fixture.restore("second").unwrap();
    assert!(!fixture.dir.path().join("second/services").exists());
}

#[test]
fn a_damaged_database_is_reported_and_does_not_hold_up_the_metadata() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    std::fs::create_dir(volume.path().join("services")).unwrap();
    std::fs::write(volume.path().join("services/records.db"), [b'x'; 8192]).unwrap();
    let error = volume.back_up().unwrap_err().to_string();
    assert!(error.contains("records.db") && !error.contains("fsck"), "{error}");
    assert_eq!(fixture.backups(), 1);
    volume.backups().unwrap().ensure().unwrap();
}

/// Backs a database up, damages it, and makes a full backup. Returns the volume, which keeps no earlier backups, the
/// number of the last backup with the database, and its rows.
fn back_up_with_damaged_database(fixture: &Fixture) -> (Volume, u64, Vec<Vec<Value>>) {
    let volume = fixture.open("first");
    volume.backups().unwrap().set_keep_policy(KeepPolicy::all_for(0)).unwrap();
    insert(&volume, 1);
    let expected = rows(&volume);
    volume.back_up().unwrap();
    volume.close().unwrap();
    let number = volume.backups().unwrap().list().pop().unwrap().number;
    let layout = Layout::of(volume.path());
    drop(volume);
    // A crash leaves no saved chain, so the next backup is full.
    std::fs::remove_file(&layout.backup).unwrap();
    std::fs::remove_dir_all(layout.services()).unwrap();
    std::fs::create_dir(layout.services()).unwrap();
    std::fs::write(layout.records(), [b'x'; 8192]).unwrap();
    let volume = fixture.open("first");
    volume.back_up().unwrap_err();
    (volume, number, expected)
}

fn completeness(volume: &Volume) -> Vec<bool> {
    volume.backups().unwrap().list().iter().map(|backup| backup.is_complete).collect()
}

#[test]
fn the_last_backup_with_the_database_stays_while_later_ones_lack_it() {
    let fixture = Fixture::new();
    let (mut volume, number, expected) = back_up_with_damaged_database(&fixture);
    assert_eq!(completeness(&volume), [true, false]);
    // A backup for an fsync does not look at the database, and after a remount it continues the same chain.
    for name in ["before", "after"] {
        write(&volume, name, b"content");
        volume.backups().unwrap().ensure().unwrap();
        assert_eq!(completeness(&volume), [true, false], "{name} the remount");
        volume.close().unwrap();
        drop(volume);
        volume = fixture.open("first");
    }
    lose(volume);
    let options = RestoreOptions { at: Some(BackupChoice::Number(number)), ..RestoreOptions::default() };
    restore(&fixture.config("second"), options, &mut |_| {}).unwrap();
    assert!(rows(&fixture.open("second")) == expected);
}

#[test]
fn backups_are_complete_again_once_the_damaged_database_is_removed_or_replaced() {
    for is_replaced in [false, true] {
        let fixture = Fixture::new();
        let (volume, _, _) = back_up_with_damaged_database(&fixture);
        std::fs::remove_dir_all(Layout::of(volume.path()).services()).unwrap();
        if is_replaced {
            insert(&volume, 1);
        }
        write(&volume, "file", b"content");
        flush(&volume).unwrap();
        assert_eq!(completeness(&volume), [true]);
    }
}
