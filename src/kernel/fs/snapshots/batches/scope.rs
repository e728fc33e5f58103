//! Finds the lowest directory that holds all changes of a patch.

use std::collections::{HashMap, HashSet};

use super::Step;
use super::files::{Files, existing};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::model::InodeFlags;
use crate::ports::zone::Zone;
use crate::query::history::read;
use crate::query::names::names_of;

/// Returns the directory to lock. Fails with `Conflict` if the patch's snapshot would not cover it.
pub(super) fn lowest_directory(zone: &dyn Zone, files: &Files<'_>, step: Step<'_>) -> Result<Ino> {
    let mut common = CommonAncestor::new(zone);
    for dir in files.parents().into_iter().filter(|dir| !files.is_new(*dir)) {
        step()?;
        common.add(dir)?;
    }
    let snapshot = files.patch.snapshot.as_ref().map(|new| new.dir);
    // A file that loses a name is covered by that name's directory.
    for file in files.all.iter().filter(|file| !file.is_new() && file.unlinks.is_empty()) {
        step()?;
        if existing(zone, file.ino)?.is_dir() {
            common.add(file.ino)?;
            continue;
        }
        // Of several names, one is enough: the one that widens the tree least.
        let mut best = None;
        for name in read(zone, |state| names_of(state, file.ino))? {
            if snapshot.map_or(Ok(true), |top| is_within(zone, name.parent, top))? {
                best = best.max(Some((common.shared_depth(name.parent)?, name.parent)));
            }
        }
        common.add(best.ok_or(Error::Conflict)?.1)?;
    }
    let top = *common.path.last().ok_or(Error::Invalid)?;
    if snapshot.is_some_and(|dir| !common.path.contains(&dir)) { Err(Error::Conflict) } else { Ok(top) }
}

fn is_within(zone: &dyn Zone, dir: Ino, top: Ino) -> Result<bool> {
    Ok(climb(zone, dir, &|dir| dir == top)?.last() == Some(&top))
}

/// Returns a directory and its ancestors, up to the root or the first one for which `is_end` holds.
fn climb(zone: &dyn Zone, mut dir: Ino, is_end: &dyn Fn(Ino) -> bool) -> Result<Vec<Ino>> {
    let mut path = vec![dir];
    let mut seen = HashSet::new();
    while !is_end(dir) {
        let inode = existing(zone, dir)?;
        // What is below a mount point is the old copy of a zone. Directories that move meanwhile can seem to form a loop.
        if !inode.is_dir() || inode.flags.has(InodeFlags::MOUNT) || !seen.insert(dir) {
            return Err(Error::Conflict);
        }
        if inode.parent == dir {
            break;
        }
        dir = inode.parent;
        path.push(dir);
    }
    Ok(path)
}

/// The lowest common ancestor of a growing set of directories.
struct CommonAncestor<'a> {
    zone: &'a dyn Zone,
    /// The directories from the root down to it.
    path: Vec<Ino>,
    /// How many directories the path of each known directory shares with that of the first.
    shared: HashMap<Ino, usize>,
}

impl<'a> CommonAncestor<'a> {
    fn new(zone: &'a dyn Zone) -> CommonAncestor<'a> {
        CommonAncestor { zone, path: Vec::new(), shared: HashMap::new() }
    }

    fn add(&mut self, dir: Ino) -> Result<()> {
        if self.path.is_empty() {
            self.path = climb(self.zone, dir, &|_| false)?;
            self.path.reverse();
            self.shared = self.path.iter().copied().zip(1..).collect();
        }
        let depth = self.shared_depth(dir)?;
        self.path.truncate(depth);
        Ok(())
    }

    /// Returns the length that `path` would have with one more directory in the set.
    fn shared_depth(&mut self, dir: Ino) -> Result<usize> {
        if self.path.is_empty() {
            return Ok(0);
        }
        let climbed = climb(self.zone, dir, &|dir| self.shared.contains_key(&dir))?;
        let depth = *climbed.last().and_then(|known| self.shared.get(known)).ok_or(Error::Conflict)?;
        self.shared.extend(climbed.into_iter().map(|dir| (dir, depth)));
        Ok(depth.min(self.path.len()))
    }
}
