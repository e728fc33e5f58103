//! [`Delta`]: the differences between two trees, found from the inodes that changed and not by walking the trees.

pub(super) mod renames;

use std::collections::{BTreeSet, HashMap, HashSet};

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use self::renames::Rename;
use super::filter::Scope;
use super::matcher::{Identity, Matchers};
use super::memory::count_changes;
use super::path;
use super::tree::{Entry, Slot, Tree};
use super::types::{ChangeStatus, PathChange};

/// One difference. An added or deleted directory comes with a change for everything in it.
#[derive(Clone)]
pub(crate) enum Change {
    Added(Entry),
    Deleted(Entry),
    Paired(Pair),
}

/// An old entry and its new counterpart. Both are directories, or neither is.
#[derive(Clone)]
pub(crate) struct Pair {
    pub old: Entry,
    pub new: Entry,
    pub moved: bool,
    /// The content or the attributes differ.
    pub modified: bool,
    /// The file is another inode now, and its other names differ too.
    pub relinked: bool,
}

impl Change {
    /// Returns the new entry if there is one, and otherwise the old.
    pub(super) fn entry(&self) -> &Entry {
        match self {
            Change::Added(entry) | Change::Deleted(entry) | Change::Paired(Pair { new: entry, .. }) => entry,
        }
    }

    /// Describes the change, unless it concerns only times or hard links.
    pub(super) fn reported(&self) -> Option<PathChange> {
        let (status, old, new) = match self {
            Change::Added(new) => (ChangeStatus::Added, None, Some(new)),
            Change::Deleted(old) => (ChangeStatus::Deleted, Some(old), None),
            Change::Paired(Pair { old, new, moved, modified, .. }) => {
                let status = match (moved, modified) {
                    (true, _) => ChangeStatus::Renamed,
                    (false, false) => return None,
                    (false, true) if old.inode.kind == new.inode.kind => ChangeStatus::Modified,
                    (false, true) => ChangeStatus::TypeChanged,
                };
                (status, Some(old), Some(new))
            }
        };
        Some(PathChange {
            status,
            path: path::reported(&self.entry().path),
            old_path: old.filter(|_| status == ChangeStatus::Renamed).map(|old| path::reported(&old.path)),
            kind: self.entry().inode.kind,
            old: old.map(|old| old.ino),
            new: new.map(|new| new.ino),
        })
    }
}

/// What counts as a difference.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Times do not count, and a deleted file with much of the content of an added one is a rename.
    Compare,
    /// Modification times count.
    Restore,
    /// The modification times of directories count, and entries match by inode first.
    Undo,
}

#[derive(Clone)]
pub(crate) struct Delta {
    /// Sorted by path, so a directory comes before its entries. At one path, a deletion comes first.
    pub changes: Vec<Change>,
    /// The top-most ignored paths with changes, and the mount points.
    pub left_out: BTreeSet<Vec<u8>>,
    /// The old side's directories whose modification time an undo must not set back.
    pub shared_dirs: HashSet<Ino>,
}

impl Delta {
    /// Compares two trees. `changed` must include every inode whose record or names differ, except those that differ
    /// only because a directory above them entered or left the tree.
    pub(super) fn new(
        old: &Tree,
        new: &Tree,
        changed: impl IntoIterator<Item = Ino>,
        purpose: Purpose,
    ) -> Result<Delta> {
        let identity = if purpose == Purpose::Undo { Identity::Inode } else { Identity::Path };
        let left_out = old.filter.selected_mount_points().cloned().collect();
        let mut builder = Builder {
            old,
            new,
            purpose,
            matchers: Matchers::new(old, new, identity, Scope::is_selected),
            pending: vec![(Age::Old, old.root.clone())],
            seen: HashSet::new(),
            relinked: HashMap::new(),
            delta: Delta { changes: Vec::new(), left_out, shared_dirs: HashSet::new() },
        };
        builder.drain()?;
        for ino in changed {
            builder.pending.extend(old.entries_of(ino)?.into_iter().map(|entry| (Age::Old, entry)));
            builder.pending.extend(new.entries_of(ino)?.into_iter().map(|entry| (Age::New, entry)));
            builder.drain()?;
        }
        if purpose == Purpose::Compare {
            builder.pair_by_content()?;
        }
        let mut delta = builder.delta;
        delta.sort();
        Ok(delta)
    }

    /// Puts the changes in the order that [`Delta::changes`] states.
    pub(super) fn sort(&mut self) {
        let is_kept = |change: &Change| !matches!(change, Change::Deleted(_));
        self.changes.sort_by(|a, b| (&a.entry().path, is_kept(a)).cmp(&(&b.entry().path, is_kept(b))));
    }
}

/// The tree that an entry belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Age {
    Old,
    New,
}

struct Builder<'a> {
    old: &'a Tree,
    new: &'a Tree,
    purpose: Purpose,
    matchers: Matchers<'a>,
    pending: Vec<(Age, Entry)>,
    seen: HashSet<(Age, Slot)>,
    /// [`Pair::relinked`] by old and new inode.
    relinked: HashMap<(Ino, Ino), bool>,
    delta: Delta,
}

impl Builder<'_> {
    fn drain(&mut self) -> Result<()> {
        while let Some((age, entry)) = self.pending.pop() {
            if !entry.scope.is_visible() {
                self.note_hidden(age, &entry)?;
            } else if self.seen.insert((age, entry.slot.clone())) {
                self.visit(age, entry)?;
                count_changes(self.delta.changes.len())?;
            }
        }
        Ok(())
    }

    fn visit(&mut self, age: Age, entry: Entry) -> Result<()> {
        let (other_age, other) = match age {
            Age::Old => (Age::New, self.matchers.new_of(&entry)?),
            Age::New => (Age::Old, self.matchers.old_of(&entry)?),
        };
        let Some(other) = other else {
            self.expand(age, &entry)?;
            if entry.scope.is_selected() {
                self.delta.changes.push(if age == Age::Old { Change::Deleted(entry) } else { Change::Added(entry) });
            }
            return Ok(());
        };
        if !other.scope.is_visible() {
            // The rename of a directory above has hidden the entry on one side. That is no deletion or addition.
            return self.note_hidden(other_age, &other);
        }
        self.seen.insert((other_age, other.slot.clone()));
        let (old, new) = if age == Age::Old { (entry, other) } else { (other, entry) };
        if old.ino != new.ino {
            self.expand(Age::Old, &old)?;
            self.expand(Age::New, &new)?;
        }
        if old.scope.is_selected() && new.scope.is_selected() {
            self.compare(old, new)?;
        }
        Ok(())
    }

    fn expand(&mut self, age: Age, entry: &Entry) -> Result<()> {
        if entry.is_dir() {
            let tree = if age == Age::Old { self.old } else { self.new };
            self.pending.extend(tree.list(entry)?.into_iter().map(|child| (age, child)));
        }
        Ok(())
    }

    fn compare(&mut self, old: Entry, new: Entry) -> Result<()> {
        let moved = self.matchers.is_moved(&old, &new)?;
        let modified = !self.old.version(&old).is_same(self.new.version(&new))?;
        let relinked = self.is_relinked(&old, &new)?;
        let time_counts = self.purpose == Purpose::Restore || self.purpose == Purpose::Undo && old.is_dir();
        let retimed = time_counts && old.inode.mtime != new.inode.mtime;
        if moved || modified || relinked || retimed {
            self.delta.changes.push(Change::Paired(Pair { old, new, moved, modified, relinked }));
        }
        Ok(())
    }

    fn is_relinked(&mut self, old: &Entry, new: &Entry) -> Result<bool> {
        if old.is_dir() || old.ino == new.ino || (old.inode.nlink == 1 && new.inode.nlink == 1) {
            return Ok(false);
        }
        if let Some(known) = self.relinked.get(&(old.ino, new.ino)) {
            return Ok(*known);
        }
        let relinked = match self.purpose {
            Purpose::Undo => !self.names_match(old.ino, new.ino)?,
            _ => selected_paths(self.old, old.ino)? != selected_paths(self.new, new.ino)?,
        };
        self.relinked.insert((old.ino, new.ino), relinked);
        Ok(relinked)
    }

    /// Returns whether the names of two inodes are each other's counterparts.
    fn names_match(&self, old: Ino, new: Ino) -> Result<bool> {
        let names = self.old.entries_of(old)?;
        for name in &names {
            if self.matchers.new_of(name)?.is_none_or(|other| other.ino != new) {
                return Ok(false);
            }
        }
        Ok(names.len() == self.new.entries_of(new)?.len())
    }

    /// Records that an ignored entry is left out, if it has changed.
    fn note_hidden(&mut self, age: Age, entry: &Entry) -> Result<()> {
        let Scope::Ignored { top_len } = entry.scope else { return Ok(()) };
        let top = entry.path.get(..top_len).unwrap_or_default();
        if self.delta.left_out.contains(top) {
            return Ok(());
        }
        let matcher = if age == Age::Old { &self.matchers.forward } else { &self.matchers.back };
        let summary = |entry: &Entry| {
            let inode = &entry.inode;
            (inode.kind, inode.mode, (!inode.is_dir()).then_some((inode.size, inode.mtime)))
        };
        if matcher.in_slot(entry)?.is_none_or(|other| summary(&other) != summary(entry)) {
            self.delta.left_out.insert(top.to_vec());
        }
        Ok(())
    }

    /// Turns a deletion and an addition into a rename where the content shows that they are one.
    fn pair_by_content(&mut self) -> Result<()> {
        let mut deleted = Vec::new();
        let mut added = Vec::new();
        for change in &self.delta.changes {
            let inode = &change.entry().inode;
            match change {
                _ if inode.kind != FileKind::Regular || inode.size == 0 => {}
                Change::Deleted(old) => deleted.push(old.clone()),
                Change::Added(new) => added.push(new.clone()),
                Change::Paired(_) => {}
            }
        }
        let mut paired = HashSet::new();
        for Rename { old, new } in renames::find(self.old, self.new, deleted, added)? {
            paired.extend([(Age::Old, old.slot.clone()), (Age::New, new.slot.clone())]);
            self.compare(old, new)?;
        }
        self.delta.changes.retain(|change| match change {
            Change::Deleted(old) => !paired.contains(&(Age::Old, old.slot.clone())),
            Change::Added(new) => !paired.contains(&(Age::New, new.slot.clone())),
            Change::Paired(_) => true,
        });
        Ok(())
    }
}

/// Returns the paths of an inode that take part, in order.
pub(super) fn selected_paths(tree: &Tree, ino: Ino) -> Result<Vec<Vec<u8>>> {
    let entries = tree.entries_of(ino)?;
    Ok(entries.iter().filter(|entry| entry.scope.is_selected()).map(|entry| entry.path.clone()).collect())
}
