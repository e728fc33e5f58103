//! Tests of backups that are damaged in the store.

use std::io::{Read, Write};

use nexus_content::checksum_transfer;

use super::*;
use crate::backup::RestoreOptions;

/// Makes a full and an incremental backup, and returns their objects.
fn two_backups(fixture: &Fixture) -> (Volume, Vec<PathBuf>) {
    let volume = fixture.open("first");
    for name in ["old", "new"] {
        write(&volume, name, name.as_bytes());
        flush(&volume).unwrap();
    }
    let mut objects = fixture.objects();
    objects.truncate(fixture.backups());
    assert_eq!(objects.len(), 2);
    (volume, objects)
}

fn flip(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[40] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[test]
fn scrub_finds_a_damaged_or_missing_backup_and_makes_it_again() {
    for (which, is_missing) in [(0, false), (1, false), (0, true), (1, true)] {
        let fixture = Fixture::new();
        let (volume, backups) = two_backups(&fixture);
        let damage = || volume.gc().scrub(BlobId::NONE).unwrap().damage;
        assert_eq!(damage(), [""; 0]);
        if is_missing {
            std::fs::remove_file(&backups[which]).unwrap();
        } else {
            flip(&backups[which]);
        }
        let found = damage();
        assert!(found.iter().any(|damage| damage.contains("made again, and is complete")), "{found:?}");
        let found = damage();
        assert!(matches!(&found[..], [earlier] if earlier.contains("Nothing is deleted")), "{found:?}");
        assert!(backups[1 - which].exists(), "the intact object is deleted");
        lose(volume);
        fixture.restore("second").unwrap();
        assert_eq!(read(&fixture.open("second"), "new").unwrap(), b"new");
    }
}

#[test]
fn only_a_salvage_goes_back_to_the_newest_intact_backup() {
    let fixture = Fixture::new();
    let (volume, backups) = two_backups(&fixture);
    lose(volume);
    flip(&backups[1]);
    let refused = fixture.restore("second").unwrap_err().to_string();
    assert!(refused.contains("--salvage"), "{refused}");
    let restored = restore(&fixture.config("second"), RestoreOptions { salvage: true, at: None }, &mut |_| {}).unwrap();
    assert!(restored.notes.iter().any(|note| note.contains("later backups are damaged")), "{restored:?}");
    let volume = fixture.open("second");
    assert_eq!((read(&volume, "old"), read(&volume, "new")), (Some(b"old".to_vec()), None));
}

#[test]
fn the_background_scrub_makes_a_damaged_backup_again() {
    let fixture = Fixture::new();
    let (volume, backups) = two_backups(&fixture);
    flip(&backups[0]);
    let mut policy = volume.gc().verify_policy();
    policy.scrub_interval = Duration::ZERO;
    volume.gc().set_verify_policy(policy);
    let until = Instant::now() + Duration::from_secs(60);
    while fixture.backups() == backups.len() {
        assert!(Instant::now() < until, "the damaged backup was not replaced");
        std::thread::sleep(Duration::from_millis(20));
    }
    volume.close().unwrap();
    lose(volume);
    fixture.restore("second").unwrap();
    assert_eq!(read(&fixture.open("second"), "old").unwrap(), b"old");
}

#[test]
fn content_that_was_damaged_in_the_store_is_not_served_after_a_restore() {
    let fixture = Fixture::new();
    let names = ["full", "incremental", "after a restart"];
    let content = |name: &str| name.repeat(10_000).into_bytes();
    let mut volume = fixture.open("first");
    for name in names {
        if name == "after a restart" {
            volume.close().unwrap();
            drop(volume);
            volume = fixture.open("first");
        }
        write(&volume, name, &content(name));
        flush(&volume).unwrap();
    }
    write(&volume, "intact", b"intact");
    flush(&volume).unwrap();
    lose(volume);
    for name in names {
        let has_file = |path: &PathBuf| std::fs::read(path).unwrap().starts_with(&content(name));
        flip(&fixture.objects().into_iter().find(has_file).unwrap());
    }
    // The second time, the backups are those of a restored volume.
    for data in ["second", "third"] {
        assert_eq!(fixture.restore(data).unwrap().notes, [""; 0]);
        let volume = fixture.open(data);
        assert_eq!(volume.gc().scrub(BlobId::NONE).unwrap().damage.len(), names.len());
        for name in names {
            let file = volume.fs().lookup(FileId::ROOT, name.as_bytes()).unwrap().node;
            assert!(volume.fs().read(file, 0, 0, &mut [0; 100]).is_err(), "{name} is served");
        }
        assert_eq!(read(&volume, "intact").unwrap(), b"intact");
        flush(&volume).unwrap();
        lose(volume);
    }
}

#[test]
fn known_damage_fails_no_more_bytes_after_a_restore() {
    let fixture = Fixture::new();
    let volume = fixture.open("first");
    let content = [[1; 8192], [2; 8192]].concat();
    write(&volume, "file", &content);
    flush(&volume).unwrap();
    let has_file = |path: &PathBuf| std::fs::read(path).unwrap() == content;
    flip(&fixture.objects().into_iter().find(has_file).unwrap());
    assert_eq!(volume.gc().scrub(BlobId::NONE).unwrap().damage.len(), 1);
    write(&volume, "makes a backup due", b"");
    flush(&volume).unwrap();
    lose(volume);
    fixture.restore("second").unwrap();
    let volume = fixture.open("second");
    let file = volume.fs().lookup(FileId::ROOT, b"file").unwrap().node;
    let mut half = [0; 8192];
    assert_eq!(volume.fs().read(file, 0, 8192, &mut half), Ok(8192));
    assert_eq!(half, [2; 8192]);
}

#[test]
fn an_unreadable_checksum_file_does_not_stop_the_backups() {
    let fixture = Fixture::new();
    let (volume, _) = two_backups(&fixture);
    let blob = checksum_transfer::sealed_blobs(&volume.engine.content).unwrap().first().unwrap().id;
    let path = checksum_transfer::path(volume.path(), blob);
    // The version follows the magic number.
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[8] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    volume.backups().unwrap().set_keep_policy(KeepPolicy::all_for(0)).unwrap();
    *volume.backups().unwrap().chain.lock() = Chain::default();
    flush(&volume).unwrap();
    assert_eq!(fixture.backups(), 1);
}

#[test]
fn a_backup_is_readable_up_to_its_damaged_frame() {
    let fixture = Fixture::encrypted();
    let volume = fixture.open("first");
    let repository = &volume.backups().unwrap().parts.repository;
    let mut bytes = vec![0; 1 << 20];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(&bytes).unwrap();
    repository.put(1000, file).unwrap();
    let object = fixture.objects().into_iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut stored = std::fs::read(&object).unwrap();
    stored[600 << 10] ^= 1;
    std::fs::write(object, stored).unwrap();

    let mut intact = Vec::new();
    assert!(repository.open(1000).unwrap().read_to_end(&mut intact).is_err());
    assert!(intact.len() >= 512 << 10 && bytes.starts_with(&intact), "{} bytes", intact.len());
}
