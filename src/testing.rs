//! Test helpers for volumes in a temporary directory on a real disk.

use std::path::Path;

use nexus_kernel::fs::{Caller, OpenOptions};
use nexus_kernel::{FileId, Ino};

use crate::config::{ByteSize, Config, Environment, Settings};
use crate::{Volume, VolumeBuilder};

/// The configuration of a small volume at `path`.
pub(crate) fn config(path: &Path) -> Config {
    let settings = Settings { data: Some(path.to_owned()), memory: Some(ByteSize(64 << 20)), ..Settings::default() };
    settings.resolve(&Environment::default()).unwrap()
}

/// Opens or creates the volume.
pub(crate) fn open(config: &Config) -> Volume {
    VolumeBuilder::with_config(config.clone()).open().unwrap()
}

/// Creates a file in the root directory.
pub(crate) fn write(volume: &Volume, name: &[u8], data: &[u8]) -> Ino {
    let fs = volume.fs();
    let (attr, handle) = fs.create(&Caller::ROOT, FileId::ROOT, name, 0o644, OpenOptions::default()).unwrap();
    assert_eq!(fs.write(attr.node, handle, 0, data, false).unwrap(), data.len());
    fs.release(attr.node, handle).unwrap();
    attr.node.ino()
}
