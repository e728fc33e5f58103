//! [`Linked`]: the git directory of a linked worktree or a submodule, as a part of its tracked directory.
//!
//! It lies elsewhere on the host, and gets the path [`LINKED_GIT_DIR`], which no listing has. So one record has a commit
//! together with its files, and all rules for `.git` apply.

use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nexus_history::rules::path::{below, is_within, join, reported};

/// Where a tracked directory has the git directory that its `.git` file leads to. Records have this path.
pub const LINKED_GIT_DIR: &[u8] = b".nexus-repository/.git";
/// The directory above it. The host does not have it, so it takes the attributes of the git directory.
pub(super) const HOLDER: &[u8] = b".nexus-repository";

pub(crate) struct Linked {
    pub dir: Arc<OwnedFd>,
    /// Its canonical path on the host.
    pub path: PathBuf,
    /// The second path of the tracked directory, if that lies in the git directory, as is common with a bare repository.
    second_path: Option<Vec<u8>>,
}

impl Linked {
    pub(super) fn new(dir: Arc<OwnedFd>, path: &Path, tracked: &Path) -> Linked {
        let second_path = tracked.strip_prefix(path).ok().map(|rest| join(LINKED_GIT_DIR, rest.as_os_str().as_bytes()));
        Linked { dir, path: path.to_owned(), second_path }
    }

    /// Whether a path is at or below a *placeholder*: a directory that looks empty, so that no file has two paths.
    pub(super) fn is_in_placeholder(&self, path: &[u8]) -> bool {
        is_within(path, HOLDER) && !is_within(path, LINKED_GIT_DIR)
            || self.second_path.as_ref().is_some_and(|second| is_within(path, second))
    }

    /// Whether a path can be neither removed nor renamed.
    pub(super) fn is_fixed(&self, path: &[u8]) -> bool {
        is_within(self.second_path.as_deref().unwrap_or(LINKED_GIT_DIR), path)
    }
}

/// Returns a path of a tracked directory as users know it. In its linked `repository`, that is an absolute path.
pub fn shown_path(path: &[u8], repository: Option<&Path>) -> PathBuf {
    match (repository, below(path, LINKED_GIT_DIR)) {
        (Some(repository), _) if path == HOLDER || path == LINKED_GIT_DIR => repository.to_owned(),
        (Some(repository), Some(rest)) => repository.join(reported(rest)),
        _ => reported(path),
    }
}
