//! Tests of directories that zones are mounted on.

use std::time::Instant;

use parking_lot::Mutex;

use super::*;
use crate::command::{RenameMode, SmallBytes};
use crate::error::Error;
use crate::fs::{Consistency, InvalidationSink};
use crate::ids::{Ino, ZoneIndex};
use crate::model::{self, MountTarget};
use crate::vfs::{FileSystem as _, RequestContext};

fn mount(parent: Ino, name: &str, replace: bool) -> Command {
    let target = MountTarget { zone: [7; 16], name: "project".into(), addresses: vec!["a:1".into()] };
    let target = model::encode(&target).unwrap().to_vec();
    Command::MountZone { parent, name: SmallBytes::from(name.as_bytes()), replace, target, now: NOW }
}

const NOW: Timestamp = Timestamp { sec: 1, nsec: 0 };

fn unmount(parent: Ino, name: &str) -> Command {
    Command::UnmountZone { parent, name: SmallBytes::from(name.as_bytes()), now: NOW }
}

#[test]
fn a_mount_point_hides_its_entries_and_cannot_be_renamed_or_removed() {
    let rig = Rig::plain();
    let fs = &rig.fs;
    let zone = fs.router().zone(ZoneIndex(0)).unwrap();
    let dir = fs.mknod(&Caller::ROOT, FileId::ROOT, b"dir", NewKind::Directory, 0o755).unwrap();
    let sub = fs.mknod(&Caller::ROOT, dir.node, b"sub", NewKind::Directory, 0o755).unwrap();
    fs.mknod(&Caller::ROOT, sub.node, b"deep", NewKind::Regular, 0o644).unwrap();
    fs.mknod(&Caller::ROOT, dir.node, b"file", NewKind::Regular, 0o644).unwrap();
    assert_eq!(zone.propose(&mount(Ino::ROOT, "absent", false)).unwrap_err(), Error::NotFound);
    assert_eq!(zone.propose(&mount(Ino::ROOT, "dir", false)).unwrap_err(), Error::NotEmpty);
    zone.propose(&mount(Ino::ROOT, "dir", true)).unwrap();
    assert_eq!(zone.propose(&mount(Ino::ROOT, "dir", true)).unwrap_err(), Error::Busy);
    let seen = fs.lookup(FileId::ROOT, b"dir").unwrap();
    assert!(seen.node == dir.node && seen.inode.is_dir());
    assert_eq!(fs.lookup(dir.node, b"file").unwrap_err(), Error::Remote);
    assert_eq!(fs.opendir(&RequestContext::ROOT, dir.node).unwrap_err(), Error::Remote);
    let made = fs.mknod(&Caller::ROOT, dir.node, b"new", NewKind::Regular, 0o644);
    assert_eq!(made.unwrap_err(), Error::Remote);
    // A zone that failed to open gives EIO, but only at its own mount point.
    fs.router().set_closed(vec![Some([8; 16])]);
    assert_eq!(fs.lookup(dir.node, b"file").unwrap_err(), Error::Remote);
    for closed in [Some([7; 16]), None] {
        fs.router().set_closed(vec![closed]);
        assert!(matches!(fs.lookup(dir.node, b"file").unwrap_err(), Error::Io(_)), "{closed:?}");
        assert!(matches!(fs.opendir(&RequestContext::ROOT, dir.node).unwrap_err(), Error::Io(_)), "{closed:?}");
    }
    fs.router().set_closed(Vec::new());
    assert_eq!(fs.rmdir(FileId::ROOT, b"dir").unwrap_err(), Error::Busy);
    let moved = fs.rename(FileId::ROOT, b"dir", FileId::ROOT, b"other", RenameMode::Replace, false);
    assert_eq!(moved.unwrap_err(), Error::Busy);
    // Unmounting must not reveal the hidden entries.
    assert_eq!(zone.propose(&unmount(Ino::ROOT, "dir")).unwrap_err(), Error::Busy);
    let before = zone.usage().unwrap().inodes;
    assert_eq!(fs.empty_detached(ZoneIndex(0)), Ok(3));
    assert_eq!(fs.empty_detached(ZoneIndex(0)), Ok(0));
    fs.reap_now().unwrap();
    assert_eq!(zone.usage().unwrap().inodes, before - 3);
    zone.propose(&unmount(Ino::ROOT, "dir")).unwrap();
    assert_eq!(zone.propose(&unmount(Ino::ROOT, "dir")).unwrap_err(), Error::Invalid);
    assert_eq!(fs.lookup(dir.node, b"file").unwrap_err(), Error::NotFound);
    fs.rmdir(FileId::ROOT, b"dir").unwrap();
}

/// A sink whose client references one file.
struct RecordingSink {
    used: FileId,
    changed: Mutex<Vec<FileId>>,
    unnamed: Mutex<Vec<(FileId, Vec<u8>)>>,
    replacements: Mutex<usize>,
}

impl RecordingSink {
    fn register(rig: &Rig, used: FileId) -> Arc<RecordingSink> {
        let (changed, unnamed, replacements) = Default::default();
        let sink = Arc::new(RecordingSink { used, changed, unnamed, replacements });
        rig.fs.add_invalidation_sink(Arc::downgrade(&sink) as _);
        sink
    }
}

impl InvalidationSink for RecordingSink {
    fn zone(&self) -> ZoneIndex {
        ZoneIndex(0)
    }

    fn has(&self, file_id: FileId) -> bool {
        file_id == self.used
    }

    fn drain(&self, _until: Instant) -> bool {
        true
    }

    fn invalidate_attributes(&self, files: &[FileId]) {
        self.changed.lock().extend(files);
    }

    fn renamed(&self, _nodes: &[FileId]) {}

    fn invalidate_entry(&self, dir: FileId, name: &[u8]) {
        self.unnamed.lock().push((dir, name.to_vec()));
    }

    fn invalidate_all(&self) {
        *self.replacements.lock() += 1;
    }

    fn end_exclusive_caching(&self) {}
}

#[test]
fn detached_entries_are_invalidated_and_freed_unless_in_use() {
    let rig = Rig::caching();
    let dir = rig.dir(ROOT, "dir");
    let sub = rig.dir(dir, "sub");
    let (used, unknown) = (rig.file(dir, "used"), rig.file(sub, "unknown"));
    let client = RecordingSink::register(&rig, used);
    rig.fs.router().zone(ZoneIndex(0)).unwrap().propose(&mount(Ino::ROOT, "dir", true)).unwrap();
    assert_eq!(rig.fs.empty_detached(ZoneIndex(0)), Ok(3));
    rig.fs.reap_now().unwrap();
    for gone in [sub, unknown] {
        assert_eq!(rig.fs.getattr(gone), Err(Error::Stale), "freed without waiting for a forget");
    }
    assert_eq!(rig.fs.getattr(used).unwrap().inode.nlink, 0);
    let mut unnamed = client.unnamed.lock().clone();
    unnamed.sort_unstable();
    assert_eq!(unnamed, [(dir, b"sub".to_vec()), (dir, b"used".to_vec())]);
    assert_eq!(*client.changed.lock(), [dir]);
    rig.fs.forget(&[used]);
    rig.fs.reap_now().unwrap();
    assert_eq!(rig.fs.getattr(used), Err(Error::Stale));
}

#[test]
fn only_a_new_consistency_level_invalidates_the_caches() {
    let rig = Rig::caching();
    let client = RecordingSink::register(&rig, ROOT);
    rig.fs.set_consistency(Consistency::default());
    assert_eq!(*client.replacements.lock(), 0);
    rig.fs.set_consistency(Consistency::Strict);
    assert_eq!(*client.replacements.lock(), 1);
}
