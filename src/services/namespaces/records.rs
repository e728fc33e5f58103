//! [`Records`]: the [`Place`] of each file that a view has used lately, so that its layers decide once.
//!
//! Nobody has to report a change. A record is used only while all that it was derived from is unchanged:
//!
//! | Derived from | Check |
//! |---|---|
//! | The policy | Each revision has a viewpoint, and thus records, of its own |
//! | The directories above | Their zones have the same layouts. For a file, its directory has the same record |
//! | The file's name | It is the only name, and still leads to the file |

use std::sync::Arc;

use nexus_kernel::{FileId, ZoneIndex};
use quick_cache::sync::Cache;

use super::place::Place;
use crate::tree::Tree;

const MAX_DIRECTORIES: usize = 2048;
/// A server has a view for each client, while a private daemon has only a few.
const MAX_FILES: usize = 1024;
const MAX_TRACKED_FILES: usize = 16_384;

pub(crate) struct Records {
    /// They are kept apart, so that a search through many files does not evict them.
    directories: Cache<FileId, Arc<Place>>,
    files: Cache<FileId, Arc<Place>>,
}

impl Records {
    pub(super) fn new(tree: &Tree) -> Records {
        let max_files = if tree.tracked().is_some() { MAX_TRACKED_FILES } else { MAX_FILES };
        Records { directories: Cache::new(MAX_DIRECTORIES), files: Cache::new(max_files) }
    }

    /// Returns the record of a directory, if it is valid.
    pub(super) fn directory(&self, tree: &Tree, dir: FileId) -> Option<Arc<Place>> {
        let place = self.directories.get(&dir)?;
        // A run's removal of a directory changes no layout, which would void all records.
        let is_removed = tree.tracking(dir).is_some_and(|tracked| dir != tracked.root && !has_its_name(tree, &place));
        (!is_removed && has_its_layouts(tree, &place)).then_some(place)
    }

    /// Returns the record of a file other than a directory, if it is valid.
    pub(super) fn file(&self, tree: &Tree, file: FileId) -> Option<Arc<Place>> {
        let place = self.files.get(&file)?;
        let dir = place.parent.as_ref()?;
        let is_valid = Arc::ptr_eq(dir, &self.directories.get(&dir.id)?)
            && has_its_name(tree, &place)
            && has_its_layouts(tree, dir);
        is_valid.then_some(place)
    }

    pub(super) fn add_directory(&self, tree: &Tree, place: &Arc<Place>) {
        if !tree.is_in_bucket(place.id) {
            self.directories.insert(place.id, place.clone());
        }
    }

    /// Takes a place whose standing follows from its own name alone.
    pub(super) fn add_file(&self, tree: &Tree, place: &Arc<Place>) {
        if place.is_small() && !tree.is_in_bucket(place.id) {
            self.files.insert(place.id, place.clone());
        }
    }

    pub(super) fn clear(&self) {
        self.directories.clear();
        self.files.clear();
    }

    /// All valid records, except those of the removed directories of a zone, which keep their last place.
    pub(super) fn all(&self, tree: &Tree) -> Vec<Arc<Place>> {
        let is_removed =
            |dir: FileId| tree.tracking(dir).is_none() && tree.peek(dir).is_none_or(|inode| inode.nlink == 0);
        let mut all: Vec<_> = self.directories.iter().filter_map(|(dir, _)| self.directory(tree, dir)).collect();
        all.retain(|dir| !is_removed(dir.id));
        all.extend(self.files.iter().filter_map(|(file, _)| self.file(tree, file)));
        all
    }
}

fn has_its_layouts(tree: &Tree, place: &Place) -> bool {
    let is_current = |(zone, layout): &(ZoneIndex, u64)| tree.layout(*zone).is_ok_and(|now| now == *layout);
    place.layouts.iter().all(is_current)
}

fn has_its_name(tree: &Tree, place: &Place) -> bool {
    place.parent.as_ref().is_some_and(|dir| tree.is_only_name(place.id, dir.id, &place.name))
}
