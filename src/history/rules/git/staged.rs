//! Finds the files that an undo changes and that others have staged in git, perhaps with the agent's changes in them.

use std::collections::BTreeMap;
use std::path::Path;

use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result, Timestamp};
use nexus_services::{UndoChange, UndoNote};

use super::index::Index;
use crate::rules::{Files, Subtree, path};

/// The index of a working tree after the undo, and the paths that others have staged.
struct WorkTree {
    /// The index when the run began, if that is known.
    start: Option<Index>,
    result: Index,
    staged: Vec<Vec<u8>>,
}

/// What is known of the time when a run began.
#[derive(Clone, Copy)]
pub enum Start<'a> {
    Files(&'a dyn Files),
    /// An entry that is of a file modified after this time has been staged since.
    Time(Timestamp),
}

/// Returns a note for each working tree whose index has a changed file in another version than when the run began.
/// The paths of the changes and the notes start with `root`.
pub fn notes(start: Start<'_>, result: &dyn Files, changes: &[UndoChange], root: &Path) -> Result<Vec<UndoNote>> {
    let mut dirs = BTreeMap::<Vec<u8>, Option<WorkTree>>::new();
    for path in changes.iter().filter_map(|change| path::parse(change.path.strip_prefix(root).ok()?)) {
        for (dir, rest) in path::ancestors(&path) {
            if !dirs.contains_key(dir) {
                let start = if let Start::Files(files) = start { index_of(files, dir)? } else { None };
                dirs.insert(
                    dir.to_vec(),
                    index_of(result, dir)?.map(|result| WorkTree { start, result, staged: Vec::new() }),
                );
            }
            if let Some(Some(tree)) = dirs.get_mut(dir) {
                let is_staged = tree.result.paths.get(rest).is_some_and(|now| match start {
                    Start::Files(_) => tree.start.as_ref().is_some_and(|start| start.paths.get(rest) != Some(now)),
                    Start::Time(began) => {
                        now.iter().any(|entry| entry.mtime() > began && !entry.has_content_of(result, &path))
                    }
                });
                tree.staged.extend(is_staged.then(|| rest.to_vec()));
                break;
            }
        }
    }
    let note = |(dir, tree): (Vec<u8>, Option<WorkTree>)| {
        let staged = tree?.staged;
        let more = if staged.len() > 1 { format!(" and {} more", staged.len() - 1) } else { String::new() };
        let text = format!(
            "others have staged or committed {}{more} since the run began, perhaps with the agent's changes: `git diff` \
             shows what git still has",
            printable(&path::reported(staged.first()?))
        );
        Some(UndoNote { path: root.join(path::reported(&dir)).components().collect(), text })
    };
    Ok(dirs.into_iter().filter_map(note).collect())
}

fn index_of(files: &dyn Files, work_tree: &[u8]) -> Result<Option<Index>> {
    match Index::read(&Subtree { files, dir: &path::join(work_tree, b".git") }) {
        Err(Error::FileTooLarge) => Ok(None),
        index => index,
    }
}
