//! Keeps the mounts that zones have of their own inside the plain mount.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use nexus_errors::CodedResult;
use nexus_kernel::{FileId, ZoneIndex};
use parking_lot::MutexGuard;

use super::{MountsByPath, Zones};
use crate::exports::Location;
use crate::front_end::{LinuxMount, Unmount};
use crate::mountinfo;

impl Zones {
    /// Collects something of each nested mount, after following the renames of their mount points.
    pub fn of_nested<T>(&self, get: impl Fn(ZoneIndex, &dyn LinuxMount) -> Option<T>) -> Vec<T> {
        self.nested_mounts().values().filter_map(|(index, mount)| get(*index, &**mount)).collect()
    }

    /// Collects something of each nested mount of one zone. It does not read Linux's mount table.
    pub fn of_mounts_of<T>(&self, zone: ZoneIndex, get: impl Fn(&dyn LinuxMount) -> Option<T>) -> Vec<T> {
        self.mounted
            .lock()
            .values()
            .filter(|(index, _)| *index == zone)
            .filter_map(|(_, mount)| get(&**mount))
            .collect()
    }

    /// The plain mount, if it can have a nested mount of this zone.
    pub fn plain_for(&self, zone: ZoneIndex) -> Option<Location> {
        if self.joined_at(zone).is_some() || self.volume.shown_backup().is_some() { self.plain() } else { None }
    }

    /// Adds a nested mount of the previous daemon.
    pub fn adopt(&self, zone: ZoneIndex, mount: Box<dyn LinuxMount>) {
        self.mounted.lock().insert(mount.target().to_owned(), (zone, mount));
    }

    /// Locks the nested mounts, after updating the paths of those that a rename has moved.
    pub(super) fn nested_mounts(&self) -> MutexGuard<'_, MountsByPath> {
        let mut mounted = self.mounted.lock();
        if !mounted.is_empty()
            && let Some(plain) = self.plain()
            && let Ok(table) = mountinfo::mounts()
        {
            let all = mounted.iter_mut();
            let moved = all.filter_map(|(path, (_, mount))| mount.follow(&table, &plain.target).then(|| path.clone()));
            let moved: Vec<PathBuf> = moved.collect();
            let moved: Vec<_> = moved.iter().filter_map(|path| mounted.remove(path)).collect();
            mounted.extend(moved.into_iter().map(|(index, mount)| (mount.target().to_owned(), (index, mount))));
        }
        mounted
    }

    pub(super) fn has_dead(&self) -> bool {
        self.mounted.lock().values().any(|(_, mount)| mount.is_dead())
    }

    pub(super) fn mount_nested(&self, mounted: &mut MountsByPath, path: PathBuf, index: ZoneIndex) {
        if mounted.contains_key(&path) {
            return;
        }
        let Some(plain) = self.plain() else { return };
        // A refresh that began before the suspension must not make the outer mount busy again.
        if self.stale.lock().suspended {
            self.failed.lock().insert(path, "the volume is being unmounted".to_owned());
            return;
        }
        match self.mounts.mount_zone(&path, plain.fs, index) {
            Ok(mount) => {
                tracing::info!("zone {index} is mounted at {}", path.display());
                self.failed.lock().remove(&path);
                mounted.insert(path, (index, mount));
            }
            Err(why) => {
                tracing::warn!("cannot mount zone {index}: {why}");
                self.failed.lock().insert(path, why.to_string());
            }
        }
    }

    /// Mounts a zone over the directory that it is about to replace, so that programs always see one of the two.
    pub(super) fn show(&self, dir: FileId, index: ZoneIndex) {
        self.mounts.exports().attached().cover_with_zone(dir, index);
        // Changes are blocked now, and one of them may hold the lock that the invalidation waits for.
        let mounts = self.mounts.clone();
        if let Err(error) = std::thread::Builder::new().spawn(move || mounts.invalidate_mount_point(dir)) {
            tracing::warn!("zone {index} will appear only when the share is complete: {error}");
        }
        let bases = match dir.zone() {
            ZoneIndex(0) => self.plain().map(|plain| plain.target).into_iter().collect(),
            outer => self.nested_places(outer),
        };
        match self.volume.fs().path_in_zone(dir) {
            Ok(names) => {
                let mut mounted = self.nested_mounts();
                for base in bases {
                    let names = names.iter().map(|name| OsStr::from_bytes(name));
                    let path = names.fold(base, |path, name| path.join(name));
                    // The new mount would hide the mounts below it, so they are mounted again on top.
                    let below: Vec<PathBuf> =
                        mounted.keys().filter(|other| other.starts_with(&path)).cloned().collect();
                    let below: Vec<_> = below
                        .into_iter()
                        .rev()
                        .filter_map(|path| mounted.remove(&path).map(|(index, _)| (path, index)))
                        .collect();
                    self.mount_nested(&mut mounted, path, index);
                    for (path, index) in below.into_iter().rev() {
                        self.mount_nested(&mut mounted, path, index);
                    }
                }
            }
            Err(error) => tracing::warn!("zone {index} is not mounted yet: {error}"),
        }
    }

    /// Unmounts all zones, inner ones first, so that the outer mount can be unmounted.
    pub fn suspend(&self, how: Unmount) -> CodedResult<()> {
        self.stale.lock().suspended = true;
        let mut mounted = self.nested_mounts();
        while let Some((path, (index, mount))) = mounted.pop_last() {
            if let Err(error) = mount.unmount(how) {
                mounted.insert(path, (index, mount));
                drop(mounted);
                self.resume();
                return Err(error);
            }
        }
        Ok(())
    }

    /// Mounts the zones again after [`Zones::suspend`].
    pub fn resume(&self) {
        self.stale.lock().suspended = false;
        self.refresh();
    }

    /// The file with this inode number, if `device` is the nested mount of a zone.
    pub(crate) fn node(&self, device: (u32, u32), inode: u64) -> Option<FileId> {
        self.mounted.lock().values().find(|(_, mount)| mount.device() == device).map(|(_, mount)| mount.node(inode))
    }

    pub(super) fn nested_places(&self, index: ZoneIndex) -> Vec<PathBuf> {
        let mounted = self.nested_mounts();
        mounted.iter().filter(|(_, (other, _))| *other == index).map(|(path, _)| path.clone()).collect()
    }
}
