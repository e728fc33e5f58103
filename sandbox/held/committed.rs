//! Keeps `git commit -a` from reverting a held file whose new version is already committed.
//!
//! After a run has pulled a change to an agent's settings, `HEAD` has the new file and the project still has the old one, which
//! git takes for an edit. Showing the new one would let any run install settings by committing them. So the file's entry in the
//! index gets the flag of `git update-index --skip-worktree`, for as long as the change is held. With `--assume-unchanged`
//! instead, `git stash` would overwrite the owner's file without saving it. The run itself sees the held
//! version, so `layer/index.rs` hides the flag from it.

use std::collections::BTreeMap;

use nexus_history::rules::git::commits::Commits;
use nexus_history::rules::git::index::{INDEX, Index, MAX_INDEX_BYTES};
use nexus_history::rules::git::moves::is_pull_or_switch;
use nexus_history::rules::git::{reflog, refs};
use nexus_history::rules::path::{below, join, lineage};
use nexus_history::rules::{Files, Subtree};
use nexus_hostfs::parts::split;
use nexus_kernel::{Error, Result};

use crate::blobs::Blobs;
use crate::change::{Change, Paths};
use crate::origin::Origin;
use crate::path_fs::PathFs;
use crate::repository::Repository;
use crate::safe::provenance::{HEAD, entry_for};

/// How many of the latest moves of `HEAD` are searched for the one that has brought a file.
const MAX_MOVES: usize = 200;

/// The paths of the changes that lead to what `HEAD` has through a pull or a switch, with the directories above them.
pub(crate) fn checked_out<'a>(
    real: &PathFs,
    origin: &Origin,
    blobs: &Blobs,
    changes: impl Iterator<Item = &'a Change>,
) -> Paths {
    let mut paths = Paths::new();
    for change in changes.filter(|change| change.key().is_none()) {
        if is_checked_out(real, origin, blobs, change) == Some(true) {
            paths.extend(lineage(change.path()).into_iter().map(<[u8]>::to_vec));
        }
    }
    paths
}

fn is_checked_out(real: &PathFs, origin: &Origin, blobs: &Blobs, change: &Change) -> Option<bool> {
    let repository = Repository::around(real, origin, split(change.path()).0)?;
    let name = below(change.path(), &repository.work_tree)?;
    let common_dir = Subtree { files: real, dir: &repository.common_dir };
    let commits = Commits::open(&common_dir).ok()?;
    let result = entry_for(change.result(), &commits, blobs).ok()?;
    let has_result = |commit: &str| commits.at(commit, name).ok() == Some(result);
    if !has_result(repository.tips(real).ok()?.get(HEAD)?) {
        return Some(false);
    }
    let log = refs::read_log(&Subtree { files: real, dir: &repository.git_dir }, refs::HEAD).ok()?;
    let mut latest = reflog::lines(&log).rev().take(MAX_MOVES);
    latest.find(|line| has_result(&line.new_id()) && !has_result(&line.old_id())).map(is_pull_or_switch)
}

/// Flags those of `wanted` that differ from their committed version, and clears the flags of the rest of `flagged`.
/// Returns the paths that are flagged now.
pub(crate) fn set_flags(real: &PathFs, origin: &Origin, wanted: &Paths, flagged: &Paths) -> Result<Paths> {
    let mut by_repository = BTreeMap::<_, Vec<_>>::new();
    for path in wanted.union(flagged) {
        if let Some(repository) = Repository::around(real, origin, split(path).0) {
            by_repository.entry(repository).or_default().push(path);
        }
    }
    let mut result = Paths::new();
    for (repository, paths) in by_repository {
        let file = join(&repository.git_dir, INDEX);
        let Some((inode, old)) = real.inode(&file)?.zip(real.content(&file, MAX_INDEX_BYTES)?) else { continue };
        let mut index = Index::parse(&old).ok_or(Error::NotSupported)?;
        let head = repository.tips(real)?.remove(HEAD).unwrap_or_default();
        let common_dir = Subtree { files: real, dir: &repository.common_dir };
        let objects = Commits::open(&common_dir).map_err(|_| Error::Invalid)?;
        let mut has_changed = false;
        for path in paths {
            let name = below(path, &repository.work_tree).unwrap_or_default();
            let Some([entry]) = index.paths.get_mut(name).map(Vec::as_mut_slice) else { continue };
            let was_set = entry.skips_worktree();
            if was_set && !flagged.contains(path) {
                // The owner has set it.
                continue;
            }
            // An entry with the flag names no object.
            entry.set_skip_worktree(false);
            let is_due = wanted.contains(path)
                && matches!(objects.at(&head, name), Ok(Some(at)) if Some(at.id.to_string()) == entry.needed_object())
                && !entry.has_content_of(real, path);
            has_changed |= is_due != was_set;
            entry.set_skip_worktree(is_due);
            if is_due {
                result.insert(path.clone());
            }
        }
        if has_changed {
            index.distrust_since(inode.mtime.sec);
            real.replace_under_lock(&file, &inode, Some(&old), &index.encode())?;
        }
    }
    Ok(result)
}
