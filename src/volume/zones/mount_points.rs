//! [`MountPoints`]: reads and changes the directory entries at which zones are mounted.

use std::collections::BTreeSet;

use nexus_errors::error;
use nexus_kernel::model::MountTarget;
use nexus_kernel::{FileId, ZoneIndex};
use nexus_zone::cluster::node::ZoneNode;
use nexus_zone::cluster::pki::ZoneId;

use crate::error::{Error, Result};
use crate::volume::engine::Engine;

/// The mount points in all of this node's open zones.
pub(super) struct MountPoints<'a> {
    pub engine: &'a Engine,
}

impl MountPoints<'_> {
    /// Turns the empty directory `dir` into a mount point.
    pub(super) fn add(&self, dir: FileId, target: &MountTarget) -> Result<()> {
        let fs = &self.engine.fs;
        let mounted = fs.parent_and_name(dir).and_then(|(parent, name)| fs.mount_zone(parent, &name, target));
        mounted.map_err(|error| self.engine.error("mount a zone in", error))
    }

    /// Turns a mount point back into a directory.
    pub(super) fn remove(&self, dir: FileId) -> nexus_kernel::Result<()> {
        let (parent, name) = self.engine.fs.parent_and_name(dir)?;
        self.engine.fs.unmount_zone(parent, &name).map(drop)
    }

    /// Removes the mount points of `zone` from every zone that accepts the change.
    pub(super) fn remove_all(&self, zone: ZoneId) -> Result<()> {
        for (index, _) in self.engine.fs.router().zones() {
            for (dir, target) in self.list(index)?.iter().filter(|(_, target)| target.zone == zone.0) {
                if let Err(error) = self.remove(*dir) {
                    tracing::warn!("cannot remove a mount point of zone {}: {error}", target.name);
                }
            }
        }
        Ok(())
    }

    /// Whether `zone` is mounted at `dir`. Fails if another zone is.
    pub(super) fn is_at(&self, zone: ZoneId, dir: FileId) -> Result<bool> {
        match self.engine.fs.mounted_at(dir).map_err(|error| self.engine.error("mount a zone in", error))? {
            None => Ok(false),
            Some(target) if target.zone == zone.0 => Ok(true),
            Some(target) => {
                let problem = error!(Busy, "another zone is mounted there")
                    .hint("give an empty directory, or that zone's invitation");
                Err(Error::refused(target.name, problem))
            }
        }
    }

    /// Whether `zone` is mounted anywhere.
    pub(super) fn is_anywhere(&self, zone: ZoneId) -> Result<bool> {
        for (index, _) in self.engine.fs.router().zones() {
            if self.list(index)?.iter().any(|(_, target)| target.zone == zone.0) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails if mounting `zone` in `parent` would put the zone inside itself, as far as this node can see.
    pub(super) fn check_no_cycle(&self, node: Option<&ZoneNode>, zone: ZoneId, parent: ZoneIndex) -> Result<()> {
        let Some(node) = node else { return Ok(()) };
        let (mut pending, mut seen) = (vec![zone], BTreeSet::new());
        while let Some(next) = pending.pop() {
            if !seen.insert(next.0) {
                continue;
            }
            // A witness does not know what is mounted in its zone.
            let Some(joined) = node.zone(next).filter(|joined| !joined.is_witness()) else { continue };
            // One that is still being joined is not in the file system yet. The join checks again at its end.
            if self.engine.fs.router().zone(joined.index()).is_err() {
                continue;
            }
            if joined.index() == parent {
                let problem = error!(
                    InvalidState,
                    "the directory is in that zone itself, or in one within it: a zone can't be within itself; \
                     give a directory elsewhere"
                );
                return Err(Error::refused("zone", problem));
            }
            pending.extend(self.list(joined.index())?.into_iter().map(|(_, target)| ZoneId(target.zone)));
        }
        Ok(())
    }

    /// The mount points in one zone.
    pub(crate) fn list(&self, zone: ZoneIndex) -> Result<Vec<(FileId, MountTarget)>> {
        let mounts = self.engine.fs.zone_mounts(zone).map_err(|error| self.engine.error("list the zones of", error))?;
        Ok(mounts.into_iter().map(|mount| (mount.node, mount.target)).collect())
    }
}
