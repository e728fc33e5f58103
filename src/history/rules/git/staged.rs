//! Finds the files that an undo changes and that were staged in git since the run began, perhaps with the agent's changes.

use std::collections::BTreeMap;
use std::path::Path;

use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result, Timestamp};
use nexus_services::{UndoChange, UndoNote};

use super::commits::Commits;
use super::index::Index;
use super::reflog;
use super::refs::{self, HEAD};
use crate::rules::{Files, Subtree, path};

/// The index of a working tree after the undo, and the paths that have been staged.
struct WorkTree {
    /// The index when the run began, if that is known.
    start: Option<Index>,
    result: Index,
    staged: Vec<Vec<u8>>,
}

impl WorkTree {
    /// Drops the paths whose entries equal the commit that was checked out when the run began. Such an entry gets a new
    /// time whenever git writes the file, as in `git checkout FILE`.
    fn forget_committed(&mut self, git_dir: &dyn Files, began: Timestamp) {
        if self.staged.is_empty() {
            return;
        }
        let log = refs::read_log(git_dir, HEAD).unwrap_or_default();
        let earlier = reflog::lines(&log).rfind(|line| line.time_sec().is_some_and(|sec| sec <= began.sec));
        let (Some(earlier), Ok(commits)) = (earlier, Commits::open(git_dir)) else { return };
        self.staged.retain(|file| {
            let Ok(Some(committed)) = commits.at(&earlier.new_id(), file) else { return true };
            !self.result.paths.get(file).into_iter().flatten().all(|entry| entry.stages(committed))
        });
    }
}

/// What is known of the time when a run began.
#[derive(Clone, Copy)]
pub enum Start<'a> {
    Files(&'a dyn Files),
    /// An entry that is of a file modified after this time has been staged since, unless it was committed before.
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
        let mut tree = tree?;
        if let Start::Time(began) = start {
            tree.forget_committed(&Subtree { files: result, dir: &path::join(&dir, b".git") }, began);
        }
        let staged = tree.staged;
        let more = if staged.len() > 1 { format!(" and {} more", staged.len() - 1) } else { String::new() };
        let text = format!(
            "git has a version of {}{more} that was staged or committed since the run began, perhaps with the agent's \
             changes: `git diff` shows what git still has",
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
