//! Finds the commits and the staged content that only a branch has.

use std::collections::{BTreeSet, HashSet};

use nexus_kernel::Result;

use super::index::{INDEX, Index};
use super::objects::Presence;
use super::reflog;
use super::refs::{self, STASH};
use crate::rules::units::{GIT, has_git_layout};
use crate::rules::{Files, Subtree, path};

/// The versions of a tree.
pub struct Versions<'a> {
    pub branch: &'a dyn Files,
    /// The state that the branch started from.
    pub start: &'a dyn Files,
    /// The directory that it merges into, unless that has been deleted.
    pub parent: Option<&'a dyn Files>,
}

/// Returns the paths of the refs whose commits only the branch has, in the repository `git_dir` and those of its
/// submodules.
pub fn unmerged_refs(versions: &Versions<'_>, git_dir: &[u8]) -> Result<Vec<Vec<u8>>> {
    let branch = versions.branch;
    let mut found = Vec::new();
    let mut pending = vec![git_dir.to_vec()];
    while let Some(path) = pending.pop() {
        if has_git_layout(&Subtree { files: branch, dir: &path })? {
            found.extend(in_repository(versions, &path)?.iter().map(|name| path::join(&path, name)));
            pending.push(path::join(&path, b"modules"));
        } else if path != git_dir {
            pending.extend(branch.paths_in(&path)?);
        }
    }
    Ok(found)
}

/// Returns the path of a repository's index if that has the only trace of a change: new content for a file that the
/// branch lacks, or has as it was at the start.
pub fn unmerged_index(versions: &Versions<'_>, git_dir: &[u8]) -> Result<Option<Vec<u8>>> {
    let Versions { branch, start, parent } = *versions;
    let Some(work_tree) = git_dir.strip_suffix(GIT) else { return Ok(None) };
    let Some(index) = Index::read(&Subtree { files: branch, dir: git_dir })? else { return Ok(None) };
    let at_start = Index::read(&Subtree { files: start, dir: git_dir })?.map(|index| index.paths).unwrap_or_default();
    let others: Vec<_> = [start].into_iter().chain(parent).map(|files| Subtree { files, dir: git_dir }).collect();
    let objects: Vec<_> = others.iter().map(|other| Presence::in_repository(other)).collect();
    for (name, entries) in index.paths.iter().filter(|(name, entries)| at_start.get(*name) != Some(entries)) {
        // The agent may have written any name into the index.
        let Some(file) = path::parse(&path::reported(&[work_tree, name].concat())) else { continue };
        for entry in entries {
            let Some(id) = entry.needed_object() else { continue };
            let is_elsewhere = objects.iter().any(|other| other.has(id.as_bytes()))
                || [branch].into_iter().chain(parent).any(|files| entry.has_content_of(files, &file));
            if !is_elsewhere && (!branch.exists(&file)? || start.has_same_file(branch, &file) == Ok(true)) {
                return Ok(Some(path::join(git_dir, INDEX)));
            }
        }
    }
    Ok(None)
}

fn in_repository(versions: &Versions<'_>, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
    let own = Subtree { files: versions.branch, dir };
    let others: Vec<_> =
        [versions.start].into_iter().chain(versions.parent).map(|files| Subtree { files, dir }).collect();
    let mut all = Vec::from_iter(refs::read_with_worktrees(&own)?);
    for id in reflog::new_ids(&refs::read_log(&own, STASH)?) {
        all.push((STASH.to_vec(), id.to_vec()));
    }
    // What a remote-tracking ref points to is on that remote.
    let remote = all.iter().filter(|(name, _)| name.starts_with(b"refs/remotes/"));
    let mut elsewhere: HashSet<Vec<u8>> = remote.map(|(_, id)| id.clone()).collect();
    for other in &others {
        elsewhere.extend(refs::read(other)?.into_values());
    }
    let objects: Vec<_> = others.iter().map(|other| Presence::in_repository(other)).collect();
    let mut names = BTreeSet::new();
    for (name, id) in all.iter().filter(|(_, id)| refs::target(id).is_none() && !elsewhere.contains(id)) {
        if !objects.iter().any(|other| other.has(id)) {
            names.insert(name.clone());
        }
    }
    Ok(Vec::from_iter(names))
}
