//! Tests of data directories that were copied while mounted, and are older than their stores.

use super::frozen_copy::{Snapshots, with_snapshots};
use super::*;

impl Fixture {
    fn outdated(&self, data: &str) -> Config {
        Settings { accept_outdated: true, ..self.settings(data) }.resolve(&Environment::default()).unwrap()
    }

    /// Copies a data directory as a disk backup would. The copy has the same claim as the original.
    fn copy(&self, snapshots: &Snapshots, from: &str, to: &str) {
        snapshots.copy(&self.dir.path().join(from), &self.dir.path().join(to));
    }

    /// Opens a volume while its store is offline, then brings the store back.
    fn open_during_outage(&self, data: &str) -> Volume {
        let (store, away) = (self.dir.path().join("store"), self.dir.path().join("away"));
        std::fs::rename(&store, &away).unwrap();
        let volume = self.open(data);
        std::fs::rename(&away, &store).unwrap();
        volume
    }
}

#[test]
fn an_outdated_copy_is_refused_without_accept_outdated() {
    with_snapshots(|snapshots| {
        let fixture = Fixture::new();
        let volume = fixture.open("first");
        write(&volume, "file", &[1; 10_000]);
        flush(&volume).unwrap();
        fixture.copy(snapshots, "first", "copy");
        write(&volume, "late", &[2; 10_000]);
        flush(&volume).unwrap();
        lose(volume);
        let error = fixture.try_open(&fixture.config("copy")).err().unwrap();
        assert!(matches!(&error, VolumeError::Refused(why) if why.message().contains("restore")), "{error}");
        let volume = fixture.try_open(&fixture.outdated("copy")).unwrap();
        assert_eq!((read(&volume, "file"), read(&volume, "late")), (Some(vec![1; 10_000]), None));
        volume.close().unwrap();
    });
}

#[test]
fn an_outdated_copy_deletes_nothing_in_a_store_without_backups() {
    with_snapshots(|snapshots| {
        let fixture = Fixture::new();
        let config = |data| Config { store_backup: BackupTimes::Never, ..fixture.config(data) };
        let volume = fixture.try_open(&config("first")).unwrap();
        let other = add_other(&fixture, &volume);
        volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
        write(&volume, "file", &[1; 10_000]);
        flush(&volume).unwrap();
        fixture.copy(snapshots, "first", "copy");
        write(&volume, "late", &[2; 10_000]);
        flush(&volume).unwrap();
        drop(volume);
        let error = fixture.try_open(&config("copy")).err().unwrap().to_string();
        assert!(error.contains("--accept-outdated") && error.contains(other.to_str().unwrap()), "{error}");
        assert_eq!(read(&fixture.try_open(&fixture.outdated("copy")).unwrap(), "file"), Some(vec![1; 10_000]));
    });
}

#[test]
fn an_outdated_copy_does_not_overwrite_an_object_with_its_open_segment() {
    with_snapshots(|snapshots| {
        let fixture = Fixture::new();
        let volume = fixture.open("first");
        write(&volume, "file", &[1; 10_000]);
        volume.sync().unwrap();
        fixture.copy(snapshots, "first", "copy");
        write(&volume, "late", &[2; 10_000]);
        flush(&volume).unwrap();
        lose(volume);
        let copy = fixture.open_during_outage("copy");
        assert!(flush(&copy).unwrap_err().to_string().contains("--accept-outdated"));
        assert!(copy.state().problems.iter().any(|problem| problem.contains("restore")), "{:?}", copy.state());
        lose(copy);
        fixture.restore("second").unwrap();
        assert_eq!(read(&fixture.open("second"), "late"), Some(vec![2; 10_000]));
    });
}

#[test]
fn an_outdated_copy_makes_no_backup_after_an_outage() {
    with_snapshots(|snapshots| {
        let fixture = Fixture::new();
        let volume = fixture.open("first");
        write(&volume, "file", &[1; 10_000]);
        flush(&volume).unwrap();
        fixture.copy(snapshots, "first", "copy");
        // No content, so that nothing but a backup is newer than the copy.
        write(&volume, "late", &[]);
        flush(&volume).unwrap();
        lose(volume);
        let copy = fixture.open_during_outage("copy");
        write(&copy, "new", &[3; 10_000]);
        let refused = flush(&copy).unwrap_err().to_string();
        assert!(refused.contains("restore"), "{refused}");
        assert!(copy.state().problems.iter().any(|problem| problem.contains("restore")), "{:?}", copy.state());
        lose(copy);
        fixture.restore("second").unwrap();
        assert_eq!(read(&fixture.open("second"), "late"), Some(Vec::new()));
    });
}
