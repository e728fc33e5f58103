//! [`Footprint`]: how an undo looks up the inodes and paths that somebody has changed.

use std::collections::HashSet;

use nexus_kernel::Ino;
use nexus_kernel::model::MAX_JOURNAL_PATH_BYTES;
pub use nexus_kernel::query::journal::Touched;

use crate::volume::snapshots::changes::path;

/// A [`Touched`] that is queried with paths from the snapshot's directory.
pub struct Footprint<'a> {
    touched: &'a Touched,
    /// The directories of the touched paths.
    parents: HashSet<&'a [u8]>,
    /// The `.git` directories above the touched paths.
    repositories: HashSet<&'a [u8]>,
    /// The paths that the snapshot's directory has now and had at first.
    tops: Vec<&'a [u8]>,
}

impl<'a> Footprint<'a> {
    pub fn new(touched: &'a Touched, tops: [&'a [u8]; 2]) -> Footprint<'a> {
        let parents = touched.paths.iter().filter_map(|path| path::ancestors(path).next());
        let parents = parents.map(|(dir, _)| if dir.is_empty() { b"/" } else { dir }).collect();
        let mut tops = tops.to_vec();
        tops.dedup();
        let above = touched.paths.iter().flat_map(|path| path::ancestors(path)).map(|(dir, _)| dir);
        Footprint { touched, parents, repositories: above.filter(|dir| dir.ends_with(b"/.git")).collect(), tops }
    }

    pub fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.touched.inodes.iter().copied()
    }

    pub fn has_created(&self, ino: Ino) -> bool {
        self.touched.created.contains(&ino)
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

    /// Returns whether anything below a `.git` directory was touched.
    pub fn has_used_git(&self, dir: &[u8]) -> bool {
        self.journal_paths(dir).any(|dir| self.repositories.contains(&*dir))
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
