//! Operations on the mount points of zones within a zone.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::command::{Command, SmallBytes};
use crate::error::{Error, Result};
use crate::fs::NexusFs;
use crate::ids::{FileId, Ino, ZoneIndex};
use crate::machine::MOUNT_PREFIX;
use crate::model::Name;
use crate::model::{self, Dentry, InodeFlags, MountTarget, keys};
use crate::ports::metastore::{MetaRead, Table};
use crate::ports::zone::Zone;
use crate::query::names::{InodeName, names_of};
use crate::query::tree::trace_path;
use crate::router::VfsRouter;

/// A mount point of another zone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ZoneMount {
    /// The directory that the zone is mounted on.
    pub node: FileId,
    /// The path components from the root of the containing zone.
    pub path: Vec<Bytes>,
    /// The mounted zone.
    pub target: MountTarget,
}

impl NexusFs {
    /// Returns all mount points in a zone.
    pub fn zone_mounts(&self, index: ZoneIndex) -> Result<Vec<ZoneMount>> {
        let zone = self.router.zone(index)?;
        let mut found = Vec::new();
        zone.read(&mut |state| {
            found.clear();
            let mut places = Vec::new();
            let end = MOUNT_PREFIX.replace('/', "0");
            state.scan(Table::Sys, MOUNT_PREFIX.as_bytes(), end.as_bytes(), &mut |key, value| {
                let number = key.get(MOUNT_PREFIX.len()..).and_then(|text| std::str::from_utf8(text).ok());
                let ino = number.and_then(|text| text.parse().ok()).map(Ino);
                let parent = <[u8; 8]>::try_from(value).ok().map(u64::from_be_bytes).map(Ino);
                places.extend(ino.zip(parent));
                ControlFlow::Continue(())
            })?;
            for (ino, _) in places {
                let Some(target) = state.get(Table::Symlink, &keys::ino(ino))? else { continue };
                let target = model::decode("mount target", &target)?;
                found.push(ZoneMount { node: FileId::new(index, ino), path: path_of(state, ino)?, target });
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Returns a directory's parent and its name in that parent.
    pub fn parent_and_name(&self, file: FileId) -> Result<(FileId, Bytes)> {
        let zone = self.router.zone(file.zone())?;
        let mut found = None;
        zone.read(&mut |state| {
            let parent = state.inode(file.ino())?.ok_or(Error::Stale)?.parent;
            found = name_of(state, parent, file.ino())?.map(|name| (FileId::new(file.zone(), parent), name));
            Ok(())
        })?;
        found.ok_or(Error::NotFound)
    }

    /// Returns the path components of a directory, from the root of its zone.
    pub fn path_in_zone(&self, dir: FileId) -> Result<Vec<Bytes>> {
        let (zone, ino) = self.router.resolve(dir)?;
        let mut path = Vec::new();
        zone.read(&mut |state| {
            path = path_of(state, ino)?;
            Ok(())
        })?;
        Ok(path)
    }

    /// Returns the zone that is mounted on a directory, if any.
    pub fn mounted_at(&self, dir: FileId) -> Result<Option<MountTarget>> {
        let (zone, ino) = self.router.resolve(dir)?;
        target_at(&*zone, ino)
    }

    /// Mounts a zone on an empty directory.
    pub fn mount_zone(&self, parent: FileId, name: &[u8], target: &MountTarget) -> Result<()> {
        self.writable()?;
        let (zone, dir) = self.router.resolve(parent)?;
        let name = SmallBytes::from(Name::new(name)?.as_bytes());
        let target = model::encode(target)?.to_vec();
        let command = Command::MountZone { parent: dir, name, replace: false, target, now: zone.now() };
        zone.propose(&command).map(drop)
    }

    /// Unmounts a zone, leaving an empty directory.
    pub fn unmount_zone(&self, parent: FileId, name: &[u8]) -> Result<()> {
        self.writable()?;
        let (zone, dir) = self.router.resolve(parent)?;
        let name = SmallBytes::from(Name::new(name)?.as_bytes());
        zone.propose(&Command::UnmountZone { parent: dir, name, now: zone.now() }).map(drop)
    }
}

/// Returns the error for an attempt to look inside a mount point.
pub(crate) fn mount_point_error(router: &VfsRouter, zone: &dyn Zone, ino: Ino) -> Error {
    match target_at(zone, ino) {
        Err(error) => error,
        Ok(Some(target)) if router.is_closed(&target.zone) => {
            Error::Io(format!("zone {}, which is mounted there, failed to open", target.name))
        }
        Ok(_) => Error::Remote,
    }
}

fn target_at(zone: &dyn Zone, ino: Ino) -> Result<Option<MountTarget>> {
    let mut target = None;
    zone.read(&mut |state| {
        let is_mount = state.inode(ino)?.is_some_and(|inode| inode.flags.has(InodeFlags::MOUNT));
        let found = if is_mount { state.get(Table::Symlink, &keys::ino(ino))? } else { None };
        target = found.map(|found| model::decode::<MountTarget>("mount target", &found)).transpose()?;
        Ok(())
    })?;
    Ok(target)
}

/// Returns the path components of a directory, from the root.
fn path_of(state: &dyn MetaRead, ino: Ino) -> Result<Vec<Bytes>> {
    let parent_of = |at| state.inode(at)?.map(|inode| inode.parent).ok_or(Error::Stale);
    let path = trace_path(ino, |at| match parent_of(at)? {
        parent if parent == at => Ok(None),
        parent => Ok(Some(InodeName { parent, name: name_of(state, parent, at)?.ok_or(Error::Stale)? })),
    })?;
    if parent_of(path.top)? != path.top {
        return Err(Error::Corrupt(format!("directory {ino} is its own ancestor")));
    }
    Ok(path.names)
}

/// Returns the name of `ino` in `parent`.
fn name_of(state: &dyn MetaRead, parent: Ino, ino: Ino) -> Result<Option<Bytes>> {
    if let Some(indexed) = names_of(state, ino)?.into_iter().find(|name| name.parent == parent) {
        return Ok(Some(indexed.name));
    }
    let mut found = None;
    let (start, end) = keys::prefix(parent.0);
    state.try_scan(Table::Dentry, &start, &end, &mut |_, value| {
        let dentry = Dentry::decode(&Bytes::copy_from_slice(value))?;
        if dentry.ino != ino {
            return Ok(ControlFlow::Continue(()));
        }
        found = Some(dentry.name);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(found)
}
