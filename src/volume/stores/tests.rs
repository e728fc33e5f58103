//! Tests of [`super`]: stores that are taken away.

use nexus_kernel::command::NewKind;
use nexus_kernel::fs::{Caller, FsOptions, OpenOptions};

use super::*;
use crate::coding::Coding;
use crate::config::{ByteSize, Settings, Surroundings};
use crate::folder::DataFolder;

#[test]
fn a_zone_keeps_its_files_when_a_store_goes_that_has_some() {
    let dir = tempfile::tempdir().unwrap();
    let data = Some(dir.path().join("data"));
    let settings = Settings { data, memory: Some(ByteSize(64 << 20)), ..Settings::default() };
    let config = settings.decide(&Surroundings::default()).unwrap();
    let folder = DataFolder::open_or_make(&config.data, config.drivers).unwrap();
    let volume = Volume::open(folder, &config, FsOptions::default()).unwrap();
    volume.listen("127.0.0.1:0".parse().unwrap(), Vec::new()).unwrap();
    let url = format!("file://{}", dir.path().join("other").display()).parse().unwrap();
    let other = CloudPlace { coding: Coding::default(), url, endpoint: None, region: None, credentials: None };
    volume.add_store("other", other, FsyncLevel::Store, StoreLimits::default()).unwrap();

    let made = volume.fs().make(&Caller::ROOT, NodeId::ROOT, b"dir", NewKind::Directory, 0o755).unwrap();
    volume.place(&[made.node], Some("other"), None).unwrap();
    let content = vec![7; 100_000];
    let (attr, handle) = volume.fs().create(&Caller::ROOT, made.node, b"file", 0o644, OpenOptions::default()).unwrap();
    assert_eq!(volume.fs().write(attr.node, handle, 0, &content, false).unwrap(), content.len());
    volume.fs().release(attr.node, handle).unwrap();
    while volume.flush(None).unwrap().left_bytes > 0 {}
    let zone = volume.share(made.node, "zone", &|_| {}).unwrap().index();

    let file = volume.fs().lookup(NodeId::new(zone, Ino::ROOT), b"file").unwrap();
    assert_eq!(volume.fs().placement(file.node).unwrap().store, StoreId(0), "others have no such store");
    volume.remove_store("other").unwrap();
    assert!(volume.stores().is_empty());
    let mut read = vec![0; content.len()];
    assert_eq!(volume.fs().read(file.node, 0, 0, &mut read).unwrap(), content.len());
    assert_eq!(read, content);
    volume.close().unwrap();
}
