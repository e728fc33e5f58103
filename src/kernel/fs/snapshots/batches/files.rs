//! [`Files`]: the changes of a patch, grouped by the file that they concern.

use std::collections::HashSet;

use smallvec::SmallVec;

use crate::command::{Patch, PatchInode, PatchName};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::model::Inode;
use crate::ports::zone::Zone;

/// This many bytes of a name or attribute weigh as much as one record.
const BYTES_PER_WEIGHT: usize = 64;

/// Estimates the work of adding or removing a name.
pub(super) fn name_weight(name: &PatchName) -> usize {
    1 + name.name.len() / BYTES_PER_WEIGHT
}

/// Estimates the work of creating or updating an inode.
pub(super) fn inode_weight(inode: &PatchInode) -> usize {
    let xattrs = inode.xattrs.iter().flatten().map(|(name, value)| 1 + (name.len() + value.len()) / BYTES_PER_WEIGHT);
    let target = inode.target.as_ref().map_or(0, |target| target.len() / BYTES_PER_WEIGHT);
    2 + xattrs.sum::<usize>() + target + inode.content.as_ref().map_or(0, Vec::len)
}

/// Everything that a patch does to one file.
pub(crate) struct File<'a> {
    pub ino: Ino,
    pub unlinks: SmallVec<&'a PatchName, 1>,
    pub change: Option<&'a PatchInode>,
    pub links: SmallVec<&'a PatchName, 1>,
}

impl File<'_> {
    pub(super) fn is_new(&self) -> bool {
        self.change.is_some_and(|change| change.is_new)
    }

    pub(super) fn weight(&self) -> usize {
        let names = self.unlinks.iter().chain(&self.links).map(|name| name_weight(name));
        names.sum::<usize>() + self.change.map_or(0, inode_weight)
    }
}

/// The files of a patch, by ascending inode number.
pub(crate) struct Files<'a> {
    pub patch: &'a Patch,
    pub all: Vec<File<'a>>,
}

impl<'a> Files<'a> {
    pub(super) fn of(patch: &'a Patch) -> Result<Files<'a>> {
        let named = patch.unlink.iter().chain(&patch.link).map(|name| name.ino);
        let mut numbers: Vec<_> = named.chain(patch.inodes.iter().map(|inode| inode.ino)).collect();
        numbers.sort_unstable();
        numbers.dedup();
        let empty = |ino| File { ino, unlinks: SmallVec::new(), change: None, links: SmallVec::new() };
        let mut files = Files { patch, all: numbers.into_iter().map(empty).collect() };
        for name in &patch.unlink {
            files.get_mut(name.ino)?.unlinks.push(name);
        }
        for name in &patch.link {
            files.get_mut(name.ino)?.links.push(name);
        }
        for inode in &patch.inodes {
            if files.get_mut(inode.ino)?.change.replace(inode).is_some() {
                return Err(Error::Invalid);
            }
        }
        Ok(files)
    }

    /// Returns a file's index in [`Files::all`].
    pub(super) fn index_of(&self, ino: Ino) -> Option<usize> {
        self.all.binary_search_by_key(&ino, |file| file.ino).ok()
    }

    pub(super) fn get(&self, ino: Ino) -> Option<&File<'a>> {
        self.all.get(self.index_of(ino)?)
    }

    fn get_mut(&mut self, ino: Ino) -> Result<&mut File<'a>> {
        self.index_of(ino).and_then(|index| self.all.get_mut(index)).ok_or(Error::Invalid)
    }

    pub(super) fn is_new(&self, ino: Ino) -> bool {
        self.get(ino).is_some_and(File::is_new)
    }

    /// Returns the directories whose entries change.
    pub(super) fn parents(&self) -> HashSet<Ino> {
        self.patch.unlink.iter().chain(&self.patch.link).map(|name| name.parent).collect()
    }

    /// Returns the parent that a directory has after the patch. The root is its own parent.
    pub(super) fn final_parent(&self, zone: &dyn Zone, dir: Ino) -> Result<Ino> {
        match self.get(dir).and_then(|file| file.links.first()) {
            Some(link) => Ok(link.parent),
            None => Ok(existing(zone, dir)?.parent),
        }
    }
}

/// Returns an inode that the patch expects to exist and to have a name.
pub(super) fn existing(zone: &dyn Zone, ino: Ino) -> Result<Inode> {
    zone.inode(ino)?.filter(|inode| inode.nlink > 0).ok_or(Error::Conflict)
}
