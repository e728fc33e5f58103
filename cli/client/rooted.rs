//! Paths for a volume that is reached without a local mount: on a server, through a remote mount, or in a daemon of
//! `serve`. They start at the volume's root, and the daemon resolves them.

use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use nexus_control::{RawPath, calls};
use nexus_errors::CodedResult;
use nexus_mount::mounting::table;
use nexus_mount::remote::RemoteMount;

use crate::connect;
use crate::find::{self, Volume, private};

/// The volume of the first path that was converted, which that path no longer tells.
static SELECTED: OnceLock<Volume> = OnceLock::new();

/// The volume and the path from its root, unless the command takes `typed` for a path on this machine.
pub fn locate(typed: &Path) -> Option<(Volume, PathBuf)> {
    let here = find::resolve_parents(typed);
    let in_remote = here.as_deref().and_then(RemoteMount::around);
    let volume = match (connect::mount_flag(), &in_remote) {
        _ if connect::has_server() => Volume::OF_SERVER,
        (Some(name), _) => find::by_name(Some(name), None).ok()?,
        (None, Some(remote)) => Volume::of_remote(remote.clone()),
        (None, None)
            if here.as_deref().is_some_and(|path| private::around(path).or_else(|| find::around(path)).is_some()) =>
        {
            return None;
        }
        (None, None) => find::nearest_quietly().ok()?,
    };
    let path = match (volume.remote(), in_remote) {
        (Some(named), Some(around)) if named.entry.device == around.entry.device => {
            // The server follows no symbolic links.
            let path = typed.canonicalize().ok().filter(|real| real.starts_with(&around.entry.target)).or(here)?;
            // A path in a branch or snapshot must not stand for the live file.
            let top = around
                .info()
                .ok()
                .filter(|info| info.workspace.is_none())?
                .subdir
                .join(table::bound_directory(&around.entry)?);
            from_root(&top.join(path.strip_prefix(&around.entry.target).ok()?))
        }
        // A relative path that leaves the mount must not stand for the volume's root.
        (Some(_), None) if typed.is_absolute() => from_root(typed),
        // In a mount, `.` must not stand for the root of a server. That does not find the whole path, and says so.
        (None, _) if volume.is_on_server() || volume.is_served() => match is_relative_to_a_mount(typed) {
            true => from_root(&std::path::absolute(typed).ok()?),
            false => from_root(typed),
        },
        _ => return None,
    };
    (SELECTED.get_or_init(|| volume.clone()).mount == volume.mount).then_some((volume, path))
}

/// Whether a path is relative, and the current directory is in a Nexus mount.
pub fn is_relative_to_a_mount(typed: &Path) -> bool {
    let is_mounted = |dir: PathBuf| find::around(&dir).is_some() || RemoteMount::around(&dir).is_some();
    typed.is_relative() && std::env::current_dir().is_ok_and(is_mounted)
}

/// The volume of the paths that [`locate`] has converted.
pub fn selected() -> Option<Volume> {
    SELECTED.get().cloned()
}

/// Makes a path absolute, with the root as the current directory.
fn from_root(typed: &Path) -> PathBuf {
    let mut path = PathBuf::from("/");
    for part in typed.components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            part => path.push(part),
        }
    }
    path.components().collect()
}

/// The inode number of a directory.
pub fn find_directory(volume: &Volume, path: &Path) -> CodedResult<u64> {
    volume.call(calls::find_directory(RawPath(path.to_owned())))
}

/// The inode number of a directory, which is created if it is missing.
pub fn make_directory(volume: &Volume, path: &Path) -> CodedResult<u64> {
    volume.call(calls::make_directory(RawPath(path.to_owned())))
}

/// Whether a directory exists, on this machine or from the volume's root.
pub fn exists(typed: &Path) -> bool {
    locate(typed).map_or_else(|| typed.exists(), |(volume, path)| find_directory(&volume, &path).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_counts_from_the_root_and_cannot_leave_it() {
        for (typed, path) in [("a/b", "/a/b"), ("/a//b/", "/a/b"), (".", "/"), ("./a/../b", "/b"), ("../../a", "/a")] {
            assert_eq!(from_root(Path::new(typed)).as_os_str(), path, "{typed}");
        }
    }
}
