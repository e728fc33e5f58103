//! Finds the volume that a command's path arguments are in.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nexus::config::Environment;
use nexus_control::RawPath;
use nexus_errors::{CodedResult, Context, error};
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::is_attached;
use nexus_kernel::{FileId, ZoneIndex};
use nexus_mount::mounting::table::Entry;
use nexus_mount::remote::RemoteMount;
use nexus_server::SNAPSHOTS_DIR;

use crate::find::{
    Volume, around, by_name, check_within, data_of, mount_containing, nearest, nearest_for_runs, nested_error, private,
    resolve_parents,
};
use crate::{connect, rooted};

/// The volume's mount that contains `path`, and the canonical path. Fails for a path in a zone or attached bucket.
pub fn containing(path: &Path) -> CodedResult<(Volume, PathBuf)> {
    within(path, false)
}

/// The mount of a volume or zone that contains `path`, and the canonical path.
pub fn containing_zones(path: &Path) -> CodedResult<(Volume, PathBuf)> {
    within(path, true)
}

/// Like [`containing_zones`], but also for a volume without a mount, whose paths are not those of this machine.
pub fn of_path(path: &Path) -> CodedResult<(Volume, PathBuf)> {
    rooted::locate(path).map_or_else(|| containing_zones(path), Ok)
}

fn within(path: &Path, accepts_zones: bool) -> CodedResult<(Volume, PathBuf)> {
    if let Some((volume, _)) = rooted::locate(path) {
        return Err(error!(
            InvalidInput,
            "this command needs a path in a local mount, and {} is a server's volume",
            volume.name()
        ));
    }
    let path = path.canonicalize().with_context(|| format!("cannot access {}", path.display()))?;
    let entry = mount_containing(&path)?.filter(Entry::is_ours);
    let entry = entry.ok_or_else(|| crate::find::not_on_a_mount(&path, &path))?;
    if entry.is_branch() {
        let (path, target) = (path.display(), entry.target.display());
        return Err(error!(InvalidState, "{path} is in the branch that is mounted at {target}")
            .hint("use the volume's own mount"));
    }
    // In a mount with a mount table, the inode number tells zones and buckets from the volume's own files.
    let id = |path: &Path| path.symlink_metadata().map_or(FileId::ROOT, |metadata| FileId(metadata.ino()));
    let (is_zone, top) = match entry.is_nexus().then(|| id(&path)) {
        None => (entry.is_zone(), Some(entry.target.as_path())),
        Some(file) if file.zone() == ZoneIndex(0) => (false, None),
        Some(file) => (!is_attached(file), path.ancestors().take_while(|dir| id(dir).zone() == file.zone()).last()),
    };
    match top {
        Some(top) if top.parent().is_some_and(|dir| dir.ends_with(SNAPSHOTS_DIR)) && !accepts_zones => {
            Err(error!(ReadOnly, "{} is in a snapshot, which is read-only", path.display()))
        }
        Some(top) if !(is_zone && accepts_zones) => Err(nested_error(&path, top, is_zone)),
        _ => Ok((Volume { data: data_of(&Environment::of_process(), &entry), mount: Some(entry) }, path)),
    }
}

/// The volume that `name` names, else that of the first of `paths` that is on a mount, else [`nearest`].
pub fn by_paths<'a>(name: Option<&Path>, paths: impl IntoIterator<Item = &'a Path>) -> CodedResult<Volume> {
    by_paths_or(name, paths, nearest)
}

/// The volume that a command about runs means: that of [`by_paths`], except that outside all volumes, the caller's own
/// runs come before the mounts of other users.
pub fn of_runs<'a>(name: Option<&Path>, paths: impl IntoIterator<Item = &'a Path>) -> CodedResult<Volume> {
    by_paths_or(name, paths, || nearest_for_runs(Volume::is_of_other_user))
}

/// The volume that has the runs in a directory. No mount has those of a directory outside it.
pub fn of_runs_in(dir: &Path) -> CodedResult<Volume> {
    by_paths_or(connect::mount_flag(), [dir], || nearest_for_runs(|_| true))
}

fn by_paths_or<'a>(
    name: Option<&Path>,
    paths: impl IntoIterator<Item = &'a Path>,
    fallback: fn() -> CodedResult<Volume>,
) -> CodedResult<Volume> {
    if name.is_none() && connect::has_server() {
        return Ok(Volume::OF_SERVER);
    }
    let named = || name.and_then(|name| by_name(Some(name), None).ok());
    if let Some(volume) = rooted::selected().or_else(|| named().filter(Volume::has_paths_from_root)) {
        return Ok(volume);
    }
    let volume_at = |path: &Path| {
        private::around(path).or_else(|| around(path)).or_else(|| RemoteMount::around(path).map(Volume::of_remote))
    };
    let by_path = paths.into_iter().filter_map(resolve_parents).find_map(|path| Some((volume_at(&path)?, path)));
    match (name, by_path) {
        (Some(name), Some((volume, path))) => check_within(name, &path).map(|()| volume),
        (Some(name), None) => by_name(Some(name), None),
        (None, Some((volume, _))) => Ok(volume),
        (None, None) => fallback(),
    }
}

/// Makes a path absolute, and follows its symbolic links as far as it exists on this machine.
pub fn absolute(typed: &Path) -> CodedResult<RawPath> {
    if let Some((_, path)) = rooted::locate(typed) {
        return Ok(RawPath(path));
    }
    let path = typed.canonicalize().ok().or_else(|| resolve_parents(typed));
    path.map(RawPath)
        .ok_or_else(|| error!(NotFound, "cannot resolve {}", printable(typed)).hint("give an absolute path"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_lose_their_symbolic_links_and_need_not_exist() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        std::fs::create_dir(dir.join("real")).unwrap();
        std::os::unix::fs::symlink("real", dir.join("link")).unwrap();
        for (typed, resolved) in [("link", "real"), ("link/gone/file", "real/gone/file"), ("link/../x", "x")] {
            assert_eq!(absolute(&dir.join(typed)), Ok(RawPath(dir.join(resolved))), "{typed}");
        }
    }
}
