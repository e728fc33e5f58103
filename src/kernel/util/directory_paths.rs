//! [`DirectoryPaths`]: spares the change journal the walk from each changed file to the root.

use bytes::Bytes;
use parking_lot::Mutex;

use super::id_map::IdMap;

const MAX_DIRECTORIES: usize = 1024;

/// The paths of some directories of one state, by inode number. With each directory, it has all those above it, so only a
/// change of a directory that it has can outdate it.
#[derive(Default)]
pub struct DirectoryPaths(Mutex<IdMap<u64, Bytes>>);

impl DirectoryPaths {
    /// Longer paths are not kept.
    pub(crate) const MAX_PATH_BYTES: usize = 512;

    /// Returns the path of a directory. That of the root is empty.
    pub(crate) fn get(&self, dir: u64) -> Option<Bytes> {
        self.0.lock().get(&dir).cloned()
    }

    /// Adds a directory, unless its parent is missing. The root is its own parent.
    pub(crate) fn insert(&self, dir: u64, parent: u64, path: &[u8]) {
        let mut paths = self.0.lock();
        if paths.len() >= MAX_DIRECTORIES {
            paths.clear();
        }
        if path.len() <= Self::MAX_PATH_BYTES && (dir == parent || paths.contains_key(&parent)) {
            paths.insert(dir, Bytes::copy_from_slice(path));
        }
    }

    /// Must be called for each inode that gains or loses a name, or is deleted.
    pub fn invalidate(&mut self, ino: u64) {
        let paths = self.0.get_mut();
        if paths.contains_key(&ino) {
            paths.clear();
        }
    }
}
