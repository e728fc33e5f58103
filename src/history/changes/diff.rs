//! [`Diff`]: the differences between two trees, as a list and as a patch.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, Ino, Result};

use super::delta::{Change, Delta, Purpose};
use super::patch_text::{self, BinaryFiles};
use super::tree::{Entry, Tree};
use super::typed_note::TypedNote;
use super::types::{Omission, PathChange};
use super::view::View;
use super::{path, text};
use crate::rules::filter::Scope;
use crate::rules::runnable::{Candidate, Role, Runnable};

/// The differences between two trees. File content is read only when it is asked for.
pub struct Diff {
    /// The changes, sorted by path.
    pub changes: Vec<PathChange>,
    /// The top-most ignored paths that have changed, and the mount points of zones and attached buckets.
    pub left_out: Vec<PathBuf>,
    /// The sources of ignore rules that could not be read, in words for the user.
    pub notes: Vec<String>,
    /// Those of `notes` that programs act on.
    pub typed_notes: Vec<TypedNote>,
    old: Tree,
    new: Tree,
    delta: Delta,
    /// The inodes that may differ, including ignored ones. A new directory stands for all that is in it.
    changed: Vec<Ino>,
}

impl fmt::Debug for Diff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Diff").field("changes", &self.changes).field("left_out", &self.left_out).finish_non_exhaustive()
    }
}

impl Diff {
    pub(super) fn new(old: Tree, new: Tree, changed: impl IntoIterator<Item = Ino>) -> Result<Diff> {
        let changed = Vec::from_iter(changed);
        let delta = Delta::new(&old, &new, changed.iter().copied(), Purpose::Compare)?;
        let mut changes = Vec::new();
        for change in &delta.changes {
            // A merge keeps a deleted directory for the sake of the hidden files in it, so it would be listed forever.
            if let Change::Deleted(dir) = change
                && dir.is_dir()
                && holds_only_hidden_files(&old, dir)?
            {
                continue;
            }
            changes.extend(change.reported());
        }
        let left_out = delta.left_out.iter().map(|path| path::reported(path)).collect();
        Ok(Diff { changes, left_out, notes: old.filter.notes(), typed_notes: Vec::new(), old, new, delta, changed })
    }

    /// Adds notes both as text and with their kinds.
    pub fn add_notes(&mut self, notes: impl IntoIterator<Item = TypedNote>) {
        for note in notes {
            self.notes.push(note.text.clone());
            self.typed_notes.push(note);
        }
    }

    /// Returns the changed files that were left out and that their owner may run, among the paths that are wanted.
    pub fn runnable(&self, is_wanted: &dyn Fn(&Path) -> bool) -> Result<Runnable> {
        let mut candidates = Vec::new();
        let mut old_dirs = HashMap::new();
        let mut versions = HashMap::new();
        let mut seen = HashSet::new();
        for ino in &self.changed {
            let mut pending = self.new.entries_of(*ino)?;
            while let Some(new) = pending.pop() {
                if !seen.insert(new.slot.clone()) {
                    continue;
                }
                if new.is_dir() && self.old.dir(new.ino)?.is_none() {
                    pending.extend(self.new.list(&new)?);
                }
                if let Scope::Ignored { top_len } = new.scope
                    && let Some(role) = Role::of(&new.path, new.inode.kind, new.inode.mode)
                    && is_wanted(&path::reported(&new.path))
                {
                    let old = entry_at(&self.old, &new.path, &mut old_dirs)?;
                    candidates.push(Candidate { path: new.path.clone(), top_len, role, is_new: old.is_none() });
                    versions.extend(old.map(|old| (new.path.clone(), [old, new.clone()])));
                }
            }
        }
        let differs = |[old, new]: &[Entry; 2]| self.old.version(old).is_same(self.new.version(new)) != Ok(true);
        Ok(Runnable::choose(candidates, |path| versions.get(path).is_none_or(differs)))
    }

    /// Writes the changes as a patch that `git apply` accepts. A change that such a patch cannot express, as that of
    /// a binary file, becomes a comment line.
    pub fn write_patch(&self, out: &mut dyn io::Write) -> crate::error::Result<()> {
        patch_text::write(&self.old, &self.new, &self.delta, BinaryFiles::Named, out).map(drop)
    }

    /// Writes the changes as a patch with the content of binary files, as `git diff --binary` does. Returns the changes
    /// that git's format cannot carry.
    pub fn write_binary_patch(&self, out: &mut dyn io::Write) -> crate::error::Result<Vec<Omission>> {
        patch_text::write(&self.old, &self.new, &self.delta, BinaryFiles::Included, out)
    }

    /// Returns the old and the new text of a change, or `None` if a side is not text or is unreadable.
    pub fn texts(&self, change: &PathChange) -> Option<[Vec<u8>; 2]> {
        let read = |view, ino: Option<Ino>| ino.map_or(Some(Vec::new()), |ino| lines_of(view, ino).ok().flatten());
        Some([read(&self.old.view, change.old)?, read(&self.new.view, change.new)?])
    }

    /// Returns the numbers of lines that a change adds and removes, or `None` if a side is not text or is unreadable.
    pub fn line_counts(&self, change: &PathChange) -> Option<(u64, u64)> {
        let [old, new] = self.texts(change)?;
        let edits = text::edits(&text::lines(&old), &text::lines(&new));
        Some(edits.iter().fold((0, 0), |sum, edit| (sum.0 + edit.new.len() as u64, sum.1 + edit.old.len() as u64)))
    }
}

/// Looks up a path. `dirs` remembers the directories between calls.
fn entry_at(tree: &Tree, path: &[u8], dirs: &mut HashMap<Vec<u8>, Option<Entry>>) -> Result<Option<Entry>> {
    let Some((dir, name)) = path::ancestors(path).next() else { return Ok(None) };
    if !dirs.contains_key(dir) {
        dirs.insert(dir.to_vec(), tree.dir_at(dir)?);
    }
    let Some(Some(dir)) = dirs.get(dir) else { return Ok(None) };
    tree.lookup(dir, name)
}

fn lines_of(view: &View, ino: Ino) -> Result<Option<Vec<u8>>> {
    let inode = view.inode(ino)?.ok_or(Error::Stale)?;
    match inode.kind {
        FileKind::Directory => Ok(Some(Vec::new())),
        FileKind::Symlink => Ok(Some(view.link_target(ino)?.to_vec())),
        _ => view.text(ino, &inode),
    }
}

/// Returns whether a subtree has hidden entries, and no others except directories.
fn holds_only_hidden_files(tree: &Tree, dir: &Entry) -> Result<bool> {
    let mut pending = vec![dir.clone()];
    let mut has_hidden = false;
    while let Some(dir) = pending.pop() {
        for entry in tree.list(&dir)? {
            match (entry.scope.is_visible(), entry.is_dir()) {
                (false, _) => has_hidden = true,
                (true, true) => pending.push(entry),
                (true, false) => return Ok(false),
            }
        }
    }
    Ok(has_hidden)
}
