//! Tests of immutable and append-only files and directories.

use super::{ROOT, Rig, USER};
use crate::Timestamp;
use crate::command::{AttrChange, NewKind, RangeOp, RenameMode, XattrMode};
use crate::error::{Error, Result};
use crate::fs::XattrFlags;
use crate::ids::FileId;
use crate::machine::required_version;
use crate::model::Protection;
use crate::ports::metastore::Metastore;

const IMMUTABLE: Protection = Protection { immutable: true, append_only: false };
const APPEND_ONLY: Protection = Protection { immutable: false, append_only: true };
const SET: XattrFlags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };

fn rename(rig: &Rig, from: (FileId, &str), to: (FileId, &str), mode: RenameMode) -> Result<()> {
    rig.fs.rename(from.0, from.1.as_bytes(), to.0, to.1.as_bytes(), mode, false)
}

fn assert_all_refused(results: &[Result<()>]) {
    for (index, result) in results.iter().enumerate() {
        assert_eq!(*result, Err(Error::NotPermitted), "change {index}");
    }
}

#[test]
fn a_protected_file_keeps_its_content_attributes_and_name() {
    for protection in [IMMUTABLE, APPEND_ONLY] {
        let rig = Rig::plain();
        let (file, other) = (rig.file(ROOT, "f"), rig.file(ROOT, "other"));
        rig.write(file, 0, b"keep");
        rig.write(other, 0, b"lose");
        rig.fs.setxattr(file, b"user.a", b"1", SET).unwrap();
        rig.fs.set_protection(file, protection).unwrap();
        let before = rig.fs.getattr(file).unwrap();
        let set = |change| rig.fs.setattr(&USER, file, &change).map(drop);
        let none = AttrChange::default();
        assert_all_refused(&[
            rig.fs.write(file, 0, 0, b"x", false).map(drop),
            rig.fs.write(file, 0, 9, b"x", false).map(drop),
            set(AttrChange { size: Some(0), ..none }),
            set(AttrChange { mode: Some(0o600), ..none }),
            set(AttrChange { uid: Some(5), ..none }),
            set(AttrChange { mtime: Some(Timestamp { sec: 1, nsec: 0 }), ..none }),
            rig.fs.fallocate(file, RangeOp::PunchHole, 0, 2),
            rig.fs.fallocate(file, RangeOp::ZeroRange, 0, 2),
            rig.fs.copy_file_range(other, 0, file, 0, 4).map(drop),
            rig.fs.setxattr(file, b"user.b", b"2", SET),
            rig.fs.removexattr(file, b"user.a"),
            rig.fs.link(file, ROOT, b"second").map(drop),
            rig.fs.unlink(ROOT, b"f"),
            rename(&rig, (ROOT, "f"), (ROOT, "moved"), RenameMode::Replace),
            rename(&rig, (ROOT, "other"), (ROOT, "f"), RenameMode::Replace),
            rename(&rig, (ROOT, "other"), (ROOT, "f"), RenameMode::Exchange),
        ]);
        assert_eq!(rig.fs.getattr(file), Ok(before));
        assert_eq!(rig.read(file, 0, 10), b"keep");
        rig.fs.set_protection(file, Protection::default()).unwrap();
        assert_eq!(rig.fs.unlink(ROOT, b"f"), Ok(()));
    }
}

#[test]
fn only_an_append_only_file_can_grow() {
    for (protection, expected) in [(IMMUTABLE, Err(Error::NotPermitted)), (APPEND_ONLY, Ok(()))] {
        let rig = Rig::plain();
        let file = rig.file(ROOT, "f");
        rig.write(file, 0, b"a");
        rig.fs.set_protection(file, protection).unwrap();
        assert_eq!(rig.fs.write(file, 0, 1, b"b", false).map(drop), expected);
        assert_eq!(rig.fs.append(file, 0, b"c", false).map(drop), expected);
        assert_eq!(rig.fs.fallocate(file, RangeOp::AllocateKeepSize, 0, 8192), expected);
        assert_eq!(rig.fs.set_times_to_now(file).map(drop), expected);
        assert_eq!(rig.read(file, 0, 10), if expected.is_ok() { &b"abc"[..] } else { b"a" });
    }
}

#[test]
fn a_protected_directory_keeps_its_entries() {
    for (protection, adding) in [(IMMUTABLE, Err(Error::NotPermitted)), (APPEND_ONLY, Ok(()))] {
        let rig = Rig::plain();
        let dir = rig.dir(ROOT, "d");
        let (inner, outer) = (rig.file(dir, "inner"), rig.file(ROOT, "outer"));
        rig.dir(dir, "sub");
        rig.fs.set_protection(dir, protection).unwrap();
        assert_all_refused(&[
            rig.fs.unlink(dir, b"inner"),
            rig.fs.rmdir(dir, b"sub"),
            rename(&rig, (dir, "inner"), (ROOT, "out"), RenameMode::Replace),
            rename(&rig, (ROOT, "outer"), (dir, "inner"), RenameMode::Replace),
            rename(&rig, (ROOT, "outer"), (dir, "inner"), RenameMode::Exchange),
            rename(&rig, (ROOT, "d"), (ROOT, "e"), RenameMode::Replace),
        ]);
        let made = rig.make(dir, "new", NewKind::Regular).map(|attr| attr.inode.protection());
        assert_eq!(made, adding.clone().map(|()| Protection::default()));
        assert_eq!(rig.fs.link(outer, dir, b"linked").map(drop), adding);
        assert_eq!(rename(&rig, (ROOT, "outer"), (dir, "moved"), RenameMode::Replace), adding);
        rig.write(inner, 0, b"files in it can still change");
    }
}

#[test]
fn a_newer_build_is_required_only_once_protection_is_used() {
    let rig = Rig::plain();
    let file = rig.file(ROOT, "f");
    let required = || required_version(&*rig.store.snapshot().unwrap());
    rig.fs.set_protection(file, Protection::default()).unwrap();
    assert_eq!(required(), Ok(10));
    rig.fs.set_protection(file, IMMUTABLE).unwrap();
    assert_eq!(required(), Ok(11));
}
