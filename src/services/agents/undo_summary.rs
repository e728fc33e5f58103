//! Folds the paths of an undo by directory, so that its report can be read.
//!
//! A directory that came back or was removed stands for all that it held, and a repository for the files in it. Beyond
//! that, paths are folded into ever shallower directories until the lines of one action fit on a screen.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use nexus_kernel::util::cold::ColdSort;

use crate::api::{RawPath, UndoLine};
use crate::undo_types::{UndoAction, UndoChange};

/// The most lines for one action.
const MAX_LINES: usize = 20;

/// Summarises what was changed.
pub fn of_changes(changes: &[UndoChange]) -> Vec<UndoLine> {
    let has = |action: UndoAction| -> BTreeSet<&Path> {
        changes.iter().filter(|change| change.action == action).map(|change| &*change.path).collect()
    };
    let whole_dirs = [has(UndoAction::BroughtBack), has(UndoAction::Removed)];
    let mut by_action = BTreeMap::<&str, BTreeSet<&Path>>::new();
    let mut repositories = BTreeMap::<&Path, u64>::new();
    let mut origins = BTreeMap::new();
    for UndoChange { path, action } in changes {
        let repository = path.ancestors().skip(1).filter(|dir| dir.ends_with(".git")).last();
        if let Some(repository) = repository.filter(|dir| !whole_dirs.iter().any(|dirs| dirs.contains(dir))) {
            *repositories.entry(repository).or_default() += 1;
            continue;
        }
        let name = match action {
            UndoAction::BroughtBack => "brought_back",
            UndoAction::Removed => "removed",
            UndoAction::MovedBack(from) => {
                origins.insert(&**path, from);
                "moved_back"
            }
            UndoAction::Reverted => "reverted",
            UndoAction::Merged => "merged",
        };
        by_action.entry(name).or_default().insert(path);
    }
    let mut lines: Vec<_> = by_action.iter().flat_map(|(action, paths)| fold(action, paths)).collect();
    for line in lines.iter_mut().filter(|line| line.action == "moved_back" && line.is_whole) {
        line.from = origins.get(&*line.path.0).map(|from| RawPath(PathBuf::clone(from)));
    }
    lines.extend(repositories.into_iter().map(|(dir, below)| UndoLine { below, ..line("changed", dir) }));
    lines.cold_sort_by(|a, b| a.path.0.cmp(&b.path.0));
    lines
}

/// Summarises what was left alone.
pub fn of_kept(paths: &[RawPath]) -> Vec<UndoLine> {
    fold("kept", &paths.iter().map(|path| &*path.0).collect())
}

fn line(action: &str, path: &Path) -> UndoLine {
    UndoLine { action: action.to_owned(), path: RawPath(path.to_owned()), is_whole: false, below: 0, from: None }
}

fn fold(action: &str, paths: &BTreeSet<&Path>) -> Vec<UndoLine> {
    let covers_content = matches!(action, "brought_back" | "removed");
    let mut lines: Vec<UndoLine> = Vec::new();
    for path in paths {
        match lines.last_mut() {
            Some(dir) if covers_content && path.starts_with(&dir.path.0) => dir.below += 1,
            _ => lines.push(UndoLine { is_whole: true, ..line(action, path) }),
        }
    }
    let mut depth = lines.iter().map(|line| line.path.0.iter().count()).max().unwrap_or(0);
    while lines.len() > MAX_LINES && depth > 1 {
        depth -= 1;
        let top = |line: &UndoLine| line.path.0.iter().take(depth).collect::<PathBuf>();
        let groups = lines.chunk_by(|a, b| top(a) == top(b)).filter_map(|group| match group {
            [] => None,
            [only] => Some(only.clone()),
            [first, ..] => {
                let dir = top(first);
                let is_whole = first.is_whole && first.path.0 == dir;
                let count: u64 = group.iter().map(|line| line.below + u64::from(line.is_whole)).sum();
                Some(UndoLine { is_whole, below: count - u64::from(is_whole), ..line(action, &dir) })
            }
        });
        lines = groups.collect();
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(changes: impl IntoIterator<Item = (String, UndoAction)>) -> Vec<String> {
        let changes: Vec<_> =
            changes.into_iter().map(|(path, action)| UndoChange { path: path.into(), action }).collect();
        let text =
            |line: UndoLine| format!("{} {} {} {}", line.action, line.path.0.display(), line.is_whole, line.below);
        of_changes(&changes).into_iter().map(text).collect()
    }

    #[test]
    fn directories_and_repositories_stand_for_what_they_hold() {
        let changes = [
            ("/m/.git/index", UndoAction::Merged),
            ("/m/.git/refs/heads/main", UndoAction::Reverted),
            ("/m/data", UndoAction::BroughtBack),
            ("/m/data/a", UndoAction::BroughtBack),
            ("/m/data/b/c", UndoAction::BroughtBack),
            ("/m/data.txt", UndoAction::BroughtBack),
        ];
        let expected = ["changed /m/.git false 2", "brought_back /m/data true 2", "brought_back /m/data.txt true 0"];
        assert_eq!(summary(changes.map(|(path, action)| (path.to_owned(), action))), expected);
    }

    #[test]
    fn many_paths_fold_into_their_directories_and_every_one_is_counted() {
        let many = (0..300).map(|n| format!("/m/src/{}/{n}.rs", n % 3));
        let paths = many.chain(["/m/README".to_owned(), "/m/docs/x/y".to_owned()]);
        let expected = [
            "reverted /m/README true 0",
            "reverted /m/docs/x/y true 0",
            "reverted /m/src/0 false 100",
            "reverted /m/src/1 false 100",
            "reverted /m/src/2 false 100",
        ];
        assert_eq!(summary(paths.map(|path| (path, UndoAction::Reverted))), expected);
    }
}
