//! Translates between the paths that users see and the files and places of the library.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use nexus::snapshots::{BranchNotes, Place, Selector};
use nexus_control::{DirectoryStatus, FileRef, NameRef, PathArgument, RawPath};
use nexus_errors::{CodedResult, error};
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::is_attached;
use nexus_kernel::{FileId, ZoneIndex};

use super::SNAPSHOTS_DIR;
use crate::mountinfo::Entry;
use crate::served::Served;

/// Where the daemon's mounts show zones and branches, for the duration of one request.
pub(crate) struct Places<'a> {
    served: &'a Served,
    /// The mounted branches.
    pub branches: BTreeMap<String, Entry>,
    /// The mount points of the zones that were asked for.
    zones: BTreeMap<ZoneIndex, Vec<PathBuf>>,
    /// The ids of all branches, once they were asked for.
    branch_ids: Option<BTreeMap<String, u64>>,
}

impl<'a> Places<'a> {
    pub(crate) fn new(served: &'a Served) -> Places<'a> {
        Places { served, branches: served.history.branches(), zones: BTreeMap::new(), branch_ids: None }
    }

    /// The notes about a branch. One that is gone has none.
    pub(super) fn notes(&mut self, branch: &str) -> BranchNotes {
        let manager = self.served.volume.snapshots();
        let ids = self.branch_ids.get_or_insert_with(|| manager.branch_ids().into_iter().flatten().collect());
        ids.get(branch).map(|id| manager.notes().branch_notes(*id)).unwrap_or_default()
    }

    /// The absolute paths of a directory, oldest mount first. The directory need not exist any more.
    pub(crate) fn paths(&mut self, place: &Place) -> Vec<PathBuf> {
        let below = |root: &PathBuf| root.iter().chain(&place.path).collect();
        match (&place.branch, place.zone) {
            (Some(_), _) if self.served.paths_from_root => Vec::new(),
            (None, ZoneIndex(0)) if self.served.paths_from_root => vec![below(&"/".into())],
            (Some(branch), _) => self.branches.get(branch).map(|entry| below(&entry.target)).into_iter().collect(),
            (None, ZoneIndex(0)) => {
                self.served.mounts.locations().iter().filter_map(|location| location.show(&place.path)).collect()
            }
            (None, zone) => self.roots_of(zone).iter().map(below).collect(),
        }
    }

    fn roots_of(&mut self, zone: ZoneIndex) -> &[PathBuf] {
        let Served { zones, paths_from_root, .. } = self.served;
        let find = || if *paths_from_root { zones.places_from_root(zone) } else { zones.places(zone) };
        self.zones.entry(zone).or_insert_with(find)
    }

    /// The shared zones, by the absolute paths of their roots.
    pub(crate) fn zone_roots(&mut self) -> BTreeMap<PathBuf, ZoneIndex> {
        let mut all = BTreeMap::new();
        for (index, zone) in self.served.volume.fs().router().zones() {
            if zone.is_replicated() {
                all.extend(self.roots_of(index).iter().map(|root| (root.clone(), index)));
            }
        }
        all
    }

    pub(crate) fn describe(&mut self, place: &Place) -> DirectoryStatus {
        let unmounted = || Path::new(".").iter().chain(&place.path).collect();
        DirectoryStatus {
            directory: RawPath(self.paths(place).into_iter().next().unwrap_or_else(unmounted)),
            in_branch: place.branch.clone(),
            directory_deleted: place.dir.is_none(),
        }
    }

    /// The absolute paths at which the top of the snapshot or branch `name`, or the directory that it was made of, can
    /// be seen.
    pub(super) fn tops(&mut self, name: &Selector) -> CodedResult<Vec<PathBuf>> {
        let manager = self.served.volume.snapshots();
        let branches = manager.branches()?;
        if let Some(branch) = branches.iter().find(|branch| branch.name == name.name && name.dir.is_none()) {
            let own = self.branches.get(&branch.name).map(|entry| entry.target.clone()).or(branch.mount_point.clone());
            let own = own.filter(|_| !self.served.paths_from_root);
            return Ok(own.into_iter().chain(branch.parent.iter().flat_map(|parent| self.paths(parent))).collect());
        }
        let mut places = manager.places_of(&name.name)?;
        places.retain(|place| name.dir.is_none() || place.dir == name.dir);
        let dirs: Vec<PathBuf> = places.iter().flat_map(|place| self.paths(place)).collect();
        if places.is_empty() {
            return Err(error!(NotFound, "there is no snapshot or branch named {}", name.name));
        }
        Ok(dirs.iter().map(|dir| dir.join(SNAPSHOTS_DIR).join(&name.name)).chain(dirs.clone()).collect())
    }
}

/// The directory that the command line has found on one of the daemon's mounts, or that the daemon has found by path.
pub(crate) fn directory(served: &Served, dir: &FileRef) -> CodedResult<FileId> {
    let found = if dir.is_by_path() { Some(FileId(dir.inode)) } else { served.file_on(dir.device, dir.inode) };
    let path = printable(&dir.path.0);
    match found {
        Some(file) if !is_attached(file) => Ok(file),
        None if !served.attachments.is_mounted_on(dir.device) => {
            Err(error!(InvalidInput, "{path} is not in this volume"))
        }
        _ => Err(error!(
            Unsupported,
            "{path} is in an attached bucket, which has no snapshots or branches, and no quotas"
        )),
    }
}

/// The library's form of a name.
pub(super) fn selector(served: &Served, name: &NameRef) -> CodedResult<Selector> {
    let dir = name.dir.as_ref().map(|dir| directory(served, dir)).transpose()?;
    Ok(Selector { name: name.name.clone(), dir })
}

/// A path relative to the top of a snapshot or branch, which is visible at `tops`. The path counts from the user's
/// current directory if that leads to one of them, and otherwise from the top.
pub(crate) fn relative(path: &PathArgument, tops: &[PathBuf], name: &str) -> CodedResult<PathBuf> {
    let inside = tops.iter().filter_map(|top| path.absolute.as_ref()?.0.strip_prefix(top).ok());
    if let Some(rest) = inside.min_by_key(|rest| rest.components().count()) {
        return Ok(rest.to_owned());
    }
    let parts = path.typed.0.components().filter(|part| *part != Component::CurDir);
    match parts.clone().all(|part| matches!(part, Component::Normal(_))) && parts.clone().next().is_some() {
        true => Ok(parts.collect()),
        false => Err(error!(InvalidInput, "{} is outside the directory of {name}", printable(&path.typed.0))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(typed: &str, absolute: &str) -> CodedResult<PathBuf> {
        let path = PathArgument { typed: RawPath(typed.into()), absolute: Some(RawPath(absolute.into())) };
        relative(&path, &["/v/dir".into(), "/v/dir/.snapshots/s".into()], "s")
    }

    #[test]
    fn a_path_counts_from_the_current_directory_only_if_that_leads_inside() {
        assert_eq!(resolve("b", "/v/dir/sub/b"), Ok("sub/b".into()));
        assert_eq!(resolve("dir/a", "/v/dir/a"), Ok("a".into()));
        assert_eq!(resolve("./sub/b", "/home/sub/b"), Ok("sub/b".into()));
        assert_eq!(resolve(".snapshots/s/a", "/v/dir/.snapshots/s/a"), Ok("a".into()));
        assert_eq!(resolve(".", "/v/dir"), Ok("".into()));
    }

    #[test]
    fn a_path_outside_is_refused() {
        for (typed, absolute) in [("/v/dirt", "/v/dirt"), ("../a", "/v/a"), (".", "/home")] {
            assert_eq!(resolve(typed, absolute), Err(error!(InvalidInput, "{typed} is outside the directory of s")));
        }
    }
}
