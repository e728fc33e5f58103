//! Tests of repairing a volume on a real disk.

use std::sync::Arc;

use nexus_drivers::disk::RealDisk;
use nexus_drivers::metastore::{RedbMetastore, RedbOptions};
use nexus_kernel::model::keys;
use nexus_kernel::ports::metastore::Metastore;
use nexus_kernel::{FileId, Ino, Table};

use super::*;
use crate::Volume;
use crate::testing::{config, open, write};

fn read(volume: &Volume, parent: FileId, name: &[u8]) -> Vec<u8> {
    let attr = volume.fs().lookup(parent, name).unwrap();
    let mut data = vec![0; 1 << 20];
    let len = volume.fs().read(attr.node, 0, 0, &mut data).unwrap();
    data.truncate(len);
    data
}

/// Deletes a file's directory entry from the metastore of a closed volume.
fn remove_dentry(config: &Config, ino: Ino) {
    let path = Layout::of(&config.data).root_meta;
    let metastore = RedbMetastore::open(Arc::new(RealDisk::new()), &path, RedbOptions::default()).unwrap();
    let mut key = None;
    let snapshot = metastore.snapshot().unwrap();
    snapshot
        .scan(Table::Dentry, &[], &[0xff; 17], &mut |at, value| {
            if nexus_kernel::model::decode::<nexus_kernel::model::Dentry>("dentry", value).unwrap().ino == ino {
                key = Some(nexus_kernel::ports::metastore::Key::from(at));
            }
            std::ops::ControlFlow::Continue(())
        })
        .unwrap();
    let batch = WriteBatch { expect: Vec::new(), writes: vec![(Table::Dentry, key.unwrap(), None)] };
    metastore.commit(&batch, Durability::Durable).unwrap();
}

/// Adds an orphan record without an inode to a closed volume. The next mount would delete it.
fn add_stray_orphan(config: &Config) {
    let path = Layout::of(&config.data).root_meta;
    let metastore = RedbMetastore::open(Arc::new(RealDisk::new()), &path, RedbOptions::default()).unwrap();
    let writes = vec![(Table::Orphan, keys::ino(Ino(4711)), Some(Vec::new().into()))];
    metastore.commit(&WriteBatch { expect: Vec::new(), writes }, Durability::Durable).unwrap();
}

#[test]
fn a_repair_fixes_the_volume_and_keeps_the_old_metastore() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    let lost = write(&volume, b"lost", b"its content");
    write(&volume, b"kept", b"other content");
    volume.close().unwrap();
    drop(volume);
    remove_dentry(&config, lost);
    // Changes that are only in the WAL, as after a crash, must survive the repair too.
    let volume = open(&config);
    write(&volume, b"later", b"only in the log");
    volume.sync().unwrap();
    drop(volume);
    add_stray_orphan(&config);

    let before = crate::check::offline(&config, true).unwrap();
    let damage = before.findings.iter().filter(|line| line.starts_with("damage")).count();
    assert!(damage >= 3, "{:?}", before.findings);
    let planned = dry_run(&config).unwrap();
    assert!(planned.backup.is_none() && planned.lossy.is_empty() && planned.repairs.len() >= 3, "{planned:?}");
    assert_eq!(crate::check::offline(&config, true).unwrap().findings, before.findings, "a dry run changes nothing");

    let (report, after) = repair(&config, true).unwrap();
    assert_eq!(report.repairs, planned.repairs, "a dry run reports what a repair does");
    assert_eq!(after.findings, Vec::<String>::new());
    let backup = report.backup.unwrap();
    let logged = fs::read_to_string(dir.path().join(LOG)).unwrap();
    assert!(logged.contains(&*backup.to_string_lossy()) && report.repairs.iter().all(|line| logged.contains(line)));

    // Restoring the copy before the next mount brings the same damage back.
    let original = Layout::of(dir.path()).root_meta;
    let repaired = fs::read(&original).unwrap();
    fs::copy(&backup, &original).unwrap();
    let undone = crate::check::offline(&config, false).unwrap();
    assert_eq!(undone.findings.iter().filter(|line| line.starts_with("damage")).count(), damage);
    fs::write(&original, repaired).unwrap();

    let volume = open(&config);
    let found = volume.fs().lookup(FileId::ROOT, b"lost+found").unwrap();
    assert_eq!(read(&volume, found.node, format!("#{lost}").as_bytes()), b"its content");
    assert_eq!(read(&volume, FileId::ROOT, b"kept"), b"other content");
    assert_eq!(read(&volume, FileId::ROOT, b"later"), b"only in the log");
    volume.close().unwrap();
    drop(volume);

    // A second repair has nothing to do, and makes no copy.
    let (second, _) = repair(&config, false).unwrap();
    assert!(second.repairs.is_empty() && second.backup.is_none(), "{second:?}");
}

#[test]
fn a_repair_lists_files_with_lost_content_and_keeps_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    for (name, byte) in [(&b"first"[..], 1), (b"second", 2)] {
        write(&volume, name, &[byte; 100_000]);
        volume.flush(None).unwrap();
    }
    volume.close().unwrap();
    drop(volume);
    let mut blobs = Vec::new();
    for shard in fs::read_dir(Layout::of(dir.path()).blobs).unwrap() {
        blobs.extend(fs::read_dir(shard.unwrap().path()).unwrap().map(|entry| entry.unwrap().path()));
    }
    blobs.sort();
    assert_eq!(blobs.len(), 2, "{blobs:?}");
    let content = fs::read(&blobs[0]).unwrap();
    fs::remove_file(&blobs[0]).unwrap();
    assert!(crate::check::offline(&config, false).unwrap().findings[0].contains("is missing"));
    let (report, after) = repair(&config, true).unwrap();
    let (gone, kept) = if content[0] == 1 { ("first", "second") } else { ("second", "first") };
    assert_eq!(report.lossy, [format!("/{gone}")]);
    assert!(after.findings.iter().all(|line| line.starts_with("note: ")), "{:?}", after.findings);
    let volume = open(&config);
    assert!(read(&volume, FileId::ROOT, kept.as_bytes()).iter().all(|byte| *byte != 0));
    let attr = volume.fs().lookup(FileId::ROOT, gone.as_bytes()).unwrap();
    assert_eq!(attr.inode.size, 100_000);
    let read = volume.fs().read(attr.node, 0, 0, &mut [0; 4096]);
    assert!(matches!(read, Err(nexus_kernel::Error::Io(_))), "{read:?}");
    assert!(volume.state().problems.concat().contains(gone));
    volume.reclaim().unwrap();
    volume.close().unwrap();
}

/// Flips a bit of `text` in the newest WAL segment.
fn damage_log(config: &Config, text: &[u8]) {
    let files = fs::read_dir(Layout::of(&config.data).log).unwrap().map(|entry| entry.unwrap().path());
    let newest = files.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    let at = bytes.windows(text.len()).position(|window| window == text).unwrap();
    bytes[at] ^= 1;
    fs::write(&newest, bytes).unwrap();
}

#[test]
fn a_damaged_wal_loses_only_the_changes_after_the_damage() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    write(&volume, b"first", b"its content");
    volume.close().unwrap();
    drop(volume);
    damage_log(&config, b"first");
    let refused = crate::check::offline(&config, false).unwrap_err().to_string();
    assert!(refused.contains("damaged") && refused.contains("--repair"), "{refused}");
    let (report, after) = repair(&config, true).unwrap();
    assert!(report.repairs.len() == 1 && report.repairs[0].contains("nothing is lost"), "{report:?}");
    assert_eq!(after.findings, Vec::<String>::new());

    let volume = open(&config);
    for name in [&b"second"[..], b"third", b"fourth"] {
        write(&volume, name, b"other content");
        volume.sync().unwrap();
    }
    // Simulate a crash: none of these files is in the metastore.
    drop(volume);
    damage_log(&config, b"third");
    assert!(crate::check::offline(&config, false).is_err());
    let planned = dry_run(&config).unwrap().repairs;
    assert!(planned[0].contains("are lost"), "{planned:?}");
    assert!(crate::check::offline(&config, false).is_err(), "a dry run changes nothing");
    let (report, after) = repair(&config, true).unwrap();
    assert_eq!(report.repairs, planned);
    assert!(after.findings.iter().all(|line| line.starts_with("note: ")), "{:?}", after.findings);
    let volume = open(&config);
    assert_eq!(read(&volume, FileId::ROOT, b"first"), b"its content");
    assert_eq!(read(&volume, FileId::ROOT, b"second"), b"other content");
    assert!(volume.fs().lookup(FileId::ROOT, b"fourth").is_err());
    write(&volume, b"fifth", b"more");
    volume.reclaim().unwrap();
    volume.close().unwrap();
    drop(volume);
    assert_eq!(crate::check::offline(&config, true).unwrap().findings, Vec::<String>::new());
}

#[test]
fn a_volume_in_use_is_not_touched() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let volume = open(&config);
    assert!(matches!(repair(&config, false), Err(Error::InUse { .. })));
    volume.close().unwrap();
}
