//! [`MergeRights`]: keeps a merge to what its sender may change.

use std::collections::BTreeSet;
use std::path::Path;

use nexus_errors::error;
use nexus_kernel::command::Patch;
use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, ZoneIndex};

use super::attempt::{Attempt, Failure};
use crate::changes::path;
use crate::changes::types::PathChange;

/// What the sender of a merge may change in the directory that it merges into.
pub trait MergeRights {
    /// Whether it may create, change or remove what is at a path below `dir`.
    fn may_change_path(&self, dir: FileId, path: &Path) -> bool;
    /// Whether it may move a directory, with all that is in it, between two paths below `dir`.
    fn may_move_directory(&self, dir: FileId, from: &Path, to: &Path) -> bool;
    /// Whether it may change an existing file, or the entries of an existing directory.
    fn may_change(&self, file: FileId) -> bool;
}

/// Fails unless all paths of `changes` below `dir` may be changed.
pub(super) fn check_paths(rights: &dyn MergeRights, dir: FileId, changes: &[PathChange]) -> Attempt<()> {
    let is_refused_move = |change: &PathChange| {
        let from = change.old_path.as_ref().filter(|_| change.kind == FileKind::Directory);
        from.is_some_and(|from| !rights.may_move_directory(dir, from, &change.path))
    };
    let mut denied = changes.iter().flat_map(|change| {
        let paths = change.old_path.iter().chain([&change.path]);
        paths.filter(move |path| !rights.may_change_path(dir, path) || is_refused_move(change))
    });
    let Some(first) = denied.next() else { return Ok(()) };
    let more = match denied.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let problem = error!(PermissionDenied, "you may not change {}{more}", path::quoted(first));
    Err(Failure::Obstacle(problem.hint("name the other paths, or leave those out with --exclude")))
}

/// Fails unless all files that a patch changes may be changed. They can be at other paths than in the branch.
pub(super) fn check_patch(rights: &dyn MergeRights, zone: ZoneIndex, patch: &Patch) -> Attempt<()> {
    let new: BTreeSet<_> = patch.inodes.iter().filter(|inode| inode.is_new).map(|inode| inode.ino).collect();
    let named = patch.link.iter().chain(&patch.unlink).flat_map(|name| [name.parent, name.ino]);
    let changed: BTreeSet<_> = named.chain(patch.inodes.iter().map(|inode| inode.ino)).collect();
    match changed.difference(&new).all(|ino| rights.may_change(FileId::new(zone, *ino))) {
        true => Ok(()),
        false => Err(Failure::Obstacle(
            error!(PermissionDenied, "it would change a file or directory that you may not change")
                .hint("one may have been moved since the branch was made"),
        )),
    }
}
