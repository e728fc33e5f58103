//! Finds the commits that only a branch has.

use std::collections::HashSet;

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use super::commits::has_object;
use super::refs;
use crate::changes::path;
use crate::changes::unit::has_git_layout;
use crate::changes::view::View;

/// The file that changes with every ref of a repository in the reftable format.
const REFTABLE_LIST: &[u8] = b"reftable/tables.list";
const MAX_REFTABLE_LIST_BYTES: u64 = 1 << 20;

/// The versions of a tree.
pub struct Versions<'a> {
    pub branch: &'a View,
    /// The snapshot that the branch started from.
    pub start: &'a View,
    /// The directory that it merges into, unless that has been deleted.
    pub parent: Option<&'a View>,
}

/// Returns the paths of the refs whose commits only the branch has, in the repository `git_dir` and those of its
/// submodules.
pub fn unmerged_refs(versions: &Versions<'_>, git_dir: &[u8]) -> Result<Vec<Vec<u8>>> {
    let branch = versions.branch;
    let mut found = Vec::new();
    let mut pending = vec![git_dir.to_vec()];
    while let Some(path) = pending.pop() {
        let Some(dir) = branch.resolve(&path)? else { continue };
        if has_git_layout(branch, dir)? {
            found.extend(in_repository(versions, &path, dir)?.iter().map(|name| path::join(&path, name)));
            pending.push(path::join(&path, b"modules"));
        } else if path != git_dir {
            let dirs = branch.list(dir)?.into_iter().filter(|entry| entry.kind == FileKind::Directory);
            pending.extend(dirs.map(|entry| path::join(&path, &entry.name)));
        }
    }
    Ok(found)
}

fn in_repository(versions: &Versions<'_>, path: &[u8], dir: Ino) -> Result<Vec<Vec<u8>>> {
    let mut others = Vec::new();
    for view in [versions.start].into_iter().chain(versions.parent) {
        others.extend(view.resolve(path)?.map(|dir| (view, dir)));
    }
    let all = refs::read(versions.branch, dir)?;
    // What a remote-tracking ref points to is on that remote.
    let remote = all.iter().filter(|(name, _)| name.starts_with(b"refs/remotes/"));
    let mut elsewhere: HashSet<Vec<u8>> = remote.map(|(_, id)| id.clone()).collect();
    let mut reftable = versions.branch.read_small(dir, REFTABLE_LIST, MAX_REFTABLE_LIST_BYTES)?;
    for (view, dir) in &others {
        elsewhere.extend(refs::read(view, *dir)?.into_values());
        if view.read_small(*dir, REFTABLE_LIST, MAX_REFTABLE_LIST_BYTES)? == reftable {
            reftable = None;
        }
    }
    // The refs in a reftable are not read, so any change to it counts.
    let mut names = Vec::from_iter(reftable.map(|_| b"reftable".to_vec()));
    for (name, id) in all.iter().filter(|(_, id)| refs::target(id).is_none() && !elsewhere.contains(*id)) {
        if !others.iter().any(|(view, dir)| has_object(view, *dir, id)) {
            names.push(name.clone());
        }
    }
    Ok(names)
}
