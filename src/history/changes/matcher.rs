//! [`Matcher`]: finds the entry of one tree that corresponds to an entry of another.
//!
//! The path decides first, because editors, git and `cp -r` replace inodes. The inode number decides next, which finds
//! renames. An undo reverses that order, because it has to follow each file that somebody touched. Matching is symmetric
//! and one to one.

use std::cell::RefCell;
use std::collections::HashMap;

use nexus_kernel::{Ino, Result};

use super::filter::Scope;
use super::tree::{Entry, Slot, Tree};

/// What decides first whether two entries are the same file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Identity {
    Path,
    Inode,
}

/// Matches entries in one direction.
pub(crate) struct Matcher<'a> {
    from: &'a Tree,
    to: &'a Tree,
    identity: Identity,
    /// A rename is recognised only if the scopes of both its names pass this test.
    follows: fn(Scope) -> bool,
    dirs: RefCell<HashMap<Ino, Option<Entry>>>,
    /// For each inode that lost names: its renames, as pairs of a path in `from` and an entry of `to`.
    renames: RefCell<HashMap<Ino, HashMap<Vec<u8>, Entry>>>,
    /// The counterparts of files that only their content shows to be renamed.
    paired: HashMap<Slot, Entry>,
}

/// The matchers for both directions between two trees.
pub(crate) struct Matchers<'a> {
    pub forward: Matcher<'a>,
    pub back: Matcher<'a>,
}

impl<'a> Matchers<'a> {
    pub(super) fn new(old: &'a Tree, new: &'a Tree, identity: Identity, follows: fn(Scope) -> bool) -> Matchers<'a> {
        let matcher = |from: &'a Tree, to: &'a Tree| {
            let dirs = RefCell::new(HashMap::from([(from.root.ino, Some(to.root.clone()))]));
            Matcher { from, to, identity, follows, dirs, renames: RefCell::default(), paired: HashMap::new() }
        };
        Matchers { forward: matcher(old, new), back: matcher(new, old) }
    }

    /// Makes two files counterparts. Neither may have another.
    pub(super) fn pair(&mut self, old: &Entry, new: &Entry) {
        self.forward.paired.insert(old.slot.clone(), new.clone());
        self.back.paired.insert(new.slot.clone(), old.clone());
    }

    /// Returns the new tree's counterpart of an old entry.
    pub(super) fn new_of(&self, old: &Entry) -> Result<Option<Entry>> {
        self.forward.counterpart(old, &self.back)
    }

    /// Returns the old tree's counterpart of a new entry.
    pub(super) fn old_of(&self, new: &Entry) -> Result<Option<Entry>> {
        self.back.counterpart(new, &self.forward)
    }

    /// Returns whether two counterparts have different slots. Entries do not move when a directory above them does.
    pub(super) fn is_moved(&self, old: &Entry, new: &Entry) -> Result<bool> {
        if old.path == new.path && (self.forward.identity == Identity::Path || old.path.is_empty()) {
            return Ok(false);
        }
        let parent = self.forward.parent(old)?;
        Ok(old.slot.name != new.slot.name || parent.is_none_or(|parent| parent.ino != new.slot.parent))
    }
}

impl Matcher<'_> {
    /// Returns the counterpart of an entry's directory.
    pub(super) fn parent(&self, entry: &Entry) -> Result<Option<Entry>> {
        self.dir(&self.from.parent(entry)?)
    }

    /// Returns whatever is in the slot that corresponds to an entry's.
    pub(super) fn in_slot(&self, entry: &Entry) -> Result<Option<Entry>> {
        self.parent(entry)?.map_or(Ok(None), |parent| self.to.lookup(&parent, &entry.slot.name))
    }

    fn counterpart(&self, entry: &Entry, reverse: &Matcher<'_>) -> Result<Option<Entry>> {
        if entry.is_dir() {
            return self.dir(entry);
        }
        let found = self.file(entry, reverse)?.or_else(|| self.paired.get(&entry.slot).cloned());
        if found.is_some() || self.identity == Identity::Path {
            return Ok(found);
        }
        match self.in_slot(entry)? {
            Some(other) if !other.is_dir() && reverse.file(&other, self)?.is_none() => Ok(Some(other)),
            _ => Ok(None),
        }
    }

    /// Matches a non-directory by [`Matcher::file_in_slot`], or else as a rename.
    fn file(&self, entry: &Entry, reverse: &Matcher<'_>) -> Result<Option<Entry>> {
        if let Some(found) = self.file_in_slot(entry)? {
            return Ok(Some(found));
        }
        if !self.renames.borrow().contains_key(&entry.ino) {
            let gained = reverse.unmatched_names(entry.ino)?;
            if gained.is_empty() && entry.inode.nlink == 1 {
                return Ok(None);
            }
            let lost = if gained.is_empty() { Vec::new() } else { self.unmatched_names(entry.ino)? };
            let renames = lost.iter().map(|name| name.path.clone()).zip(gained).collect();
            self.renames.borrow_mut().insert(entry.ino, renames);
        }
        Ok(self.renames.borrow().get(&entry.ino).and_then(|renames| renames.get(&entry.path)).cloned())
    }

    fn file_in_slot(&self, entry: &Entry) -> Result<Option<Entry>> {
        let is_match = |found: &Entry| !found.is_dir() && (self.identity == Identity::Path || found.ino == entry.ino);
        Ok(self.in_slot(entry)?.filter(is_match))
    }

    /// Returns the names of a non-directory whose slots hold no such file in the other tree.
    fn unmatched_names(&self, ino: Ino) -> Result<Vec<Entry>> {
        let mut names = Vec::new();
        for entry in self.from.entries_of(ino)? {
            if !entry.is_dir() && (self.follows)(entry.scope) && self.file_in_slot(&entry)?.is_none() {
                names.push(entry);
            }
        }
        Ok(names)
    }

    /// Returns a directory's counterpart. It iterates, because trees can be deeper than the stack.
    fn dir(&self, dir: &Entry) -> Result<Option<Entry>> {
        let mut unknown = Vec::new();
        let mut at = dir.clone();
        let mut found = loop {
            if let Some(known) = self.dirs.borrow().get(&at.ino) {
                break known.clone();
            }
            let parent = self.from.parent(&at)?;
            unknown.push(std::mem::replace(&mut at, parent));
        };
        for dir in unknown.into_iter().rev() {
            found = self.match_dir(&dir, found.as_ref())?;
            self.dirs.borrow_mut().insert(dir.ino, found.clone());
        }
        Ok(found)
    }

    /// Matches a directory by path if that is its identity, else by inode, else by its name in `parent`, the counterpart
    /// of its parent.
    fn match_dir(&self, dir: &Entry, parent: Option<&Entry>) -> Result<Option<Entry>> {
        let in_slot = parent.map_or(Ok(None), |parent| self.to.lookup(parent, &dir.slot.name))?;
        let in_slot = in_slot.filter(|found| found.is_dir());
        if self.identity == Identity::Path && in_slot.as_ref().is_some_and(|found| found.path == dir.path) {
            return Ok(in_slot);
        }
        // Directories with the same path always match. So if this one's path existed, it would have been in the slot.
        if let Some(renamed) = self.renamed_dir(dir, self.from, self.to)? {
            return Ok(Some(renamed));
        }
        match in_slot {
            Some(found)
                if !self.matches_by_path(&found, self.from)?
                    && self.renamed_dir(&found, self.to, self.from)?.is_none() =>
            {
                Ok(Some(found))
            }
            _ => Ok(None),
        }
    }

    /// Returns the directory of `there` that has the inode of `dir`, unless it matches another by path.
    fn renamed_dir(&self, dir: &Entry, here: &Tree, there: &Tree) -> Result<Option<Entry>> {
        match there.dir(dir.ino)? {
            Some(found) if (self.follows)(dir.scope) && (self.follows)(found.scope) => {
                Ok((!self.matches_by_path(&found, here)?).then_some(found))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether a directory's path alone gives it a counterpart in `other`. The roots always match.
    fn matches_by_path(&self, dir: &Entry, other: &Tree) -> Result<bool> {
        Ok(dir.path.is_empty() || self.identity == Identity::Path && other.dir_at(&dir.path)?.is_some())
    }
}
