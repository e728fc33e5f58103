//! Tests of removing stores.

use nexus_kernel::command::NewKind;
use nexus_kernel::fs::{Caller, FsOptions, OpenOptions};
use nexus_kernel::model::FsyncLevel;
use nexus_kernel::{FileId, Ino, StoreId};

use crate::Volume;
use crate::config::Codec;
use crate::config::{ByteSize, Environment, Settings};
use crate::config::{StoreLimits, StoreLocation};
use crate::data_dir::DataDir;

#[test]
fn a_zone_keeps_its_files_when_their_store_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let data = Some(dir.path().join("data"));
    let settings = Settings { data, memory: Some(ByteSize(64 << 20)), ..Settings::default() };
    let config = settings.resolve(&Environment::default()).unwrap();
    let data_dir = DataDir::open_or_create(&config.data, config.drivers, None).unwrap();
    let volume = Volume::open(data_dir, &config, None, FsOptions::default()).unwrap();
    volume.zone_manager().listen("127.0.0.1:0".parse().unwrap(), Vec::new()).unwrap();
    let url = format!("file://{}", dir.path().join("other").display()).parse().unwrap();
    let other = StoreLocation { coding: Codec::default(), url, endpoint: None, region: None, credentials: None };
    volume.store_manager().add("other", other, FsyncLevel::Store, StoreLimits::default(), true).unwrap();

    let shared = volume.fs().mknod(&Caller::ROOT, FileId::ROOT, b"dir", NewKind::Directory, 0o755).unwrap();
    volume.placement_manager().set(&[shared.node], Some("other"), None).unwrap();
    let content = vec![7; 100_000];
    let (attr, handle) =
        volume.fs().create(&Caller::ROOT, shared.node, b"file", 0o644, OpenOptions::default()).unwrap();
    assert_eq!(volume.fs().write(attr.node, handle, 0, &content, false).unwrap(), content.len());
    volume.fs().release(attr.node, handle).unwrap();
    while volume.flush(None).unwrap().left_bytes > 0 {}
    let zone = volume.zone_manager().sharing().share(shared.node, "zone", Default::default(), &|_| {}).unwrap().index();

    let file = volume.fs().lookup(FileId::new(zone, Ino::ROOT), b"file").unwrap();
    assert_eq!(volume.fs().placement(file.node).unwrap().store, StoreId(0), "other members have no such store");
    volume.store_manager().remove("other").unwrap();
    assert!(volume.store_manager().added().is_empty());
    let mut read = vec![0; content.len()];
    assert_eq!(volume.fs().read(file.node, 0, 0, &mut read).unwrap(), content.len());
    assert_eq!(read, content);
    volume.close().unwrap();
}
