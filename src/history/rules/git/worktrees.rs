//! Finds the linked worktrees that an undo would remove only in part.
//!
//! A worktree is two directories that point at each other. If others have worked in either, a part of it survives the
//! removal. Without its `.git` file, git there would then act on the repository around it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use nexus_git_syntax::Pointer;
use nexus_kernel::Result;
use nexus_services::{UndoAction, UndoChange};

use super::layout::common_dir;
use super::refs::HEAD;
use crate::rules::ignore::pointer_targets;
use crate::rules::units::GIT;
use crate::rules::{Files, path};

const BACK_POINTER: &[u8] = b"gitdir";
const MAX_POINTER_BYTES: u64 = 8192;

/// A worktree that has to stay whole.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct UsedWorktree {
    pub dir: Vec<u8>,
    /// Its own git directory, or all of its repository if the undo would remove that too.
    git_dir: Vec<u8>,
}

impl UsedWorktree {
    pub const NOTE: &str = "this worktree has been used since, so it stays whole: `git worktree remove` removes it";

    /// The directories that the undo must leave out.
    pub fn tops(&self) -> [&[u8]; 2] {
        [&self.dir, &self.git_dir]
    }
}

/// Examines the report of an undo that has not been applied to `files` yet. Its paths start with `root`.
pub fn broken_by(
    files: &dyn Files,
    changes: &[UndoChange],
    kept: &[PathBuf],
    root: &Path,
) -> Result<BTreeSet<UsedWorktree>> {
    let inner = |path: &PathBuf| path::parse(path.strip_prefix(root).ok()?);
    let removals = changes.iter().filter(|change| change.action == UndoAction::Removed);
    let removed: BTreeSet<_> = removals.filter_map(|change| inner(&change.path)).collect();
    let kept: BTreeSet<_> = kept.iter().filter_map(inner).collect();
    let mut dirs = kept.clone();
    for path in &removed {
        match path::ancestors(path).next() {
            Some((dir, GIT)) => drop(dirs.insert(dir.to_vec())),
            Some((git_dir, BACK_POINTER)) => {
                let pointer = follow(files, git_dir, BACK_POINTER).unwrap_or_default();
                dirs.extend(pointer.strip_suffix(b"/.git").map(<[u8]>::to_vec));
            }
            _ => {}
        }
    }
    let mut broken = BTreeSet::new();
    for dir in dirs.into_iter().filter(|dir| !dir.is_empty()) {
        let Some(git_dir) = follow(files, &dir, GIT) else { continue };
        let common = common_dir(&git_dir);
        if common == git_dir {
            continue;
        }
        let has_conflict = kept.iter().any(|path| path::is_within(path, &git_dir) || path == common);
        if has_conflict || files.paths_in(&dir)?.iter().any(|entry| !removed.contains(entry)) {
            let git_dir = if removed.contains(&path::join(common, HEAD)) { common.to_vec() } else { git_dir };
            broken.insert(UsedWorktree { dir, git_dir });
        }
    }
    Ok(broken)
}

/// Where the file `name` in a directory points, if that is among the files.
fn follow(files: &dyn Files, dir: &[u8], name: &[u8]) -> Option<Vec<u8>> {
    let text = files.content(&path::join(dir, name), MAX_POINTER_BYTES).ok()??;
    let target = Pointer::parse(name, &text)?.trimmed();
    pointer_targets(dir, target).into_iter().rfind(|path| !path.starts_with(b"/") && files.exists(path) == Ok(true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::MemoryFiles;

    #[test]
    fn a_worktree_goes_whole_or_stays_whole() {
        let table = [
            (".git/worktrees/w/gitdir", "/app/w/.git\n"),
            ("w/.git", "gitdir: /app/.git/worktrees/w\n"),
            ("w/file", ""),
        ];
        let files = MemoryFiles(table.map(|(path, text)| (path.into(), text.into())).into());
        let breaks = |removed: &[&str], kept: &[PathBuf]| {
            let changes = removed.iter().map(|path| UndoChange { path: path.into(), action: UndoAction::Removed });
            !broken_by(&files, &Vec::from_iter(changes), kept, Path::new("")).unwrap().is_empty()
        };
        let all = table.map(|(path, _)| path);
        assert!(!breaks(&all, &[]));
        assert!(!breaks(&["w/file"], &[]));
        assert!(breaks(&all[..1], &[]));
        assert!(breaks(&all[..2], &[]));
        assert!(breaks(&all[1..], &[".git/worktrees/w".into()]));
        assert!(breaks(&["w/file"], &["w".into()]));
    }
}
