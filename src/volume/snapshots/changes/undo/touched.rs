//! [`Touched`]: the inodes and paths that somebody has changed, and how an undo looks them up.

use std::collections::HashSet;

use nexus_kernel::Ino;
use nexus_kernel::model::{JournalEntry, MAX_JOURNAL_PATH_BYTES};

use crate::volume::snapshots::changes::path;

/// What somebody has changed. A directory does not count because an entry in it changed, and a rename counts only for
/// the renamed inode, the replaced one and the two paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// The files and directories.
    pub inodes: HashSet<Ino>,
    /// Their paths as in journal entries: such as `/a/b`, from the zone's root, at the time of the change.
    pub paths: HashSet<Vec<u8>>,
}

impl Touched {
    /// Adds what a journal entry changed.
    pub fn add(&mut self, entry: &JournalEntry) {
        self.inodes.extend([entry.ino].into_iter().chain(entry.replaced));
        self.paths.extend([&entry.path].into_iter().chain(&entry.target).cloned());
    }

    /// Follows these changes through a later entry of somebody else. A file that takes the place of a touched one may
    /// hold its content, as after `sed -i`, so it counts as touched wherever it is moved next.
    pub fn follow(&mut self, entry: &JournalEntry) {
        let is_at_touched_path = [&entry.path].into_iter().chain(&entry.target).any(|path| self.paths.contains(path));
        if is_at_touched_path || [entry.ino].into_iter().chain(entry.replaced).any(|ino| self.inodes.contains(&ino)) {
            self.inodes.insert(entry.ino);
            self.paths.insert(entry.target.as_ref().unwrap_or(&entry.path).clone());
        }
    }
}

/// A [`Touched`] that is queried with paths from the snapshot's directory.
pub struct Footprint<'a> {
    touched: &'a Touched,
    /// The directories of the touched paths.
    parents: HashSet<&'a [u8]>,
    /// The paths that the snapshot's directory has now and had at first.
    tops: Vec<&'a [u8]>,
}

impl<'a> Footprint<'a> {
    pub fn new(touched: &'a Touched, tops: [&'a [u8]; 2]) -> Footprint<'a> {
        let parents = touched.paths.iter().filter_map(|path| path::ancestors(path).next());
        let parents = parents.map(|(dir, _)| if dir.is_empty() { b"/" } else { dir }).collect();
        let mut tops = tops.to_vec();
        tops.dedup();
        Footprint { touched, parents, tops }
    }

    pub fn has_inode(&self, ino: Ino) -> bool {
        self.touched.inodes.contains(&ino)
    }

    pub fn has_path(&self, path: &[u8]) -> bool {
        self.journal_paths(path).any(|path| self.touched.paths.contains(&path))
    }

    /// Returns whether an entry of the directory was touched.
    pub fn has_path_in(&self, dir: &[u8]) -> bool {
        self.journal_paths(dir).any(|dir| self.parents.contains(&*dir))
    }

    fn journal_paths(&self, path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        self.tops.iter().map(move |top| {
            let mut whole = [b"/", &*path::join(top, path)].concat();
            if whole.len() > MAX_JOURNAL_PATH_BYTES {
                whole.truncate(MAX_JOURNAL_PATH_BYTES - 3);
                whole.extend(b"...");
            }
            whole
        })
    }
}
