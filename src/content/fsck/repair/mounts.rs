//! Mount points of other zones. The repair treats them as plain directories, and restores them at the end.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use nexus_kernel::machine::MOUNT_PREFIX;
use nexus_kernel::model::{self, FileKind, InodeFlags, MountTarget, keys};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::{Result, Table};

use super::model::Model;

/// The mount points of a zone.
#[derive(Default)]
pub(super) struct Mounts {
    /// The encoded mount target of each directory.
    targets: BTreeMap<u64, Bytes>,
    /// The `sys` records that give each mount point's parent: as stored, and as they should be.
    stored: BTreeMap<String, Bytes>,
    wanted: BTreeMap<String, Bytes>,
}

impl Mounts {
    pub(super) fn load(state: &dyn MetaRead) -> Result<Mounts> {
        let mut mounts = Mounts::default();
        let end = MOUNT_PREFIX.replace('/', "0");
        state.scan(Table::Sys, MOUNT_PREFIX.as_bytes(), end.as_bytes(), &mut |key, value| {
            mounts.stored.insert(String::from_utf8_lossy(key).into_owned(), Bytes::copy_from_slice(value));
            ControlFlow::Continue(())
        })?;
        Ok(mounts)
    }

    /// Turns the mount points into plain directories. Returns a message for each inconsistency.
    pub(super) fn take_out(&mut self, model: &mut Model) -> Vec<String> {
        let mut messages = Vec::new();
        for (ino, inode) in model.inodes.iter_mut().filter(|(_, inode)| inode.flags.has(InodeFlags::MOUNT)) {
            inode.flags.set(InodeFlags::MOUNT, false);
            let target = model.symlinks.get(ino).filter(|target| model::decode::<MountTarget>("", target).is_ok());
            match target.cloned().filter(|_| inode.is_dir()) {
                Some(target) => {
                    model.symlinks.remove(ino);
                    self.targets.insert(*ino, target);
                }
                None => messages.push(format!(
                    "inode {ino}: its mount target is lost, so it is now a plain directory; mount the zone again \
                     with `nexus-fuse zone mount`"
                )),
            }
        }
        for dentry in model.dentries.values_mut() {
            let is_mount = self.targets.contains_key(&dentry.ino.0);
            if is_mount != (dentry.kind == FileKind::Mount) {
                let name = String::from_utf8_lossy(&dentry.name).into_owned();
                let what = if is_mount { "marked as a mount point" } else { "not a mount point" };
                messages.push(format!("{name:?}, inode {}: {what}", dentry.ino));
            }
            if is_mount || dentry.kind == FileKind::Mount {
                dentry.kind = FileKind::Directory;
            }
        }
        messages
    }

    /// Restores the mount points, wherever their directories now are.
    pub(super) fn put_back(&mut self, model: &mut Model) {
        for ((parent, _), dentry) in &mut model.dentries {
            if self.targets.contains_key(&dentry.ino.0) {
                dentry.kind = FileKind::Mount;
                let place = Bytes::copy_from_slice(&parent.to_be_bytes());
                self.wanted.insert(format!("{MOUNT_PREFIX}{}", dentry.ino), place);
            }
        }
        for (ino, target) in &self.targets {
            if let Some(inode) = model.inodes.get_mut(ino) {
                inode.flags.set(InodeFlags::MOUNT, true);
                model.symlinks.insert(*ino, target.clone());
            }
        }
    }

    /// The writes that update the mount points' `sys` records.
    pub(super) fn changes(&self) -> Vec<(Table, Key, Option<Bytes>)> {
        let gone = self.stored.keys().filter(|key| !self.wanted.contains_key(*key));
        let gone = gone.map(|key| (Table::Sys, keys::sys(key), None));
        let new = self.wanted.iter().filter(|(key, place)| self.stored.get(*key) != Some(*place));
        gone.chain(new.map(|(key, place)| (Table::Sys, keys::sys(key), Some(place.clone())))).collect()
    }
}
