//! The requests and reports of diff, merge, restore and undo.

use std::fmt;
use std::path::PathBuf;

use nexus_kernel::Ino;
use nexus_kernel::model::FileKind;
use nexus_services::{UndoChange, UndoNote};

use super::typed_note::TypedNote;
use super::undo::Touched;
use crate::Selector;

/// What to compare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiffRequest {
    /// A snapshot, which is the old side; or a branch, which is compared with its merge base.
    pub from: Selector,
    /// The snapshot that is the new side. By default it is the current state.
    pub to: Option<Selector>,
    /// The paths to compare.
    pub filter: PathFilter,
}

/// The paths that a diff or merge covers. The default is everything except `.git` and what git would ignore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathFilter {
    /// Only these files and subtrees, relative to the top directory. A path named here is covered even if it is
    /// ignored.
    pub paths: Vec<PathBuf>,
    /// Patterns in the syntax of `.gitignore`, without negation. What they match is never covered.
    pub exclude: Vec<String>,
    /// Also cover `.git` and ignored files.
    pub all: bool,
    /// The user's own ignore rules. Like git's, they apply only in a repository.
    pub excludes_file: Option<ExcludesFile>,
}

/// The file that git's `core.excludesFile` names. The caller reads it, since it is outside the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ExcludesFile {
    /// Its content.
    pub rules: String,
    /// Whether the caller has consulted the repository's own configuration too. If not, and that sets the key, the result
    /// has a note.
    pub is_of_repository: bool,
}

/// What happened to a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeStatus {
    /// It exists only on the new side.
    Added,
    /// It exists only on the old side.
    Deleted,
    /// Its content, mode, owner or extended attributes differ.
    Modified,
    /// It was moved, and may also have been modified. A directory moves with all that it holds.
    Renamed,
    /// A non-directory was replaced by one of another type.
    TypeChanged,
}

/// One changed file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathChange {
    /// What happened.
    pub status: ChangeStatus,
    /// The path from the top directory, which itself is `.`. It is the new path, unless the file was deleted.
    pub path: PathBuf,
    /// The old path of a renamed file.
    pub old_path: Option<PathBuf>,
    /// The file type, on the new side if the file exists there.
    pub kind: FileKind,
    /// The file's inode on the old side.
    pub(super) old: Option<Ino>,
    /// The file's inode on the new side.
    pub(super) new: Option<Ino>,
}

/// A side of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The directory that is merged into.
    Ours,
    /// The branch.
    Theirs,
}

/// How to merge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeOptions {
    /// The paths to merge.
    pub filter: PathFilter,
    /// The side that wins conflicts. Changes that do not conflict are merged either way.
    pub prefer: Option<Side>,
    /// Only report what would happen.
    pub dry_run: bool,
    /// Forget the branch's earlier merges, so that what has been undone or rejected since is merged again.
    pub again: bool,
    /// Write both versions of conflicting lines into text files, between git's markers. It comes before `prefer`.
    pub markers: bool,
}

/// On whose behalf a branch is merged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeOrigin {
    /// The user or agent. `None` for the volume's owner.
    pub principal: Option<String>,
    /// The number of the job whose result this is, and its attempt. The merge fails unless that is the job's mark.
    pub job: Option<(u64, nexus_kernel::model::Attempt)>,
}

/// Why two changes cannot be merged.
// Zones store it by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum ConflictKind {
    /// Both sides changed the file, or put different files at the path.
    BothChanged,
    /// One side deleted the file or its directory, and the other changed, renamed or added it.
    ChangedAndDeleted,
    /// The sides gave the file different new names.
    TwoRenames,
    /// The renames of both sides together would put a directory inside itself.
    RenameCycle,
    /// One side has a directory at the path, and the other a file.
    FileAndDirectory,
}

impl fmt::Display for ConflictKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ConflictKind::BothChanged => "both changed",
            ConflictKind::ChangedAndDeleted => "changed against deleted",
            ConflictKind::TwoRenames => "two renames",
            ConflictKind::RenameCycle => "rename cycle",
            ConflictKind::FileAndDirectory => "file against directory",
        })
    }
}

/// A path at which the sides of a merge disagree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Conflict {
    /// The path from the top directory.
    pub path: PathBuf,
    /// The kind of disagreement.
    pub kind: ConflictKind,
}

/// The result of a merge. Every list is sorted by path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeReport {
    /// The branch's changes that alter the target.
    pub changes: Vec<PathChange>,
    /// If there are any, nothing was changed.
    pub conflicts: Vec<Conflict>,
    /// The conflicts that [`MergeOptions::prefer`] decided.
    pub resolved: Vec<Conflict>,
    /// The top-most ignored paths that the branch changed, and the mount points in the target.
    pub left_out: Vec<PathBuf>,
    /// The files that get conflict markers because of [`MergeOptions::markers`].
    pub marked: Vec<PathBuf>,
    /// The first 200 places at which lines conflict, in the files of `conflicts` and `marked`.
    pub conflict_lines: Vec<ConflictLines>,
    /// The snapshot of the state before the merge. It is taken if files were overwritten or deleted, except for a job.
    /// It expires after a day, unless conflicts were resolved or marked.
    pub undo: Option<String>,
    /// The sources of ignore rules that could not be read, in words for the user.
    pub notes: Vec<String>,
    /// Those of `notes` that programs act on.
    pub typed_notes: Vec<TypedNote>,
}

impl MergeReport {
    /// Adds notes both as text and with their kinds.
    pub fn add_notes(&mut self, notes: impl IntoIterator<Item = TypedNote>) {
        for note in notes {
            self.notes.push(note.text.clone());
            self.typed_notes.push(note);
        }
    }
}

/// A place at which both sides have changed the lines of a file. A long line, and a long list of lines, ends with `...`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConflictLines {
    /// The path from the top directory.
    pub path: PathBuf,
    /// The number of the first line in the target's file, from 1.
    pub line: u64,
    /// The target's lines.
    pub ours: Vec<String>,
    /// The branch's lines.
    pub theirs: Vec<String>,
}

/// What only a branch has, and is lost with it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnmergedWork {
    /// The paths that a merge would change, or at which it would conflict.
    pub paths: Vec<PathBuf>,
    /// The refs of its repositories whose commits the directory lacks, each as a path such as `.git/refs/heads/main`.
    pub refs: Vec<PathBuf>,
    /// The top-most ignored paths that it changed, other than repositories.
    pub ignored: Vec<PathBuf>,
}

/// A change that a patch does not carry, or only in part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Omission {
    /// The path from the top directory.
    pub path: PathBuf,
    /// What is missing, such as `special file`.
    pub what: &'static str,
}

/// What a restore would do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestorePreview {
    /// The changes to the live directory, sorted by path.
    pub changes: Vec<PathChange>,
    /// As [`RestoreReport::changed`]. It also counts files that differ only in their times or hard links.
    pub changed: u64,
}

/// The result of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreReport {
    /// The snapshot of the state before the restore, or `None` if there was nothing to restore.
    pub undo: Option<String>,
    /// The number of files and directories that were added, removed, renamed or changed.
    pub changed: u64,
}

/// What to undo.
pub struct UndoRequest<'a> {
    /// The snapshot from before the agent's changes.
    pub snapshot: &'a Selector,
    /// The detail of the undo's own entries in the journal.
    pub reason: String,
    /// Only report what would happen.
    pub dry_run: bool,
    /// Returns what the agent, and what everybody else, has touched in the whole zone since the snapshot, or else why
    /// that is not known. Each attempt calls it after reading the files, and it must cover every change made before the
    /// call. It must not take or remove snapshots.
    pub touched: &'a dyn Fn() -> Result<(Touched, Touched), String>,
}

/// The result of an undo. Paths are sorted, start at the zone's root with a slash, and use the names that directories
/// have after the undo.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UndoReport {
    /// What was brought back, removed, renamed back or changed back.
    pub restored: Vec<PathBuf>,
    /// The agent's changes that stay, because undoing them would lose or revert somebody else's.
    pub kept: Vec<PathBuf>,
    /// The inodes that are gone for good, each with the one that has its file now.
    pub successors: Vec<(Ino, Ino)>,
    /// What happened to each file that was changed.
    pub changes: Vec<UndoChange>,
    /// What else the user should know.
    pub notes: Vec<UndoNote>,
    /// The snapshot of the state before the undo, or `None` if nothing was changed.
    pub undo: Option<String>,
}
