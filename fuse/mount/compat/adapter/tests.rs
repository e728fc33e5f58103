//! Tests of [`super`]: FUSE operations against a real volume, without a mount.

use std::collections::BTreeMap;

use nexus::Volume;
use nexus::config::{ByteSize, Environment, Settings};
use nexus::data_dir::DataDir;
use nexus_fuse_transport::{SetTime, Time};
use nexus_kernel::ZoneIndex;
use nexus_kernel::fs::FsOptions;
use nexus_kernel::model::XATTR_ACL_ACCESS;
use tempfile::TempDir;

use super::*;
use crate::adapter::Ownership;

const ALICE: Caller = Caller { uid: 1000, gid: 1000, umask: 0o022 };

/// A request header for Alice, from a process with no supplementary groups.
fn alice() -> Header {
    Header::of(1000, 1000, 0)
}

fn range(length: u64, mode: u32) -> Fallocate {
    Fallocate { handle: 0, offset: 0, length, mode }
}

struct Rig {
    volume: Volume,
    _folder: TempDir,
}

impl Rig {
    fn new() -> Rig {
        let folder = tempfile::tempdir().unwrap();
        let settings = Settings {
            data: Some(folder.path().join("data")),
            memory: Some(ByteSize(64 << 20)),
            ..Settings::default()
        };
        let config = settings.resolve(&Environment::default()).unwrap();
        let data = DataDir::open_or_create(&config.data, config.drivers, None).unwrap();
        let options = FsOptions { caching_client: true, ..FsOptions::default() };
        Rig { volume: Volume::open(data, &config, options).unwrap(), _folder: folder }
    }

    fn adapter(&self, root: FileId, owner: Ownership) -> Adapter {
        let view = View { root, owner, coherence: Coherence::Sole };
        Adapter::new(self.volume.fs().clone(), view, AdapterOptions::default())
    }

    fn plain(&self) -> Adapter {
        self.adapter(FileId::ROOT, Ownership::default())
    }
}

/// A file with some bytes, of `mode`, that belongs to root and group 50.
fn file(adapter: &Adapter, name: &[u8], mode: u32) -> u64 {
    let (stat, handle) = adapter.create((&Caller::ROOT, 0), 1, name, 0o600, 0o2, false).unwrap();
    assert_eq!(adapter.write(&Header::default(), stat.ino, handle, 0, &[7; 10_000], false), Ok(10_000));
    adapter.release(stat.ino, handle).unwrap();
    set(adapter, stat.ino, SetAttr { gid: Some(50), ..SetAttr::default() });
    set(adapter, stat.ino, SetAttr { mode: Some(mode), ..SetAttr::default() });
    stat.ino
}

fn set(adapter: &Adapter, node: u64, change: SetAttr) -> Attr {
    adapter.setattr(&Header::default(), node, &change).unwrap()
}

fn permissions(adapter: &Adapter, node: u64) -> u32 {
    adapter.getattr(node).unwrap().mode & 0o7777
}

fn listing(adapter: &Adapter, node: u64) -> BTreeMap<Vec<u8>, u64> {
    let (mut names, mut cookie) = (BTreeMap::new(), 0);
    loop {
        let before = cookie;
        let mut sink = |entry: &DirEntry, id: u64, _: Option<Attr>| {
            cookie = entry.cookie;
            names.insert(entry.name.to_vec(), id);
            ControlFlow::Continue(())
        };
        adapter.list(node, before, true, &mut sink).unwrap();
        if cookie == before {
            return names;
        }
    }
}

#[test]
fn a_subdirectory_is_a_root_of_its_own() {
    let rig = Rig::new();
    let whole = rig.plain();
    let dir = whole.mkdir(&Caller::ROOT, 1, b"dir", 0o755).unwrap().ino;
    let inner = whole.mkdir(&Caller::ROOT, dir, b"inner", 0o755).unwrap().ino;
    let part = rig.adapter(FileId(dir), Ownership::default());
    assert_eq!(part.getattr(1).unwrap().ino, 1);
    assert_eq!(part.lookup(1, b"inner").unwrap().unwrap().ino, inner);
    assert_eq!(part.lookup(1, b"dir"), Ok(None));
    assert_eq!(part.lookup(1, b"..").unwrap().unwrap().ino, 1, "nothing above the root is shown");
    assert_eq!(part.lookup(inner, b"..").unwrap().unwrap().ino, 1);
    let expected = BTreeMap::from([(b".".to_vec(), 1), (b"..".to_vec(), 1), (b"inner".to_vec(), inner)]);
    assert_eq!(listing(&part, 1), expected);
    let expected = BTreeMap::from([(b".".to_vec(), inner), (b"..".to_vec(), 1)]);
    assert_eq!(listing(&part, inner), expected);
    part.mkdir(&ALICE, 1, b"new", 0o777).unwrap();
    assert!(whole.lookup(dir, b"new").unwrap().is_some());
}

/// Two nodes create a file concurrently. On the losing node, Linux assumes that the file is new and checks no
/// permissions.
#[test]
fn create_opens_an_existing_file_only_with_permission() {
    let rig = Rig::new();
    let adapter = rig.plain();
    let theirs = file(&adapter, b"theirs", 0o600);
    let create = |caller: &Caller, name: &[u8], flags| adapter.create((caller, 0), 1, name, 0o644, flags, false);
    assert_eq!(create(&ALICE, b"theirs", 0o1002), Err(Error::Stale), "Linux must repeat the lookup");
    assert_eq!(adapter.getattr(theirs).unwrap().size, 10_000);
    assert_eq!(create(&ALICE, b"theirs", 0o202), Err(Error::Exists));
    let (opened, _) = create(&Caller::ROOT, b"theirs", 0o1002).unwrap();
    assert_eq!((opened.ino, opened.size), (theirs, 0));
    let (made, first) = create(&ALICE, b"hers", 0o2).unwrap();
    let (opened, second) = create(&ALICE, b"hers", 0o2).unwrap();
    assert!(opened.ino == made.ino && first != second);
    adapter.mkdir(&ALICE, 1, b"dir", 0o755).unwrap();
    assert_eq!(create(&ALICE, b"dir", 0o2), Err(Error::Stale));
}

/// Linux looks up "." to open a file handle whose inode is not cached.
#[test]
fn a_file_can_be_looked_up_by_node_id() {
    let rig = Rig::new();
    let adapter = rig.plain();
    let file = file(&adapter, b"f", 0o644);
    assert_eq!(adapter.lookup(file, b".").unwrap().unwrap().ino, file);
}

#[test]
fn uid_and_gid_options_override_ownership() {
    let rig = Rig::new();
    let shown = rig.adapter(FileId::ROOT, Ownership { uid: Some(7), gid: Some(8) });
    let stat = shown.mknod(&ALICE, 1, b"f", 0o100_644, 0).unwrap();
    assert_eq!((stat.uid, stat.gid), (7, 8));
    let truly = rig.plain().getattr(stat.ino).unwrap();
    assert_eq!((truly.uid, truly.gid), (1000, 1000));
    let to = |uid| SetAttr { uid: Some(uid), ..SetAttr::default() };
    assert_eq!(shown.setattr(&alice(), stat.ino, &to(7)).unwrap().uid, 7);
    assert_eq!(shown.setattr(&alice(), stat.ino, &to(9)), Err(Error::NotPermitted));
    assert_eq!(rig.plain().getattr(stat.ino).unwrap().uid, 1000);
}

/// The state machine clears the bits that chown(2) always clears. This one depends on the caller.
#[test]
fn chown_by_a_non_member_clears_setgid_without_group_execute() {
    let rig = Rig::new();
    let adapter = rig.plain();
    let whose = SetAttr { uid: Some(1000), gid: Some(50), ..SetAttr::default() };
    for (who, left) in [(Header::default(), 0o2767), (Header::of(1000, 50, 0), 0o2767), (alice(), 0o767)] {
        let node = file(&adapter, format!("{who:?}").as_bytes(), 0o2767);
        adapter.setattr(&who, node, &whose).unwrap();
        assert_eq!(permissions(&adapter, node), left, "{who:?}");
    }
}

#[test]
fn changes_by_non_root_users_clear_privileges() {
    let rig = Rig::new();
    let adapter = rig.plain();
    let source = file(&adapter, b"source", 0o644);
    type Change = fn(&Adapter, &Header, u64, u64);
    let changes: [(&str, Change); 5] = [
        ("truncate", |adapter, caller, node, _| {
            adapter
                .setattr(
                    caller,
                    node,
                    &SetAttr { size: Some(5), kill_privileges: caller.uid != 0, ..SetAttr::default() },
                )
                .unwrap();
        }),
        ("open with O_TRUNC", |adapter, caller, node, _| {
            let handle = adapter.open(caller, node, 0o1001, caller.uid != 0, false).unwrap();
            adapter.release(node, handle).unwrap();
        }),
        ("write", |adapter, caller, node, _| {
            let handle = adapter.open(caller, node, 1, false, false).unwrap();
            adapter.write(caller, node, handle, 0, b"x", caller.uid != 0).unwrap();
            adapter.release(node, handle).unwrap();
        }),
        ("punch", |adapter, caller, node, _| adapter.fallocate(caller, node, &range(10, 3)).unwrap()),
        ("copy", |adapter, caller, node, source| {
            assert_eq!(adapter.copy_file_range(caller, (source, 0), (node, 0, 100), 10, 0), Ok(10));
        }),
    ];
    for (what, change) in changes {
        let node = file(&adapter, what.as_bytes(), 0o6777);
        change(&adapter, &Header::default(), node, source);
        assert_eq!(permissions(&adapter, node), 0o6777, "{what} by root");
        change(&adapter, &alice(), node, source);
        assert_eq!(permissions(&adapter, node), 0o777, "{what} by a user");
        let node = file(&adapter, format!("{what}, no group-execute").as_bytes(), 0o2767);
        change(&adapter, &Header::of(1000, 50, 0), node, source);
        assert_eq!(permissions(&adapter, node), 0o2767, "{what} by a member of the group");
        change(&adapter, &alice(), node, source);
        assert_eq!(permissions(&adapter, node), 0o767, "{what} by an outsider");
    }
    let node = file(&adapter, b"owner", 0o6777);
    assert_eq!(
        set(&adapter, node, SetAttr { uid: Some(0), ..SetAttr::default() }).mode & 0o7777,
        0o777,
        "chown by root"
    );
}

#[test]
fn an_acl_from_outside_the_group_clears_set_group_id() {
    // u::rwx g::r-x m::rwx u:1001:r-- o::r--, as linux/posix_acl_xattr.h lays it out.
    let entries: [(u16, u16, u32); 5] =
        [(1, 7, u32::MAX), (2, 4, 1001), (4, 5, u32::MAX), (0x10, 7, u32::MAX), (0x20, 4, u32::MAX)];
    let mut acl = 2u32.to_le_bytes().to_vec();
    for (tag, perm, id) in entries {
        acl.extend(tag.to_le_bytes());
        acl.extend(perm.to_le_bytes());
        acl.extend(id.to_le_bytes());
    }
    let rig = Rig::new();
    let adapter = rig.plain();
    for (who, kill_setgid, expected) in [("a member", false, 0o2774), ("an outsider", true, 0o774)] {
        let node = file(&adapter, who.as_bytes(), 0o2755);
        adapter.setxattr(node, XATTR_ACL_ACCESS, &acl, 0, kill_setgid).unwrap();
        assert_eq!(permissions(&adapter, node), expected, "{who}");
    }
}

#[test]
fn lookup_misses_are_not_errors() {
    let rig = Rig::new();
    let adapter = rig.plain();
    let node = file(&adapter, b"file", 0o644);
    assert_eq!(adapter.lookup(1, b"none"), Ok(None));
    assert_eq!(adapter.lookup(1, &[b'x'; 256]), Err(Error::NameTooLong));
    assert_eq!(adapter.lookup(node, b"x"), Err(Error::NotDirectory));
    assert_eq!(adapter.getattr(1 << 40), Err(Error::Stale));
    assert_eq!(adapter.lseek(node, u64::MAX, 3), Err(Error::NoSuchOffset));
    assert_eq!(adapter.lseek(node, 0, 7), Err(Error::Invalid));
    assert_eq!(adapter.lseek(node, 0, 4), Ok(10_000));
    assert_eq!(adapter.copy_file_range(&alice(), (node, 0), (node, 0, 20_000), 1, 1), Err(Error::Invalid));
    assert_eq!(adapter.fallocate(&alice(), node, &range(1, 0x40)), Err(Error::NotSupported));
}

#[test]
fn sync_makes_acknowledged_changes_durable() {
    let rig = Rig::new();
    let adapter = rig.plain();
    let elsewhere = FileId::new(ZoneIndex(9), nexus_kernel::Ino(1)).0;
    assert_eq!(adapter.fsync(elsewhere, 0, false), Err(Error::Stale));
    let before = rig.volume.state();
    let node = file(&adapter, b"file", 0o644);
    adapter.fsync(node, 0, true).unwrap();
    let after = rig.volume.state();
    let (Some(before), Some(after)) = (before.zones.first(), after.zones.first()) else { panic!("no zone") };
    assert!(after.stats.durable >= after.stats.last && after.stats.last > before.stats.last);
}

#[test]
fn times_can_be_now_or_long_ago() {
    let rig = Rig::new();
    let adapter = rig.plain();
    let node = file(&adapter, b"file", 0o644);
    let old = Time { sec: -5, nsec: 999_999_999 };
    let stat =
        set(&adapter, node, SetAttr { atime: Some(SetTime::At(old)), mtime: Some(SetTime::Now), ..SetAttr::default() });
    assert_eq!(stat.atime, old);
    let since = |time: Time| (time.sec, time.nsec);
    assert!(since(stat.mtime) > since(old) && since(stat.mtime) <= since(stat.ctime));
}

#[test]
fn open_respects_permissions() {
    assert!(translate::may_open(0o4, 0) && translate::may_open(0o2, 1));
    for refused in [1, 2, 3, 0o1000] {
        assert!(!translate::may_open(0o664, refused), "{refused}");
    }
}

#[test]
fn only_truncating_opens_kill_privileges() {
    let plain = translate::open_options(0o2, true);
    assert!(!plain.truncate && !plain.exclusive && !plain.kill_privileges);
    let user = translate::open_options(0o1000 | 0o2, true);
    assert!(user.truncate && user.kill_privileges);
    let root = translate::open_options(0o1000 | 0o200, false);
    assert!(root.truncate && root.exclusive && !root.kill_privileges);
}
