//! Finds the files that an undo changes and that others have staged in git, perhaps with the agent's changes in them.

use std::collections::BTreeMap;
use std::path::Path;

use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result};
use nexus_services::{UndoChange, UndoNote};

use super::in_zone;
use crate::changes::git::index::Index;
use crate::changes::path;
use crate::changes::view::View;

/// The index of a working tree when the run began and after the undo, and the paths that differ so far.
struct WorkTree {
    start: Index,
    result: Index,
    staged: Vec<Vec<u8>>,
}

/// Returns a note for each working tree whose index has a changed file in another version than when the run began.
/// `top` is the path of the two views in their zone.
pub fn notes(start: &View, result: &View, changes: &[UndoChange], top: &Path) -> Result<Vec<UndoNote>> {
    let root = in_zone(top, b"");
    let mut dirs = BTreeMap::<Vec<u8>, Option<WorkTree>>::new();
    for path in changes.iter().filter_map(|change| path::parse(change.path.strip_prefix(&root).ok()?)) {
        for (dir, rest) in path::ancestors(&path) {
            if !dirs.contains_key(dir) {
                let both = index_of(start, dir)?.zip(index_of(result, dir)?);
                dirs.insert(dir.to_vec(), both.map(|(start, result)| WorkTree { start, result, staged: Vec::new() }));
            }
            if let Some(Some(tree)) = dirs.get_mut(dir) {
                let is_staged = tree.result.paths.get(rest).is_some_and(|now| tree.start.paths.get(rest) != Some(now));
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
        Some(UndoNote { path: in_zone(top, &dir), text })
    };
    Ok(dirs.into_iter().filter_map(note).collect())
}

fn index_of(view: &View, work_tree: &[u8]) -> Result<Option<Index>> {
    let Some(git_dir) = view.resolve(&path::join(work_tree, b".git"))? else { return Ok(None) };
    match Index::read(view, git_dir) {
        Err(Error::FileTooLarge) => Ok(None),
        index => index,
    }
}
