//! Data folders that were copied while they were mounted, and are older than what their stores have.

use super::frozen_copy::{Snapshots, with_snapshots};
use super::*;

impl Place {
    fn outdated(&self, data: &str) -> Config {
        Settings { accept_outdated: true, ..self.settings(data) }.resolve(&Environment::default()).unwrap()
    }

    /// As somebody does who backs up disks, and never mounts: no claim tells the two apart.
    fn copy(&self, snapshots: &Snapshots, from: &str, to: &str) {
        snapshots.copy(&self.dir.path().join(from), &self.dir.path().join(to));
    }

    /// The store is back once the volume is open.
    fn open_while_away(&self, data: &str) -> Volume {
        let (store, away) = (self.dir.path().join("store"), self.dir.path().join("away"));
        std::fs::rename(&store, &away).unwrap();
        let volume = self.open(data);
        std::fs::rename(&away, &store).unwrap();
        volume
    }
}

#[test]
fn an_old_copy_of_the_data_folder_is_refused_unless_it_is_meant() {
    with_snapshots(|snapshots| {
        let place = Place::new();
        let volume = place.open("first");
        write(&volume, "file", &[1; 10_000]);
        flush(&volume).unwrap();
        place.copy(snapshots, "first", "copy");
        write(&volume, "late", &[2; 10_000]);
        flush(&volume).unwrap();
        lose(volume);
        let error = place.try_open(&place.config("copy")).err().unwrap();
        assert!(matches!(&error, VolumeError::Setting { problem, .. } if problem.contains("restore")), "{error}");
        let volume = place.try_open(&place.outdated("copy")).unwrap();
        assert_eq!((read(&volume, "file"), read(&volume, "late")), (Some(vec![1; 10_000]), None));
        volume.close().unwrap();
    });
}

#[test]
fn an_old_copy_deletes_nothing_in_a_store_that_has_no_backups() {
    with_snapshots(|snapshots| {
        let place = Place::new();
        let config = |data| Config { store_backup: BackupTimes::Never, ..place.config(data) };
        let volume = place.try_open(&config("first")).unwrap();
        let other = add_other(&place, &volume);
        volume.placement_manager().set(&[FileId::ROOT], Some("other"), None).unwrap();
        write(&volume, "file", &[1; 10_000]);
        flush(&volume).unwrap();
        place.copy(snapshots, "first", "copy");
        write(&volume, "late", &[2; 10_000]);
        flush(&volume).unwrap();
        drop(volume);
        let error = place.try_open(&config("copy")).err().unwrap().to_string();
        assert!(error.contains("--accept-outdated") && error.contains(other.to_str().unwrap()), "{error}");
        assert_eq!(read(&place.try_open(&place.outdated("copy")).unwrap(), "file"), Some(vec![1; 10_000]));
    });
}

#[test]
fn an_old_copy_replaces_no_object_by_a_segment_that_was_open_when_it_was_made() {
    with_snapshots(|snapshots| {
        let place = Place::new();
        let volume = place.open("first");
        write(&volume, "file", &[1; 10_000]);
        volume.sync().unwrap();
        place.copy(snapshots, "first", "copy");
        write(&volume, "late", &[2; 10_000]);
        flush(&volume).unwrap();
        lose(volume);
        let copy = place.open_while_away("copy");
        assert!(flush(&copy).unwrap_err().to_string().contains("--accept-outdated"));
        assert!(copy.state().problems.iter().any(|problem| problem.contains("restore")), "{:?}", copy.state());
        lose(copy);
        place.restore("second").unwrap();
        assert_eq!(read(&place.open("second"), "late"), Some(vec![2; 10_000]));
    });
}

#[test]
fn an_old_copy_makes_no_backup_once_a_store_is_back_that_was_away() {
    with_snapshots(|snapshots| {
        let place = Place::new();
        let volume = place.open("first");
        write(&volume, "file", &[1; 10_000]);
        flush(&volume).unwrap();
        place.copy(snapshots, "first", "copy");
        // No content, so that nothing but a backup is newer than the copy.
        write(&volume, "late", &[]);
        flush(&volume).unwrap();
        lose(volume);
        let copy = place.open_while_away("copy");
        write(&copy, "new", &[3; 10_000]);
        let refused = flush(&copy).unwrap_err().to_string();
        assert!(refused.contains("restore"), "{refused}");
        assert!(copy.state().problems.iter().any(|problem| problem.contains("restore")), "{:?}", copy.state());
        lose(copy);
        place.restore("second").unwrap();
        assert_eq!(read(&place.open("second"), "late"), Some(Vec::new()));
    });
}
