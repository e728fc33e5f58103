//! How the sender of a request names files: as the daemon's mounts show them, or by paths from the volume's root.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use nexus::Volume;
use nexus_control::{Reply, SharedZoneStatus, UnjoinedZone};
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::command::NewKind;
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::Resolved;
use nexus_kernel::{Error, FileId, FileSystem, RequestContext};
use nexus_services::{Caller, MountMap};

use crate::exports::{Exports, Location, find_exact};
use crate::front_end::{LinuxMount, Mounts};

/// What the paths and inode numbers of a request and its reply mean.
#[derive(Clone, Copy)]
pub(crate) enum Naming<'a> {
    /// Paths lead through the daemon's mounts, and inode numbers are those of this mount.
    Mounts(&'a dyn LinuxMount),
    /// Paths start at the volume's root, and inode numbers are file ids.
    Root,
}

impl Naming<'_> {
    pub(crate) fn is_root(self) -> bool {
        matches!(self, Naming::Root)
    }

    /// The file that has this inode number.
    pub(crate) fn node(self, inode: u64) -> FileId {
        match self {
            Naming::Mounts(mounted) => mounted.node(inode),
            Naming::Root => FileId(inode),
        }
    }

    pub(crate) fn nodes(self, inodes: &[u64]) -> Vec<FileId> {
        inodes.iter().map(|inode| self.node(*inode)).collect()
    }

    /// The translation of paths for the services.
    pub(crate) fn mount_map(self, mounts: &dyn Mounts) -> MountMap {
        match self {
            Naming::Mounts(_) => own_mounts(mounts),
            Naming::Root => MountMap::identity().on_server(own_mounts(mounts)),
        }
    }
}

/// The daemon's mounts of the volume.
pub(crate) fn own_mounts(mounts: &dyn Mounts) -> MountMap {
    MountMap::new(mounts.locations().into_iter().map(|at| (at.target, at.subdir)))
}

/// Finds a directory by its path from the volume's root, without following symbolic links. One that is hidden from the
/// caller does not exist. For an admin, no service is involved.
pub(crate) fn find_directory(volume: &Volume, exports: &Exports, caller: &Caller, path: &Path) -> CodedResult<FileId> {
    check_path(path)?;
    let found = match caller.is_admin() {
        true => find_exact(&exports.tree(), path).with_context(|| format!("cannot access {}", printable(path)))?.attr,
        false => volume.service_manager().resolve(caller, path)?,
    };
    found
        .inode
        .is_dir()
        .then_some(found.node)
        .ok_or_else(|| error!(InvalidInput, "{} is not a directory", printable(path)))
}

/// Creates a directory of the daemon's user, unless its name exists.
pub(crate) fn make_directory(volume: &Volume, exports: &Exports, path: &Path) -> CodedResult<FileId> {
    check_path(path)?;
    if let (Some(parent), Some(name)) = (path.parent(), path.file_name()) {
        find_directory(volume, exports, &Caller::OWNER, parent)?;
        let owner = RequestContext::new(rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let tree = exports.tree();
        let create = |dir: Resolved<'_>| tree.mknod(&owner, dir.id(), name.as_bytes(), NewKind::Directory, 0o755);
        match find_exact(&tree, parent).and_then(create) {
            Ok(created) => tree.forget(created.node, 1),
            Err(Error::Exists) => {}
            Err(error) => return Err(error).context(format!("cannot create {}", printable(path))),
        }
    }
    find_directory(volume, exports, &Caller::OWNER, path)
}

fn check_path(path: &Path) -> CodedResult<()> {
    match path.is_absolute() && !path.components().any(|part| part == Component::ParentDir) {
        true => Ok(()),
        false => Err(error!(
            InvalidInput,
            "invalid path {}: expected one from the volume's root, without \"..\"",
            printable(path)
        )),
    }
}

/// Turns the mount points of zones and buckets in a reply into paths from the volume's root.
pub(crate) fn paths_from_root(reply: &mut Reply, locations: &[Location]) {
    let convert = |path: &mut PathBuf| {
        let inside = locations.iter().filter_map(|at| Some((&at.subdir, path.strip_prefix(&at.target).ok()?)));
        if let Some((subdir, rest)) = inside.min_by_key(|(_, rest)| rest.as_os_str().len()) {
            *path = Path::new("/").iter().chain(subdir).chain(rest).collect();
        }
    };
    let convert_all = |paths: &mut Vec<PathBuf>| {
        paths.iter_mut().for_each(convert);
        paths.cold_sort();
        paths.dedup();
    };
    let convert_zones = |zones: &mut [SharedZoneStatus], elsewhere: &mut Vec<UnjoinedZone>| {
        zones.iter_mut().flat_map(|zone| [&mut zone.mounts, &mut zone.places]).for_each(convert_all);
        elsewhere.iter_mut().for_each(|zone| convert(&mut zone.path));
        elsewhere.cold_sort();
        elsewhere.dedup();
    };
    match reply {
        Reply::Status(status) => {
            convert_zones(&mut status.shared_zones, &mut status.elsewhere);
            status.attachments.iter_mut().for_each(|attached| convert(&mut attached.target));
        }
        Reply::Zones { zones, closed, elsewhere } => {
            convert_zones(zones, elsewhere);
            closed.iter_mut().for_each(|zone| convert_all(&mut zone.places));
        }
        _ => {}
    }
}
