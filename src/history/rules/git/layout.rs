//! [`Part`]: what each file in a git directory is for, and [`Treatment`]: what an undo does with its changes.

use super::index::INDEX;
use super::refs::{HEAD, PACKED_REFS};
use super::reftable;
use crate::rules::path;

pub(crate) const ALTERNATES: &[u8] = b"objects/info/alternates";

/// The files in which git notes its last command. Nobody needs to hear that one was not taken back.
const GIT_NOTES: [&[u8]; 7] =
    [b"COMMIT_EDITMSG", b"ORIG_HEAD", b"FETCH_HEAD", b"AUTO_MERGE", b"info/refs", b"gc.log", b"gc.pid"];

/// How the files begin in which git keeps the state of an unfinished merge, rebase or similar operation.
const GIT_OPERATIONS: [&[u8]; 7] =
    [b"rebase-", b"sequencer", b"MERGE_", b"REBASE_HEAD", b"CHERRY_PICK_HEAD", b"REVERT_HEAD", b"BISECT_"];

/// What a file in a git directory is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// A table of a reftable, their list or their directory.
    Reftable,
    Lock,
    /// A temporary file or a cache among the objects.
    Derived,
    /// An object, or a file without which objects or the index cannot be read.
    Object,
    /// `HEAD`, a loose ref, `packed-refs` or a reflog.
    Ref,
    Index,
    /// The state of an unfinished merge, rebase or similar operation.
    Operation,
    /// What git notes about its last command.
    Note,
    Other,
}

impl Part {
    /// Whether it holds refs or reflogs, in either format.
    pub fn holds_refs(self) -> bool {
        matches!(self, Part::Ref | Part::Reftable)
    }

    /// Classifies a path from a git directory.
    pub fn of(inner: &[u8]) -> Part {
        let is_in = |dir: &[u8]| path::is_within(inner, dir);
        if inner.ends_with(b".lock") {
            Part::Lock
        } else if is_in(reftable::DIR) {
            Part::Reftable
        } else if is_in(b"objects")
            || is_in(b"lfs/objects")
            || inner == b"shallow"
            || inner.starts_with(b"sharedindex.")
        {
            if is_derived(inner) { Part::Derived } else { Part::Object }
        } else if is_in(b"refs") || is_in(b"logs") || inner == HEAD || inner == PACKED_REFS {
            Part::Ref
        } else if inner == INDEX {
            Part::Index
        } else if GIT_OPERATIONS.iter().any(|start| inner.starts_with(start)) {
            Part::Operation
        } else if GIT_NOTES.contains(&inner) {
            Part::Note
        } else {
            Part::Other
        }
    }
}

/// What taking back a change would do to its path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reversal {
    Remove,
    AddDirectory,
    AddFile,
    Rewrite,
    SetTime,
}

/// What an undo does with a change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    /// It is reverted like any file's, and a conflict is reported.
    Revert,
    /// It is reverted if it can be.
    RevertQuietly,
    /// It stays, and is reported.
    Keep,
    /// It is left to [`GitRevert`](super::revert::GitRevert), or does not matter.
    Skip,
}

impl Treatment {
    /// Decides about a change in a git directory that others may have used. `has_head_moved` says that they have committed
    /// or checked something out since.
    pub fn of(inner: &[u8], reversal: Reversal, has_head_moved: bool) -> Treatment {
        match (Part::of(inner), reversal) {
            // A killed git has left it.
            (Part::Lock, Reversal::Remove) => Treatment::RevertQuietly,
            (Part::Lock | Part::Derived, _) => Treatment::Skip,
            // `git rebase --abort` would drop what others have committed since.
            (Part::Operation, _) if has_head_moved => Treatment::Skip,
            (_, Reversal::AddDirectory) | (Part::Note, _) => Treatment::RevertQuietly,
            // Somebody's commit may need the objects that it leads to.
            (_, Reversal::Remove) if inner == ALTERNATES => Treatment::Keep,
            (Part::Object, Reversal::Rewrite) if inner != b"shallow" => Treatment::Revert,
            (Part::Object | Part::Ref | Part::Reftable | Part::Index, _) => Treatment::Skip,
            (Part::Operation | Part::Other, _) => Treatment::Revert,
        }
    }
}

/// Returns the directory that has the objects and branches of a git directory, which may be that of a linked worktree.
pub fn common_dir(git_dir: &[u8]) -> &[u8] {
    match path::ancestors(git_dir).nth(1) {
        Some((common, rest)) if rest.starts_with(b"worktrees/") => common,
        _ => git_dir,
    }
}

/// Returns whether a file in `objects` is temporary, or a cache that git rebuilds and that describes one set of packs.
pub(crate) fn is_derived(path: &[u8]) -> bool {
    let name = path::names(path).last().unwrap_or_default();
    path.starts_with(b"objects/info/") && name != b"alternates"
        || [&b"tmp_"[..], b".tmp-", b"multi-pack-index"].iter().any(|prefix| name.starts_with(prefix))
        || name.ends_with(b".bitmap")
        || name.ends_with(b".lock")
}
