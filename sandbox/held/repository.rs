//! [`Repository`]: finds the git directory of a path, and the tips of its refs.

use std::collections::BTreeMap;

use nexus_history::rules::git::refs;
use nexus_history::rules::path::{join, lineage};
use nexus_history::rules::{Files, Subtree};

use super::origin::Origin;

const MAX_POINTER_BYTES: u64 = 8192;

/// The commits of `HEAD`, of the stash and of the local and remote branches, in hexadecimal, by the full names of their refs.
pub(crate) type Tips = BTreeMap<String, String>;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Repository {
    pub work_tree: Vec<u8>,
    pub git_dir: Vec<u8>,
    /// Has the objects. It differs from `git_dir` in a linked worktree.
    pub common_dir: Vec<u8>,
}

impl Repository {
    /// The innermost one whose working tree has a directory, if its git directory is among the files.
    pub(crate) fn around(files: &dyn Files, origin: &Origin, dir: &[u8]) -> Option<Repository> {
        let work_tree = lineage(dir).into_iter().rev().find(|dir| files.exists(&join(dir, b".git")) == Ok(true))?;
        let read = |path: &[u8]| files.content(path, MAX_POINTER_BYTES).ok().flatten();
        let mut git_dir = join(work_tree, b".git");
        if !files.is_dir(&git_dir).ok()? {
            git_dir = origin.follow_dot_git(work_tree, &read(&git_dir)?)?;
        }
        let common_dir = match read(&join(&git_dir, b"commondir")) {
            Some(text) => origin.follow_pointer(&git_dir, &text)?,
            None => git_dir.clone(),
        };
        Some(Repository { work_tree: work_tree.to_vec(), git_dir, common_dir })
    }

    pub(crate) fn tips(&self, files: &dyn Files) -> nexus_kernel::Result<Tips> {
        let mut all = refs::read(&Subtree { files, dir: &self.common_dir })?;
        if let Some(head) = refs::read_head(&Subtree { files, dir: &self.git_dir })? {
            all.insert(refs::HEAD.to_vec(), head);
        }
        let mut tips = Tips::new();
        for name in all.keys().filter(|name| {
            *name == refs::HEAD
                || *name == refs::STASH
                || name.starts_with(b"refs/heads/")
                || name.starts_with(b"refs/remotes/")
        }) {
            if let Some(id) = refs::resolve(&all, name) {
                tips.insert(name.escape_ascii().to_string(), id.to_ascii_lowercase().escape_ascii().to_string());
            }
        }
        Ok(tips)
    }
}
