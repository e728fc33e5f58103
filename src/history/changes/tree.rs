//! [`Tree`]: the entries that are reachable from a view's root, each with its path and its scope in the filter.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::model::Inode;
use nexus_kernel::query::names::InodeName;
use nexus_kernel::{Error, Ino, Result};
use parking_lot::Mutex;

use super::compare::Version;
use super::filter::{Filter, Scope};
use super::path;
use super::view::View;

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Slot {
    pub parent: Ino,
    pub name: Bytes,
}

/// One name of a file, with the inode as it was when the name was read.
pub(crate) type Entry = Arc<EntryData>;

#[derive(Debug)]
pub(crate) struct EntryData {
    /// The root is its own parent, and its name is empty.
    pub slot: Slot,
    pub ino: Ino,
    pub inode: Inode,
    pub path: Vec<u8>,
    pub scope: Scope,
}

impl EntryData {
    pub(super) fn is_dir(&self) -> bool {
        self.inode.is_dir()
    }
}

/// One side of a comparison. Methods return hidden entries too; callers check [`EntryData::scope`].
pub(crate) struct Tree {
    pub view: View,
    pub filter: Arc<Filter>,
    pub root: Entry,
    /// Directories by inode; `None` for those that are not below the root.
    dirs: Mutex<HashMap<Ino, Option<Entry>>>,
}

impl Tree {
    pub(super) fn new(view: View, filter: Arc<Filter>) -> Result<Tree> {
        let ino = view.root;
        let scope = filter.root_scope();
        let inode = view.inode(ino)?.ok_or(Error::Stale)?;
        let slot = Slot { parent: ino, name: Bytes::new() };
        let root = Arc::new(EntryData { slot, ino, inode, path: Vec::new(), scope });
        Ok(Tree { view, filter, dirs: Mutex::new(HashMap::from([(ino, Some(root.clone()))])), root })
    }

    pub(super) fn version<'a>(&'a self, entry: &'a Entry) -> Version<'a> {
        Version { view: &self.view, ino: entry.ino, inode: &entry.inode }
    }

    /// Returns the directory with this inode number, if it is in the tree.
    pub(super) fn dir(&self, ino: Ino) -> Result<Option<Entry>> {
        let mut unknown = Vec::new();
        // What a snapshot cannot reach may be garbage, even a loop.
        let mut seen = HashSet::new();
        let mut at = ino;
        let mut above = loop {
            if let Some(known) = self.dirs.lock().get(&at) {
                break known.clone();
            }
            let inode = self.view.inode(at)?.filter(|inode| inode.is_dir() && seen.insert(at));
            let Some(inode) = inode else { break None };
            let Some(InodeName { parent, name }) = self.view.names(at)?.into_iter().next() else { break None };
            unknown.push((at, inode, name));
            at = parent;
        };
        self.dirs.lock().entry(at).or_insert(None);
        for (ino, inode, name) in unknown.into_iter().rev() {
            above = above.map(|parent| self.entry(&parent, name, ino, inode)).transpose()?;
            self.dirs.lock().insert(ino, above.clone());
        }
        Ok(above)
    }

    /// Returns an entry's directory. Fails with `Conflict` if a live directory has moved since it was first read, so
    /// following parents always ends at the root.
    pub(super) fn parent(&self, entry: &Entry) -> Result<Entry> {
        let parent = self.dir(entry.slot.parent)?;
        parent.filter(|parent| path::join(&parent.path, &entry.slot.name) == entry.path).ok_or(Error::Conflict)
    }

    /// Returns all names that an inode has in the tree, sorted by path.
    pub(super) fn entries_of(&self, ino: Ino) -> Result<Vec<Entry>> {
        let Some(inode) = self.view.inode(ino)? else { return Ok(Vec::new()) };
        if inode.is_dir() {
            return Ok(self.dir(ino)?.into_iter().collect());
        }
        let mut entries = Vec::new();
        for InodeName { parent, name } in self.view.names(ino)? {
            if let Some(parent) = self.dir(parent)? {
                entries.push(self.entry(&parent, name, ino, inode)?);
            }
        }
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(entries)
    }

    pub(super) fn lookup(&self, dir: &Entry, name: &[u8]) -> Result<Option<Entry>> {
        let Some(ino) = self.view.lookup(dir.ino, name)? else { return Ok(None) };
        self.child(dir, Bytes::copy_from_slice(name), ino)
    }

    /// Returns the directory at `path`, if there is one.
    pub(super) fn dir_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        let mut at = self.root.clone();
        for name in path::names(path) {
            match self.lookup(&at, name)? {
                Some(entry) if entry.is_dir() => at = entry,
                _ => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// Returns a directory's entries, sorted by name.
    pub(super) fn list(&self, dir: &Entry) -> Result<Vec<Entry>> {
        let dentries = self.view.list(dir.ino)?.into_iter();
        dentries.filter_map(|dentry| self.child(dir, dentry.name, dentry.ino).transpose()).collect()
    }

    /// Returns an entry and everything below it, parents first.
    pub(super) fn subtree(&self, top: &Entry) -> Result<Vec<Entry>> {
        let mut found = vec![top.clone()];
        let mut next = 0;
        while let Some(entry) = found.get(next).cloned() {
            if entry.is_dir() {
                found.extend(self.list(&entry)?);
            }
            next += 1;
        }
        Ok(found)
    }

    fn child(&self, dir: &Entry, name: Bytes, ino: Ino) -> Result<Option<Entry>> {
        let Some(inode) = self.view.inode(ino)? else { return Ok(None) };
        let entry = self.entry(dir, name, ino, inode)?;
        if entry.is_dir() {
            let mut dirs = self.dirs.lock();
            dirs.entry(ino).or_default().get_or_insert_with(|| entry.clone());
        }
        Ok(Some(entry))
    }

    fn entry(&self, dir: &Entry, name: Bytes, ino: Ino, inode: Inode) -> Result<Entry> {
        let path = path::join(&dir.path, &name);
        let scope = match &self.filter.shows {
            Some(shows) if !inode.is_dir() && !shows(ino, &path)? => Scope::Excluded,
            _ => self.filter.scope(&self.view, dir.scope, &path, inode.is_dir())?,
        };
        Ok(Arc::new(EntryData { slot: Slot { parent: dir.ino, name }, ino, inode, path, scope }))
    }
}
