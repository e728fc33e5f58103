//! Recognises the new repositories, submodules and worktrees that lead nowhere else, and the data files in them.
//!
//! Such a git directory is put in place with its data and its safe settings. Its hooks and all else stay held.

use nexus_history::rules::Files;
use nexus_history::rules::path::{ancestors, below, join, names};
use nexus_hostfs::parts::split;
use nexus_services::holding::GitPlace;
use nexus_services::holding::git_config::{Role, named_paths};

use super::Review;
use crate::change::{Change, Edit, Version};

/// The data files that the view does not let a run write. In the last, Claude Code notes where its worktree began.
const FURTHER_DATA: [&[u8]; 5] = [b"description", b"info/exclude", b"info/sparse-checkout", b"locked", b"CLAUDE_BASE"];

impl Review<'_> {
    /// Chooses a new directory and its pointers, if it is a safe git directory.
    pub(super) fn review_git_dir(&mut self, dir: &[u8]) -> Option<()> {
        self.new_content(&join(dir, b"HEAD"))?;
        let has_link = self.within(dir).iter().any(|change| change.result().is_some_and(Version::is_symlink));
        let has = |name: &[u8]| self.at(&join(dir, name)).is_some();
        if has_link || has(b"objects/info/alternates") {
            return None;
        }
        let is_complete = has(b"objects") && has(b"refs") && !has(b"commondir") && !has(b"gitdir");
        let mut pointers = Vec::new();
        if let (work_tree, b".git") = split(dir) {
            if !is_complete || !self.is_ordinary_dir(work_tree) {
                return None;
            }
        } else {
            let (outer, rest) = ancestors(dir).find(|(above, _)| self.is_git_dir(above))?;
            let is_worktree = split(rest).0 == b"worktrees";
            let pointer = if is_worktree {
                self.pointer_of_worktree(dir, outer)?
            } else if rest.starts_with(b"modules/") && is_complete {
                join(&self.work_tree_of_module(dir)?, b".git")
            } else {
                return None;
            };
            let (work_tree, name) = split(&pointer);
            let leads_back = self.project.origin.follow_dot_git(work_tree, &self.new_content(&pointer)?)? == dir;
            if name != b".git"
                || !leads_back
                || !self.is_ordinary_dir(work_tree)
                || self.project.real.is_dir(work_tree) != Ok(true)
            {
                return None;
            }
            if is_worktree {
                self.new_worktrees.insert(work_tree.to_vec(), outer.to_vec());
                pointers.extend([join(dir, b"commondir"), join(dir, b"gitdir")]);
            }
            pointers.push(pointer);
        }
        self.safe.extend(pointers.iter().filter_map(|path| self.by_path.get(path)).flatten());
        self.new_git_dirs.insert(dir.to_vec());
        Some(())
    }

    /// Returns the path of the `.git` file of a new worktree, unless the owner's git would run something from there.
    fn pointer_of_worktree(&self, dir: &[u8], common_dir: &[u8]) -> Option<Vec<u8>> {
        let follow = |name: &[u8]| self.project.origin.follow_pointer(dir, &self.new_content(&join(dir, name))?);
        // With `core.hooksPath = .husky`, the hooks of the new worktree are files that the run has written freely.
        let config = self.real_content(&join(common_dir, b"config")).unwrap_or_default();
        let names_work_tree = named_paths(&config).iter().any(|named| {
            let path = named.path.as_os_str().as_encoded_bytes();
            let is_file =
                || path.contains(&b'/') || self.project.real.exists(&join(split(common_dir).0, path)) != Ok(false);
            named.role == Role::Include || named.path.is_relative() && (named.role != Role::Argument || is_file())
        });
        if names_work_tree || follow(b"commondir")? != common_dir {
            return None;
        }
        follow(b"gitdir")
    }

    fn work_tree_of_module(&self, dir: &[u8]) -> Option<Vec<u8>> {
        for change in self.within(&join(dir, b"config")) {
            if let Edit::Setting { key, new, .. } = &change.edit
                && key.to_string() == "core.worktree"
                && let [Some(path)] = &new[..]
            {
                return self.project.origin.follow(dir, path.as_bytes());
            }
        }
        None
    }

    /// Whether a value of `core.worktree` is the one with which a new submodule was found to be safe.
    pub(super) fn is_checked_work_tree(&self, git_dir: &[u8], value: &str) -> bool {
        let Some(work_tree) = self.project.origin.follow(git_dir, value.as_bytes()) else { return false };
        let pointer = join(&work_tree, b".git");
        self.by_path.get(&pointer).into_iter().flatten().any(|index| self.safe.contains(index))
            && self
                .new_content(&pointer)
                .and_then(|text| self.project.origin.follow_dot_git(&work_tree, &text))
                .as_deref()
                == Some(git_dir)
    }

    /// Whether a change writes a data file or directory of a safe git directory.
    pub(super) fn is_git_data(&self, change: &Change) -> bool {
        let Some(result) = change.result().filter(|result| !result.is_symlink()) else { return false };
        let is_further_data = |inner: &[u8]| {
            let is_sample =
                below(inner, b"hooks").is_some_and(|name| name.ends_with(b".sample") && !name.contains(&b'/'));
            if result.is_dir() {
                matches!(inner, b"hooks" | b"branches")
            } else {
                FURTHER_DATA.contains(&inner) || is_sample && change.base().is_none()
            }
        };
        match ancestors(change.path()).find(|(dir, _)| self.new_git_dirs.contains(*dir)) {
            Some((_, inner)) => {
                is_further_data(inner) || !names(inner).fold(GitPlace::GitDir, GitPlace::descend).is_read_only()
            }
            None => {
                !result.is_dir()
                    && ancestors(change.path())
                        .take(2)
                        .any(|(dir, inner)| FURTHER_DATA.contains(&inner) && self.is_git_dir(dir))
            }
        }
    }
}
