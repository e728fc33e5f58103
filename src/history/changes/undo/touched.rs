//! [`Footprint`]: how an undo looks up the inodes and paths that somebody has changed.

use std::collections::HashSet;

use nexus_kernel::Ino;
use nexus_kernel::model::MAX_JOURNAL_PATH_BYTES;
pub use nexus_kernel::query::journal::Touched;

use crate::changes::path;
use crate::units::{DATABASE, stem};

/// A [`Touched`] that is queried with paths from the snapshot's directory.
pub(crate) struct Footprint<'a> {
    touched: &'a Touched,
    /// The directories of the touched paths.
    parents: HashSet<&'a [u8]>,
    /// All directories above the touched paths.
    ancestors: HashSet<&'a [u8]>,
    /// The paths that the snapshot's directory has now and had at first.
    tops: Vec<&'a [u8]>,
}

impl<'a> Footprint<'a> {
    pub(super) fn new(touched: &'a Touched, tops: [&'a [u8]; 2]) -> Footprint<'a> {
        let parents = touched.paths.iter().filter_map(|path| path::ancestors(path).next());
        let parents = parents.map(|(dir, _)| if dir.is_empty() { b"/" } else { dir }).collect();
        let mut tops = tops.to_vec();
        tops.dedup();
        let above = touched.paths.iter().flat_map(|path| path::ancestors(path));
        let ancestors = above.map(|(dir, _)| if dir.is_empty() { b"/" } else { dir }).collect();
        Footprint { touched, parents, ancestors, tops }
    }

    pub(super) fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.touched.inodes.iter().copied()
    }

    pub(super) fn has_created(&self, ino: Ino) -> bool {
        self.touched.created.contains(&ino)
    }

    pub(super) fn has_inode(&self, ino: Ino) -> bool {
        self.touched.inodes.contains(&ino)
    }

    pub(super) fn has_path(&self, path: &[u8]) -> bool {
        self.journal_paths(path).any(|path| self.touched.paths.contains(&path))
    }

    /// Returns whether an entry of the directory was touched.
    pub(super) fn has_path_in(&self, dir: &[u8]) -> bool {
        self.journal_paths(dir).any(|dir| self.parents.contains(&*dir))
    }

    /// Returns whether anything below a directory was touched.
    pub(super) fn has_path_below(&self, dir: &[u8]) -> bool {
        self.journal_paths(dir).any(|dir| self.ancestors.contains(&*dir))
    }

    /// Returns the directories below which something was touched, as paths from the snapshot's directory.
    pub(super) fn dirs_above(&self) -> impl Iterator<Item = &'a [u8]> {
        let below = |dir: &'a [u8], top: &[u8]| {
            let dir = dir.strip_prefix(b"/").filter(|dir| path::is_within(dir, top))?.get(top.len()..)?;
            Some(dir.strip_prefix(b"/").unwrap_or(dir))
        };
        self.ancestors.iter().flat_map(move |dir| self.tops.iter().filter_map(move |top| below(dir, top)))
    }

    /// Returns whether one has touched a database's journal, and the other any file of the same database.
    pub(super) fn shares_database_with(&self, other: &Footprint<'_>) -> bool {
        [(self.touched, other.touched), (other.touched, self.touched)].into_iter().any(|(one, another)| {
            let journals = one.paths.iter().filter(|path| stem(path).len() < path.len());
            let mut files =
                journals.flat_map(|path| DATABASE.iter().map(|suffix| [stem(path), suffix.as_bytes()].concat()));
            files.any(|file| another.paths.contains(&file))
        })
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
