//! A program written against the library API of release de83ad5. Never edit this directory to make a change compile:
//! its users' programs would break in the same way. See docs/reference/compatibility.md.
#![allow(clippy::unwrap_used, deprecated, reason = "a test fails by panicking, and this one is never edited")]

mod cdc5c94e;
mod items;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use nexus::config::{ByteSize, CloudPlace, Surroundings};
use nexus::folder::DataFolder;
use nexus::{Config, Settings, Volume};
use nexus_drivers::metastore::MemoryMetastore;
use nexus_drivers::object_store::StoreLimits;
use nexus_kernel::command::{AttrChange, NewKind, RenameMode, XattrMode};
use nexus_kernel::fs::{Caller, FsOptions, OpenOptions, XattrFlags};
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::{Error, NexusFs, NodeId};

fn config(data: &Path, store: Option<&Path>) -> Config {
    let store = store.map(|path| format!("file://{}", path.display()).parse().unwrap());
    let settings = Settings { data: Some(data.into()), store, memory: Some(ByteSize(64 << 20)), ..Settings::default() };
    settings.decide(&Surroundings::default()).unwrap()
}

fn open(config: &Config) -> Volume {
    let folder = DataFolder::open_or_make_with(&config.data, config.drivers, config.cloud.clone()).unwrap();
    Volume::open(folder, config, FsOptions::default()).unwrap()
}

fn write(fs: &NexusFs, parent: NodeId, name: &[u8], data: &[u8]) -> NodeId {
    let (attr, handle) = fs.create(&Caller::ROOT, parent, name, 0o644, OpenOptions::default()).unwrap();
    assert_eq!(fs.write(attr.node, handle, 0, data, false).unwrap(), data.len());
    fs.fsync(attr.node, false).unwrap();
    fs.release(attr.node, handle).unwrap();
    attr.node
}

fn read(fs: &NexusFs, parent: NodeId, name: &[u8]) -> Vec<u8> {
    let attr = fs.lookup(parent, name).unwrap();
    let handle = fs.open(attr.node, OpenOptions::default()).unwrap();
    let mut data = vec![0; attr.size() as usize];
    assert_eq!(fs.read(attr.node, handle, 0, &mut data).unwrap(), data.len());
    fs.release(attr.node, handle).unwrap();
    data
}

fn names(fs: &NexusFs, directory: NodeId) -> Vec<String> {
    let mut names = Vec::new();
    fs.readdir(directory, 0, false, &mut |entry| {
        names.push(String::from_utf8(entry.name.to_vec()).unwrap());
        ControlFlow::Continue(())
    })
    .unwrap();
    names.retain(|name| name != "." && name != "..");
    names.sort();
    names
}

#[test]
fn a_volume_keeps_files_and_attributes() {
    let scratch = tempfile::tempdir().unwrap();
    let config = config(&scratch.path().join("data"), None);
    let volume = open(&config);
    let (fs, user) = (volume.fs(), Caller { uid: 7, gid: 8, umask: 0o022 });
    let directory = fs.make(&user, NodeId::ROOT, b"directory", NewKind::Directory, 0o777).unwrap().node;
    let file = write(fs, NodeId::ROOT, b"draft", b"some content");
    fs.rename(NodeId::ROOT, b"draft", directory, b"file", RenameMode::NoReplace, false).unwrap();
    fs.link(file, directory, b"link").unwrap();
    fs.make(&user, directory, b"symlink", NewKind::Symlink(b"file".to_vec()), 0o777).unwrap();
    fs.setxattr(file, b"user.note", b"kept", XattrFlags { mode: XattrMode::Create, kill_setgid: false }).unwrap();
    fs.setattr(&Caller::ROOT, file, &AttrChange { mode: Some(0o600), size: Some(4), ..AttrChange::default() }).unwrap();
    volume.close().unwrap();
    drop(volume);

    let volume = open(&config);
    let fs = volume.fs();
    assert_eq!(names(fs, directory), ["file", "link", "symlink"]);
    assert_eq!(read(fs, directory, b"link"), b"some");
    assert_eq!(fs.getxattr(file, b"user.note").unwrap(), &b"kept"[..]);
    assert_eq!(fs.readlink(fs.lookup(directory, b"symlink").unwrap().node).unwrap(), &b"file"[..]);
    let inode = fs.getattr(directory).unwrap().inode;
    assert_eq!((inode.uid, inode.gid, inode.mode), (7, 8, 0o755));
    assert!(matches!(fs.lookup(NodeId::ROOT, b"draft"), Err(Error::NotFound)));
    assert_eq!(volume.state().problems, [""; 0]);
    volume.close().unwrap();
    drop(volume);
    let findings = nexus::check::offline(&config, true).unwrap().findings;
    assert!(findings.iter().all(|finding| finding.starts_with("note")), "{findings:?}");
}

#[test]
fn a_volume_with_stores_is_restored_from_its_backup() {
    let scratch = tempfile::tempdir().unwrap();
    let at = |name| scratch.path().join(name);
    std::fs::create_dir(at("first")).unwrap();
    let volume = open(&config(&at("data"), Some(&at("first"))));
    let url = format!("file://{}", at("second").display()).parse().unwrap();
    let place = CloudPlace { coding: Default::default(), url, endpoint: None, region: None, credentials: None };
    volume.add_store("second", place, FsyncLevel::Remote, StoreLimits::default()).unwrap();
    write(volume.fs(), NodeId::ROOT, b"one", &[1; 10_000]);
    assert_eq!(volume.place(&[NodeId::ROOT], Some("second"), None).unwrap(), 1);
    let placed = write(volume.fs(), NodeId::ROOT, b"two", &[2; 10_000]);
    assert_eq!(volume.placement(placed).unwrap().0, "second");
    volume.back_up().unwrap();
    volume.close().unwrap();
    drop(volume);

    let config = config(&at("restored"), Some(&at("first")));
    nexus::backup::restore(&config, &mut |_| {}).unwrap();
    let volume = open(&config);
    assert_eq!(read(volume.fs(), NodeId::ROOT, b"one"), [1; 10_000]);
    assert_eq!(read(volume.fs(), NodeId::ROOT, b"two"), [2; 10_000]);
    volume.close().unwrap();
}

#[test]
fn the_kernel_runs_on_a_metastore_alone() {
    let fs = NexusFs::builder(Arc::new(MemoryMetastore::default())).root_owner(7, 8).build().unwrap();
    fs.make(&Caller::ROOT, NodeId::ROOT, b"directory", NewKind::Directory, 0o755).unwrap();
    assert_eq!(names(&fs, NodeId::ROOT), ["directory"]);
    assert_eq!(fs.getattr(NodeId::ROOT).unwrap().inode.uid, 7);
}
