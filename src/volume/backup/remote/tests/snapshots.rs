//! Snapshots and branches in the volume's format, its backups and its stores.

use nexus_kernel::command::{NewKind, RangeOp};
use nexus_zone::backup::read_header;

use super::*;

fn format_of(volume: &Volume) -> [String; 2] {
    let paths = [volume.path().join("FORMAT"), Layout::of(volume.path()).format_copy()];
    paths.map(|path| std::fs::read_to_string(path).unwrap().lines().next().unwrap().to_owned())
}

/// Opens a new volume that keeps only its newest backup, and so has the lowest format.
fn open_in_first_format(fixture: &Fixture, name: &str) -> Volume {
    let config = Config { store_backup: BackupTimes::Never, ..fixture.config(name) };
    fixture.try_open(&config).unwrap().close().unwrap();
    std::fs::remove_file(config.data.join(super::super::history::KEEP_FILE)).unwrap();
    fixture.open(name)
}

fn find(volume: &Volume, dir: FileId, path: &str) -> FileId {
    path.split('/').fold(dir, |dir, name| volume.fs().lookup(dir, name.as_bytes()).unwrap().node)
}

fn write_in(volume: &Volume, dir: FileId, name: &str, data: &[u8]) -> FileId {
    let fs = volume.fs();
    let (attr, handle) = fs.create(&Caller::ROOT, dir, name.as_bytes(), 0o644, OpenOptions::default()).unwrap();
    assert_eq!(fs.write(attr.node, handle, 0, data, false).unwrap(), data.len());
    fs.release(attr.node, handle).unwrap();
    attr.node
}

fn content(volume: &Volume, dir: FileId, path: &str) -> Vec<u8> {
    let mut data = vec![0; 1 << 20];
    let len = volume.fs().read(find(volume, dir, path), 0, 0, &mut data).unwrap();
    data[..len].to_vec()
}

fn delete(volume: &Volume, dir: FileId, name: &str) {
    let file = find(volume, dir, name);
    volume.fs().unlink(dir, name.as_bytes()).unwrap();
    volume.fs().forget(&[file]);
}

fn mkdir(volume: &Volume, name: &str) -> FileId {
    volume.fs().mknod(&Caller::ROOT, FileId::ROOT, name.as_bytes(), NewKind::Directory, 0o755).unwrap().node
}

fn assert_healthy(volume: &Volume) {
    let findings = volume.check(true).unwrap().findings;
    assert!(findings.iter().all(|finding| finding.starts_with("note")), "{findings:#?}");
}

fn live_bytes(volume: &Volume) -> u64 {
    volume.reclaim().unwrap();
    volume.state().content.live_bytes
}

#[test]
fn only_the_first_snapshot_raises_the_format() {
    let fixture = Fixture::new();
    let volume = open_in_first_format(&fixture, "data");
    let (file, gone) = (write_in(&volume, FileId::ROOT, "file", b"x"), mkdir(&volume, "gone"));
    volume.fs().rmdir(FileId::ROOT, b"gone").unwrap();
    for (dir, name) in [(FileId::ROOT, "a/b"), (file, "s"), (gone, "s")] {
        volume.snapshots().create(dir, Some(name)).unwrap_err();
        volume.snapshots().create_branch(Some(dir), name, None).unwrap_err();
    }
    assert_eq!(format_of(&volume), ["nexus volume format 1"; 2]);
    volume.snapshots().create(FileId::ROOT, Some("s")).unwrap();
    assert_eq!(format_of(&volume), ["nexus volume format 2"; 2]);
    volume.close().unwrap();
    let path = volume.path().join("FORMAT");
    drop(volume);
    std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace("format 2", "format 1")).unwrap();
    assert_eq!(format_of(&fixture.open("data")), ["nexus volume format 2"; 2], "opening raises it too");
}

#[test]
fn a_restore_brings_back_snapshots_and_branches() {
    let fixture = Fixture::new();
    let volume = open_in_first_format(&fixture, "lost");
    write(&volume, "old", &[1; 50_000]);
    flush(&volume).unwrap();
    volume.snapshots().create(FileId::ROOT, Some("s")).unwrap();
    volume.snapshots().create_branch(None, "b", Some(&"s".into())).unwrap();
    write_in(&volume, volume.snapshots().open_branch("b").unwrap().root(), "new", &[2; 30_000]);
    delete(&volume, FileId::ROOT, "old");
    flush(&volume).unwrap();
    volume.reclaim().unwrap();
    // 0.1.0 (de83ad5) parses this before it restores anything.
    let repository = &volume.backups().unwrap().parts.repository;
    let header = read_header(&mut repository.open(*repository.numbers().unwrap().last().unwrap()).unwrap()).unwrap();
    assert!(header.files[0].1.starts_with(b"nexus volume format 2\n"));
    lose(volume);

    assert_eq!(fixture.restore("new").unwrap().lossy, [""; 0]);
    let volume = fixture.open("new");
    assert_eq!(format_of(&volume), ["nexus volume format 3"; 2], "it keeps the backups of the previous owner");
    assert_eq!(live_bytes(&volume), 80_000);
    assert_healthy(&volume);
    assert_eq!(volume.snapshots().list(false).unwrap()[0].branches, 1, "the hold still matches");
    assert!(content(&volume, FileId::ROOT, ".snapshots/s/old") == [1; 50_000]);
    let branch = volume.snapshots().open_branch("b").unwrap();
    assert!(content(&volume, branch.root(), "old") == [1; 50_000]);
    assert!(content(&volume, branch.root(), "new") == [2; 30_000]);
    drop(branch);
    volume.snapshots().remove_branch("b").unwrap();
    volume.snapshots().remove(&"s".into(), false).unwrap();
    volume.backups().unwrap().end_takeover().unwrap();
    assert_eq!(live_bytes(&volume), 0);
    assert_eq!(fixture.objects().len(), fixture.backups());
}

#[test]
fn a_lost_metastore_is_rebuilt_with_its_snapshots() {
    let fixture = Fixture::new();
    let volume = fixture.open("data");
    write(&volume, "old", &[1; 5000]);
    volume.snapshots().create(FileId::ROOT, Some("s")).unwrap();
    delete(&volume, FileId::ROOT, "old");
    volume.close().unwrap();
    let metastore = Layout::of(volume.path()).root_meta;
    drop(volume);
    std::fs::remove_file(metastore).unwrap();
    let (report, check) = crate::volume::repair::repair(&fixture.config("data"), true).unwrap();
    assert!(report.repairs.len() == 1 && check.findings.is_empty(), "{report:?} {check:?}");
    assert!(content(&fixture.open("data"), FileId::ROOT, ".snapshots/s/old") == [1; 5000]);
}

#[test]
fn files_outside_the_directory_of_a_snapshot_are_freed() {
    let fixture = Fixture::new();
    let volume = fixture.open("data");
    let dir = mkdir(&volume, "dir");
    write_in(&volume, dir, "inside", &[1; 1000]);
    write(&volume, "outside", &[2; 500_000]);
    volume.snapshots().create(dir, Some("s")).unwrap();
    delete(&volume, FileId::ROOT, "outside");
    delete(&volume, dir, "inside");
    assert_eq!(live_bytes(&volume), 1000);
}

#[test]
fn a_store_that_only_snapshots_and_branches_use_can_be_removed() {
    let fixture = Fixture::new();
    let volume = fixture.open("data");
    let (stores, placement, dir) = (volume.store_manager(), volume.placement_manager(), mkdir(&volume, "dir"));
    let url = format!("file://{}", fixture.dir.path().join("other").display()).parse().unwrap();
    let other = StoreLocation { coding: Codec::default(), url, endpoint: None, region: None, credentials: None };
    stores.add("other", other, FsyncLevel::Store, StoreLimits::default(), true).unwrap();
    placement.set(&[dir], Some("other"), None).unwrap();
    let kept = write_in(&volume, dir, "kept", &[1; 40_000]);
    write_in(&volume, dir, "gone", &[2; 20_000]);
    volume.snapshots().create(dir, Some("s")).unwrap();
    volume.snapshots().create_branch(None, "b", Some(&"s".into())).unwrap();
    let branch = volume.snapshots().open_branch("b").unwrap();
    write_in(&volume, branch.root(), "new", &[3; 10_000]);
    delete(&volume, dir, "gone");
    flush(&volume).unwrap();

    let in_branch = ["kept", "gone", "new"].map(|name| find(&volume, branch.root(), name));
    let in_snapshot = find(&volume, dir, ".snapshots/s/kept");
    for file in [in_branch[0], in_snapshot] {
        assert!(placement.migrate(&[file], "default").unwrap_err().to_string().contains("in a snapshot or branch"));
    }
    assert!(placement.set(&[in_snapshot], Some("default"), None).unwrap_err().to_string().contains("in a snapshot"));
    placement.set(&[dir, kept], Some("default"), None).unwrap();
    assert_eq!(placement.migrate(&[kept], "default").unwrap().bytes, 40_000);
    let refusal = stores.remove("other").unwrap_err().to_string();
    assert!(refusal.contains("branch \"b\" has files that are placed there"), "{refusal}");
    assert_eq!(placement.set(&[&in_branch[..], &[branch.root()]].concat(), Some("default"), None).unwrap(), 4);
    stores.remove("other").unwrap();

    flush(&volume).unwrap();
    let state = volume.state().content;
    assert_eq!(state.blob_bytes + state.segment_bytes, 70_000, "shared bytes are stored once");
    let cache = volume.cache_manager();
    cache.evict(&in_branch).unwrap();
    assert_eq!(cache.warm(&in_branch, Default::default()).unwrap(), (70_000, None));
    let residency = cache.residency(&in_branch).unwrap();
    assert_eq!((residency.bytes, residency.cached, residency.only_here), (70_000, 70_000, 0));
    assert!(content(&volume, dir, ".snapshots/s/gone") == [2; 20_000]);
    assert!(content(&volume, branch.root(), "new") == [3; 10_000]);
    assert_healthy(&volume);
}

#[test]
fn fallocate_in_a_branch_leaves_the_reservations_of_its_zone_alone() {
    let fixture = Fixture::new();
    let volume = fixture.open("data");
    let file = write_in(&volume, FileId::ROOT, "file", b"x");
    volume.fs().fallocate(file, RangeOp::Allocate, 0, 1 << 20).unwrap();
    let held = || {
        let files = std::fs::read_dir(volume.path().join("reserved")).unwrap();
        files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>()
    };
    volume.snapshots().create_branch(Some(FileId::ROOT), "b", None).unwrap();
    let (branch, before) = (volume.snapshots().open_branch("b").unwrap(), held());
    let copy = find(&volume, branch.root(), "file");
    volume.fs().fallocate(copy, RangeOp::Allocate, 0, 8 << 20).unwrap();
    assert_eq!(held(), before);
    assert_eq!(volume.fs().fallocate(copy, RangeOp::Allocate, 0, 1 << 50), Err(Error::NoSpace));
    assert_healthy(&volume);
}

#[test]
#[cfg(feature = "cluster")]
fn a_snapshot_in_a_zone_raises_the_format_and_its_branch_is_checked() {
    let fixture = Fixture::new();
    let volume = open_in_first_format(&fixture, "data");
    volume.zone_manager().listen("127.0.0.1:0".parse().unwrap(), Vec::new()).unwrap();
    let dir = mkdir(&volume, "dir");
    write_in(&volume, dir, "file", &[1; 5000]);
    let zone = volume.zone_manager().sharing().share(dir, "zone", Default::default(), &|_| {}).unwrap().index();
    let top = FileId::new(zone, nexus_kernel::Ino::ROOT);
    assert_eq!(format_of(&volume), ["nexus volume format 1"; 2]);
    volume.snapshots().create(top, Some("s")).unwrap();
    assert_eq!(format_of(&volume), ["nexus volume format 2"; 2]);

    volume.snapshots().create_branch(None, "b", Some(&"s".into())).unwrap();
    let branch = volume.snapshots().open_branch("b").unwrap();
    let copy = find(&volume, branch.root(), "file");
    volume.fs().fallocate(copy, RangeOp::PunchHole, 1000, 1000).unwrap();
    write_in(&volume, branch.root(), "new", &[2; 3000]);
    delete(&volume, top, "file");
    assert_eq!(volume.cache_manager().residency(&[copy]).unwrap().bytes, 4000);
    assert_healthy(&volume);
    drop(branch);
    volume.close().unwrap();
    drop(volume);
    let (report, check) = crate::volume::repair::repair(&fixture.config("data"), true).unwrap();
    assert!(report.repairs.is_empty() && check.findings.is_empty(), "{report:?} {check:?}");
}
