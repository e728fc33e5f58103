//! Tests of the VFS over `NexusFs` on an in-memory metastore.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::*;
use crate::command::{NewKind, RenameMode, XattrMode};
use crate::conformance::file_system;
use crate::error::{Error, Result};
use crate::fs::testing::{TestClock, TestContent, TestMetastore};
use crate::fs::{Attr, FsOptions, InvalidationSink, LockRequest, NexusFs, XattrFlags};
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::model::{MountTarget, XATTR_ACL_ACCESS};
use crate::ports::direct_zone::DirectZone;
use crate::ports::zone::Zone;

const TOP: FileId = FileId::ROOT;
const ROOT: &RequestContext = &RequestContext::ROOT;
const ALICE: &RequestContext = &RequestContext::new(1000, 1000);
const BOB: &RequestContext = &RequestContext { groups: Groups::List(&[50]), ..RequestContext::new(1001, 1001) };

fn zone(content: &Arc<TestContent>) -> Arc<dyn Zone> {
    let store = Arc::new(TestMetastore::default());
    Arc::new(DirectZone::open_or_format(store, content.clone(), TestClock::new(), (0, 0)).unwrap())
}

fn volume_on(content: &Arc<TestContent>) -> Arc<NexusFs> {
    let options = FsOptions { caching_client: true, ..FsOptions::default() };
    Arc::new(NexusFs::with_zone(zone(content), content.clone(), options).unwrap())
}

fn volume() -> Arc<NexusFs> {
    volume_on(&TestContent::new())
}

fn checked() -> Arc<dyn FileSystem> {
    chain(volume(), &[&PermissionCheck])
}

/// Creates a file or directory as root, and gives it an owner, a group and a mode.
fn make(fs: &dyn FileSystem, dir: FileId, name: &str, kind: NewKind, (uid, gid, mode): (u32, u32, u32)) -> FileId {
    let file = fs.mknod(ROOT, dir, name.as_bytes(), kind, 0).unwrap().node;
    fs.setattr(ROOT, file, None, &SetAttr { uid: Some(uid), gid: Some(gid), ..SetAttr::default() }).unwrap();
    fs.setattr(ROOT, file, None, &SetAttr { mode: Some(mode), ..SetAttr::default() }).unwrap();
    file
}

fn mkdir(fs: &dyn FileSystem, dir: FileId, name: &str) -> FileId {
    make(fs, dir, name, NewKind::Directory, (0, 0, 0o755))
}

fn find(fs: &dyn FileSystem, path: &str, follow: Follow) -> Result<FileId> {
    walk(fs, ROOT, TOP, path.as_bytes(), follow).map(|found| found.id())
}

#[test]
fn the_volume_conforms() {
    file_system::run(&*volume(), TOP);
    file_system::run(&*checked(), TOP);
}

#[test]
fn the_mount_table_conforms_in_the_volume_in_zones_and_in_attached_file_systems() {
    let (content, attached) = (TestContent::new(), Arc::new(AttachedFileSystems::default()));
    let volume = volume_on(&content);
    let table: &dyn FileSystem = &MountTable::new(volume.clone(), attached.clone());
    let outer = mkdir(table, TOP, "outer");
    let (covered, inner) = (mkdir(table, outer, "bucket"), zone(&content));
    mkdir(table, outer, "zone");
    let target = MountTarget { zone: inner.info().id, name: "zone".into(), addresses: Vec::new() };
    volume.mount_zone(outer, b"zone", &target).unwrap();
    assert_eq!(find(table, "outer/zone/file", Follow::All), Err(Error::Remote), "the zone is not joined yet");
    let zone_root = FileId::new(volume.attach(inner).unwrap(), Ino::ROOT);
    let bucket_root = attached.attach(covered, self::volume()).unwrap();
    assert_eq!(attached.attach(covered, self::volume()), Err(Error::Busy));

    for (name, root) in [("zone", zone_root), ("bucket", bucket_root)] {
        assert_eq!(find(table, &format!("outer/{name}"), Follow::All), Ok(root));
        assert_eq!(table.lookup(ROOT, root, b"..").unwrap().node, outer);
        file_system::run(table, root);
        let moved = table.rename(ROOT, (root, b"case-0"), (outer, b"moved"), RenameMode::Replace, false);
        assert_eq!((moved, table.rmdir(ROOT, outer, name.as_bytes())), (Err(Error::CrossZone), Err(Error::Busy)));
    }
    file_system::run(table, TOP);
    let mut sink = |entry: crate::fs::DirEntry| {
        assert_eq!(entry.attr, None, "{:?} would hide what is mounted on it", entry.name);
        std::ops::ControlFlow::Continue(())
    };
    table.readdir(ROOT, outer, Handle::NONE, 0, true, &mut sink).unwrap();

    let rename_outer = || table.rename(ROOT, (TOP, b"outer"), (TOP, b"outer"), RenameMode::Replace, false);
    let pin = attached.pin(covered);
    assert_eq!(rename_outer(), Err(Error::Busy));
    drop(pin);
    assert_eq!(rename_outer(), Ok(()));

    volume.set_mount_read_only(true);
    assert_eq!(table.rmdir(ROOT, bucket_root, b"case-0"), Err(Error::ReadOnly));
    attached.detach(covered).unwrap();
    assert_eq!(table.getattr(ROOT, bucket_root, None), Err(Error::Stale));
    assert_eq!(find(table, "outer/bucket", Follow::All), Ok(covered));
}

#[test]
fn symbolic_links_are_followed_but_never_out_of_the_root() {
    let fs: &dyn FileSystem = &*volume();
    let jail = mkdir(fs, TOP, "jail");
    let dir = mkdir(fs, jail, "dir");
    let link = |name: &str, target: &str| {
        fs.mknod(ROOT, dir, name.as_bytes(), NewKind::Symlink(target.into()), 0o777).unwrap().node
    };
    let (up, _, _) = (link("up", "../../.."), link("absolute", "/dir"), link("loop", "loop"));
    let jailed = |path: &str| walk(fs, ROOT, jail, path.as_bytes(), Follow::All).map(|found| found.id());
    assert_eq!((jailed("dir/up"), jailed("dir/absolute"), jailed("dir/absolute/..")), (Ok(jail), Ok(dir), Ok(jail)));
    assert_eq!((jailed("dir/loop"), jailed("dir/up/jail")), (Err(Error::LinkLoop), Err(Error::NotFound)));
    assert_eq!(find(fs, "jail/dir/up", Follow::ExceptLast), Ok(up));
    assert_eq!(find(fs, "jail/dir/up/", Follow::ExceptLast), Ok(TOP));
    assert_eq!(find(fs, "jail/dir/up/jail", Follow::Never), Err(Error::NotDirectory));
    assert_eq!(find(fs, &"a/".repeat(2048), Follow::All), Err(Error::NameTooLong));
    assert!(matches!(walk_to_parent(fs, ROOT, TOP, b"jail/.."), Err(Error::Invalid)));
}

#[test]
fn layers_run_in_the_order_of_their_stages() {
    struct Named<'a>(Stage, &'a Mutex<Vec<Stage>>);
    impl Layer for Named<'_> {
        fn stage(&self) -> Stage {
            self.0
        }
        fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
            self.1.lock().insert(0, self.0);
            inner
        }
    }
    let outermost_first = Mutex::default();
    let layers =
        [Stage::Hooks, Stage::View, Stage::Audit, Stage::Authorization].map(|stage| Named(stage, &outermost_first));
    let base: Arc<dyn FileSystem> = volume();
    chain(base.clone(), &layers.each_ref().map(|layer| layer as &dyn Layer));
    assert_eq!(*outermost_first.lock(), [Stage::Audit, Stage::Authorization, Stage::Hooks, Stage::View]);
    assert!(Arc::ptr_eq(&chain(base.clone(), &[]), &base), "an empty chain costs nothing");
}

#[test]
fn modes_decide_by_owner_then_group_then_others() {
    let fs = &*checked();
    let can_read = |ctx, file| fs.open(ctx, file, OpenFlags::READ).is_ok();
    let unknown = &RequestContext { groups: Groups::OfProcess, ..RequestContext::new(7, 7) };
    for (mode, expected) in [
        (0o400, [true, false, false]),
        (0o040, [false, true, false]),
        (0o404, [true, false, false]),
        (0o044, [false, true, true]),
    ] {
        let file = make(fs, TOP, &mode.to_string(), NewKind::Regular, (1000, 50, mode));
        assert_eq!([ALICE, BOB, unknown].map(|ctx| can_read(ctx, file)), expected, "{mode:o}");
        assert!(can_read(ROOT, file));
        assert_eq!(
            fs.open(BOB, file, OpenFlags { truncate: true, ..OpenFlags::READ }).err(),
            Some(Error::AccessDenied)
        );
        let attr = fs.getattr(ROOT, file, None).unwrap();
        assert_eq!(check_access(fs, ROOT, &attr, Access::EXECUTE), Err(Error::AccessDenied));
    }
    let private = make(fs, TOP, "private", NewKind::Directory, (1000, 1000, 0o700));
    assert_eq!(fs.lookup(BOB, private, b"anything").err(), Some(Error::AccessDenied));
    assert_eq!(walk(fs, BOB, TOP, b"private/..", Follow::All).err(), Some(Error::AccessDenied));
    assert_eq!(fs.opendir(BOB, private), Err(Error::AccessDenied));
    assert_eq!(fs.create(BOB, TOP, b"new", 0o644, OpenFlags::WRITE).err(), Some(Error::AccessDenied));
    assert_eq!(fs.create(BOB, TOP, b"private", 0o644, OpenFlags::WRITE).err(), Some(Error::Exists));
    assert_eq!(fs.mknod(ALICE, private, b"disk", NewKind::BlockDevice(1), 0o600).err(), Some(Error::NotPermitted));
}

#[test]
fn an_acl_grants_up_to_its_mask() {
    let fs = &*checked();
    let file = make(fs, TOP, "file", NewKind::Regular, (0, 0, 0o600));
    // u::rw- u:1000:rw- g::--- g:50:-w- m::rw- o::r--
    let entries: [(u16, u16, u32); 6] = [(1, 6, 0), (2, 6, 1000), (4, 0, 0), (8, 2, 50), (0x10, 6, 0), (0x20, 4, 0)];
    let mut acl = 2u32.to_le_bytes().to_vec();
    acl.extend(
        entries
            .iter()
            .flat_map(|(tag, perm, id)| [&tag.to_le_bytes()[..], &perm.to_le_bytes(), &id.to_le_bytes()].concat()),
    );
    let flags = XattrFlags { mode: XattrMode::Set, kill_setgid: false };
    assert_eq!(fs.setxattr(ALICE, file, XATTR_ACL_ACCESS, &acl, flags), Err(Error::NotPermitted));
    fs.setxattr(ROOT, file, XATTR_ACL_ACCESS, &acl, flags).unwrap();
    let rights = |ctx| [OpenFlags::READ, OpenFlags::WRITE].map(|flags| fs.open(ctx, file, flags).is_ok());
    let other = &RequestContext::new(7, 7);
    assert_eq!([ALICE, BOB, other].map(rights), [[true, true], [false, true], [true, false]]);
    fs.setattr(ROOT, file, None, &SetAttr { mode: Some(0o644), ..SetAttr::default() }).unwrap();
    assert_eq!([ALICE, BOB].map(rights), [[true, false], [false, false]]);
}

#[test]
fn only_the_owner_changes_attributes_and_removes_from_a_sticky_directory() {
    let fs = &*checked();
    let tmp = make(fs, TOP, "tmp", NewKind::Directory, (0, 0, 0o1777));
    let file = make(fs, tmp, "file", NewKind::Regular, (1000, 50, 0o660));
    let set = |ctx, change: SetAttr| fs.setattr(ctx, file, None, &change).map(|attr: Attr| attr.inode.mode);
    let none = SetAttr::default();
    assert_eq!(set(BOB, SetAttr { mode: Some(0o777), ..none }), Err(Error::NotPermitted));
    assert_eq!(set(BOB, SetAttr { mtime: Some(SetTime::At(Default::default())), ..none }), Err(Error::NotPermitted));
    assert_eq!(set(BOB, SetAttr::TOUCH), Ok(0o660));
    assert_eq!(set(ALICE, SetAttr { uid: Some(1001), ..none }), Err(Error::NotPermitted));
    assert_eq!(set(ALICE, SetAttr { gid: Some(51), ..none }), Err(Error::NotPermitted));
    assert_eq!(set(ALICE, SetAttr { mode: Some(0o6770), ..none }), Ok(0o4770), "she is not in the group");
    assert_eq!(fs.link(BOB, file, tmp, b"link").err(), Some(Error::NotPermitted));
    assert_eq!(set(BOB, SetAttr { size: Some(0), ..none }), Ok(0o770), "a change by a user clears setuid");
    assert_eq!(fs.unlink(BOB, tmp, b"file"), Err(Error::NotPermitted));
    make(fs, tmp, "bobs", NewKind::Regular, (1001, 50, 0o600));
    assert_eq!(fs.rename(BOB, (tmp, b"bobs"), (tmp, b"file"), RenameMode::Replace, false), Err(Error::NotPermitted));
    assert_eq!(fs.unlink(ALICE, tmp, b"file"), Ok(()));
}

#[test]
fn a_handle_serves_only_its_session_its_file_and_its_access_mode() {
    let volume = volume();
    let (one, two) = (chain(volume.clone(), &[&PermissionCheck]), chain(volume.clone(), &[&PermissionCheck]));
    let [file, secret] = ["file", "secret"].map(|name| make(&*one, TOP, name, NewKind::Regular, (0, 0, 0o644)));
    let handle = one.open(ALICE, file, OpenFlags::READ).unwrap().handle;
    assert_eq!(one.write(ALICE, file, handle, Position::At(0), b"x"), Err(Error::BadHandle));
    assert_eq!(one.read(ALICE, secret, handle, 0, &mut [0]), Err(Error::BadHandle));
    assert_eq!(one.read(ALICE, file, Handle::NONE, 0, &mut [0]), Err(Error::BadHandle));
    assert_eq!(two.release(ALICE, file, handle), Err(Error::BadHandle));
    assert!(volume.is_open(file));
    drop(one);
    assert!(!volume.is_open(file), "the end of a session closes its files");
}

#[test]
fn each_handle_in_a_table_is_released_once() {
    let (fs, table): (&dyn FileSystem, _) = (&*volume(), HandleTable::default());
    let open = |file, flags| OpenFile { file: FileId(file), flags, is_dir: false };
    assert!(table.insert(Handle(1), open(10, OpenFlags::WRITE)) && table.insert(Handle(2), open(10, OpenFlags::READ)));
    assert!(table.is_open_for_writing(FileId(10)) && !table.is_open(FileId(1)));
    assert!(table.remove(Handle(1)).is_some() && table.remove(Handle(1)).is_none());
    assert!(table.is_open(FileId(10)) && !table.is_open_for_writing(FileId(10)) && !table.is_closed());
    table.close_all(fs);
    assert!(table.is_closed() && table.remove(Handle(2)).is_none());
    assert!(!table.insert(Handle(3), open(10, OpenFlags::READ)));
}

#[test]
fn fsync_reports_lost_writes() {
    let volume = volume();
    let fs: &dyn FileSystem = &*volume;
    let (attr, opened) = fs.create(ROOT, TOP, b"file", 0o644, OpenFlags::WRITE).unwrap();
    volume.record_writeback_errors(ZoneIndex(0), &[attr.node.ino()]);
    assert!(matches!(fs.fsync(ROOT, attr.node, opened.handle, false), Err(Error::Io(_))));
    assert_eq!(fs.fsync(ROOT, attr.node, opened.handle, false), Ok(()));
}

#[test]
fn two_waiters_that_block_each_other_get_a_deadlock_error() {
    let (locks, file) = (LocalLocks::default(), FileId(5));
    let byte = |owner, at| LockRequest { owner, flock: false, pid: 0, exclusive: true, start: at, end: at };
    [1, 2].into_iter().for_each(|owner| locks.lock(ROOT, file, Handle(owner), &byte(owner, owner), false).unwrap());
    let contend = |owner| {
        let result = locks.lock(ROOT, file, Handle(owner), &byte(owner, 3 - owner), true);
        locks.release(file, Handle(owner));
        result
    };
    let results = std::thread::scope(|scope| {
        [1, 2].map(|owner| scope.spawn(move || contend(owner))).map(|thread| thread.join().unwrap())
    });
    assert!(results.contains(&Ok(())) && results.contains(&Err(Error::Deadlock)), "{results:?}");
}

/// A mount that records invalidations and holds one file.
#[derive(Default)]
struct Recorder {
    seen: Mutex<Vec<String>>,
    held: Mutex<Option<FileId>>,
}

impl InvalidationSink for Recorder {
    fn zone(&self) -> ZoneIndex {
        ZoneIndex(0)
    }
    fn has(&self, file: FileId) -> bool {
        *self.held.lock() == Some(file)
    }
    fn drain(&self, _: Instant) -> bool {
        true
    }
    fn invalidate_attributes(&self, _: &[FileId]) {}
    fn renamed(&self, _: &[FileId]) {}
    fn invalidate_entry(&self, _: FileId, _: &[u8]) {}
    fn invalidate_all(&self) {}
    fn end_exclusive_caching(&self) {}
    fn invalidate(&self, change: &Invalidation<'_>) {
        self.seen.lock().push(format!("{change:?}"));
    }
}

#[test]
fn mounts_have_their_own_settings_and_hear_of_each_others_changes() {
    let (first, recorder) = (volume(), Arc::new(Recorder::default()));
    first.add_invalidation_sink(Arc::downgrade(&recorder) as _);
    let second = first.new_mount();
    let (one, two): (&dyn FileSystem, &dyn FileSystem) = (&*first, &second);
    let file = one.mknod(ROOT, TOP, b"file", NewKind::Regular, 0o644).unwrap().node;
    first.set_mount_read_only(true);
    assert_eq!(one.unlink(ROOT, TOP, b"file"), Err(Error::ReadOnly));
    assert_eq!(one.open(ROOT, file, OpenFlags::WRITE), Err(Error::ReadOnly));

    *recorder.held.lock() = Some(file);
    two.write(ROOT, file, Handle::NONE, Position::At(3), b"ab").unwrap();
    two.unlink(ROOT, TOP, b"file").unwrap();
    let expected =
        [Invalidation::Content(file, 3..5), Invalidation::Entry { dir: TOP, name: b"file", previous: Some(file) }];
    assert_eq!(*recorder.seen.lock(), expected.map(|change| format!("{change:?}")));

    two.forget(file, 1);
    first.reap_now().unwrap();
    assert!(one.getattr(ROOT, file, None).is_ok(), "the first mount still holds it");
    *recorder.held.lock() = None;
    one.forget(file, 1);
    first.reap_now().unwrap();
    assert_eq!(one.getattr(ROOT, file, None), Err(Error::Stale));
}
