//! Keeps `git commit -a` from reverting a held file whose new version is already committed.
//!
//! After a run has pulled a change to an agent's settings, `HEAD` has the new file and the project still has the old one, which
//! git takes for an edit. Showing the new one would let any run install settings by committing them. So the file's entry in the
//! index gets the flag of `git update-index --skip-worktree`, for as long as the change is held. With `--assume-unchanged`
//! instead, `git stash` would overwrite the owner's file without saving it.

use std::collections::{BTreeMap, BTreeSet};

use nexus_history::rules::git::index::{INDEX, Index, MAX_INDEX_BYTES};
use nexus_history::rules::path::{below, join};
use nexus_history::rules::{Files, Subtree};
use nexus_hostfs::parts::split;
use nexus_kernel::{Error, Result};

use crate::origin::Origin;
use crate::path_fs::PathFs;
use crate::repository::{Objects, Repository};
use crate::safe::provenance::HEAD;

pub type Paths = BTreeSet<Vec<u8>>;

/// Flags those of `wanted` that differ from their committed version, and clears the flags of the rest of `flagged`.
/// Returns the paths that are flagged now.
pub fn set_flags(real: &PathFs, origin: &Origin, wanted: &Paths, flagged: &Paths) -> Result<Paths> {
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
        let objects = Objects::open(&common_dir).map_err(|_| Error::Invalid)?;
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
