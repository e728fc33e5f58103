//! Finds the paths by which a helper process can reach files in a mount.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nexus_kernel::{FileId, Ino, NexusFs, ZoneIndex};

use super::FuseHandler;

/// A path cannot have more components.
const MAX_DEPTH: usize = 2048;

/// The path of a directory from the mount's root, if it is below that.
pub(super) fn directory_path(handler: &FuseHandler, mut dir: FileId) -> Option<PathBuf> {
    let (volume, mut names) = (handler.volume.as_ref()?, Vec::new());
    while dir != handler.view.root {
        let named = if dir.ino() == Ino::ROOT { mount_point(volume, dir.zone())? } else { dir };
        let (parent, name) = volume.parent_and_name(named).ok().filter(|_| names.len() < MAX_DEPTH)?;
        names.push(name);
        dir = parent;
    }
    Some(names.iter().rev().map(|name| OsStr::from_bytes(name)).collect())
}

/// The path of a name from the mount's root.
pub(super) fn entry_path(handler: &FuseHandler, dir: FileId, name: &[u8]) -> Option<PathBuf> {
    Some(directory_path(handler, dir)?.join(OsStr::from_bytes(name)))
}

fn mount_point(volume: &NexusFs, zone: ZoneIndex) -> Option<FileId> {
    let id = volume.router().zone(zone).ok()?.info().id;
    let mut mounts =
        volume.router().zones().into_iter().filter_map(|(outer, _)| volume.zone_mounts(outer).ok()).flatten();
    mounts.find(|mount| mount.target.zone == id).map(|mount| mount.node)
}
