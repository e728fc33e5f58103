//! Tests of opening, closing and checking a volume.

use nexus_kernel::fs::{Caller, FsOptions, OpenOptions};
use nexus_kernel::{FileId, Zone};

use super::data_dir::Layout;
use super::*;
use crate::error::Error;
use crate::testing::{config, open, write};

#[cfg(feature = "cloud")]
mod scaling;

fn read(volume: &Volume, name: &[u8]) -> Vec<u8> {
    let attr = volume.fs().lookup(FileId::ROOT, name).unwrap();
    let handle = volume.fs().open(attr.node, OpenOptions::default()).unwrap();
    let mut data = vec![0; 1 << 20];
    let len = volume.fs().read(attr.node, handle, 0, &mut data).unwrap();
    data.truncate(len);
    volume.fs().release(attr.node, handle).unwrap();
    data
}

#[test]
fn a_closed_volume_can_be_opened_again_at_once_by_this_process() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    for round in 0..3u8 {
        let volume = open(&config);
        if round > 0 {
            assert_eq!(read(&volume, b"file"), vec![round - 1; 5000]);
            volume.fs().unlink(FileId::ROOT, b"file").unwrap();
        }
        write(&volume, b"file", &vec![round; 5000]);
        assert!(volume.state().problems.is_empty(), "{:?}", volume.state());
        volume.close().unwrap();
        assert!(volume.fs().unlink(FileId::ROOT, b"file").is_err(), "a closed volume accepts no changes");
    }
}

#[test]
fn acknowledged_writes_survive_without_a_close() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    write(&volume, b"file", b"content");
    drop(volume);
    assert_eq!(read(&open(&config), b"file"), b"content");
}

#[test]
fn a_check_finds_nothing_wrong_with_a_volume_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let volume = open(&config(dir.path()));
    for number in 0..20u8 {
        write(&volume, &[b'a' + number], &vec![number; 10_000]);
    }
    volume.fs().unlink(FileId::ROOT, b"a").unwrap();
    for deep in [false, true] {
        let report = volume.check(deep).unwrap();
        let damage: Vec<_> = report.findings.iter().filter(|finding| !finding.starts_with("note")).collect();
        assert!(damage.is_empty(), "{damage:?}");
        assert!(report.checked.contains("inodes"), "{}", report.checked);
    }
}

#[test]
fn a_volume_without_its_metastore_is_not_taken_for_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    open(&config).close().unwrap();
    let root_meta = Layout::of(&config.data).root_meta;
    std::fs::remove_file(&root_meta).unwrap();
    let data_dir = DataDir::open_or_create(&config.data, config.drivers, None).unwrap();
    let error = Volume::open(data_dir, &config, None, FsOptions::default()).err().unwrap();
    assert!(matches!(&error, Error::Damaged { problem, .. } if problem.contains("root.redb is missing")), "{error}");
    assert!(!root_meta.exists());
}

/// A share was interrupted after the zone was mounted, but before the directory's old contents were removed.
#[test]
fn the_old_contents_of_a_shared_directory_are_removed_at_the_next_start() {
    use nexus_kernel::command::NewKind;
    use nexus_kernel::model::MountTarget;
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    let shared = volume.fs().mknod(&Caller::ROOT, FileId::ROOT, b"shared", NewKind::Directory, 0o755).unwrap();
    volume.fs().mknod(&Caller::ROOT, shared.node, b"file", NewKind::Regular, 0o644).unwrap();
    let target = nexus_kernel::model::encode(&MountTarget::default()).unwrap().to_vec();
    let (name, now) = (b"shared"[..].into(), volume.engine.root.now());
    let mount = nexus_kernel::Command::MountZone { parent: nexus_kernel::Ino::ROOT, name, replace: true, target, now };
    volume.engine.root.propose(&mount).unwrap();
    let before = volume.engine.root.usage().unwrap().inodes;
    drop(volume);
    let volume = open(&config);
    volume.fs().reap_now().unwrap();
    assert_eq!(volume.engine.root.usage().unwrap().inodes, before - 1);
    assert!(volume.check(false).unwrap().findings.is_empty(), "{:?}", volume.check(false));
    // The directory is empty again.
    volume.fs().unmount_zone(FileId::ROOT, b"shared").unwrap();
    volume.fs().rmdir(FileId::ROOT, b"shared").unwrap();
}

/// Every file in or under `path`, with its content.
#[cfg(not(all(feature = "cloud", feature = "cluster")))]
fn files_in(path: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let Ok(entries) = std::fs::read_dir(path) else { return vec![(path.to_owned(), std::fs::read(path).unwrap())] };
    let mut files: Vec<_> = entries.flat_map(|entry| files_in(&entry.unwrap().path())).collect();
    files.sort();
    files
}

/// Creates a volume, adds `file` to its data directory, and checks that it is then refused and left unchanged.
#[cfg(not(all(feature = "cloud", feature = "cluster")))]
fn assert_refused(file: &str, text: &str, feature: &str) {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    open(&config).close().unwrap();
    let file = dir.path().join(file);
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(file, text).unwrap();
    let before = files_in(dir.path());
    for error in [
        crate::VolumeBuilder::with_config(config.clone()).open().err(),
        crate::check::offline(&config, true).err(),
        crate::repair::repair(&config, false).err(),
    ] {
        let error = error.unwrap().to_string();
        assert!(error.contains(&format!("the `{feature}` feature")), "{error}");
    }
    assert!(files_in(dir.path()) == before, "the volume was changed");
}

#[cfg(not(feature = "cluster"))]
#[test]
fn a_volume_with_zones_is_refused_without_the_cluster_feature() {
    assert_refused("zones/1/record", "", "cluster");
}

#[cfg(not(feature = "cloud"))]
#[test]
fn a_volume_with_an_added_store_is_refused_without_the_cloud_feature() {
    assert_refused("stores", "[[store]]\nid = 1\nname = \"other\"\nurl = \"memory://\"\n", "cloud");
}

#[cfg(not(feature = "cloud"))]
#[test]
fn no_volume_is_created_on_a_store_without_the_cloud_feature() {
    let dir = tempfile::tempdir().unwrap();
    let (data, store) = (Some(dir.path().join("data")), format!("file://{}/store", dir.path().display()).parse().ok());
    let config = crate::Settings { data, store, ..Default::default() }.resolve(&Default::default()).unwrap();
    let error = crate::VolumeBuilder::with_config(config).open().err().unwrap().to_string();
    assert!(error.contains("the `cloud` feature"), "{error}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn the_state_of_a_stalled_volume_is_available_and_says_so() {
    let data = tempfile::tempdir().unwrap();
    let volume = crate::testing::open(&crate::testing::config(data.path()));
    let stalled = || std::thread::scope(|scope| scope.spawn(|| volume.state()).join().unwrap());
    let held = volume.engine.root.replace_subtree(|| {
        let state = stalled();
        assert_eq!(
            state.conditions.iter().map(|found| found.kind).collect::<Vec<_>>(),
            [crate::state::ConditionKind::Stalled]
        );
        assert_eq!((state.problems.len(), state.zones.len()), (1, 1));
        Err(nexus_kernel::Error::Busy)
    });
    assert_eq!(held, Err(nexus_kernel::Error::Busy));
    assert_eq!(volume.state().conditions, []);
}
