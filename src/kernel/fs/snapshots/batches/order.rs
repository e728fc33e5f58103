//! Splits a patch into batches that are valid patches themselves.
//!
//! All changes of one file go into one batch. The files are sorted topologically by three rules:
//!
//! - A name is added after the file that had it has lost it.
//! - A name is added after the new and moved directories above it are in place, so no cycle can arise.
//! - A directory is removed after its entries.
//!
//! Files that wait for each other, such as two that swap names, go into one batch of any size with all that waits for
//! them. Directories get their attributes last, since adding a name changes the time, and protection would prevent it.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use super::files::{File, Files, inode_weight};
use crate::command::{Patch, PatchInode};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::model::Protection;
use crate::ports::zone::Zone;

/// A part of a patch.
pub(crate) enum Batch<'a, 'p> {
    /// The names and inodes of files, without the final attributes of the directories that stay.
    Files(Vec<&'a File<'p>>),
    /// The final attributes of directories.
    Directories(Vec<&'p PatchInode>),
}

impl Batch<'_, '_> {
    /// Returns the batch as a patch, which has none of the preconditions of `whole`.
    pub(super) fn to_patch(&self, whole: &Patch) -> Patch {
        let mut patch =
            Patch { staging: whole.staging, now: whole.now, reason: whole.reason.clone(), ..Patch::default() };
        match self {
            Batch::Files(files) => {
                for file in files {
                    patch.unlink.extend(file.unlinks.iter().copied().cloned());
                    patch.link.extend(file.links.iter().copied().cloned());
                    match (file.change, final_attributes(file)) {
                        (Some(change), None) => patch.inodes.push(change.clone()),
                        (Some(change), Some(_)) if change.is_new => {
                            let mut unprotected = change.clone();
                            unprotected.attributes.set_protection(Protection::default());
                            patch.inodes.push(unprotected);
                        }
                        _ => {}
                    }
                }
            }
            Batch::Directories(dirs) => patch.inodes.extend(dirs.iter().map(|&dir| PatchInode {
                is_new: false,
                xattrs: dir.xattrs.clone().filter(|_| !dir.is_new),
                ..dir.clone()
            })),
        }
        patch
    }
}

/// Returns the change of a directory that the patch does not remove.
fn final_attributes<'a>(file: &File<'a>) -> Option<&'a PatchInode> {
    file.change.filter(|change| change.attributes.is_dir() && file.links.len() >= file.unlinks.len())
}

/// Returns the batches of a patch that fits the zone, in the order in which they have to be applied.
pub(super) fn batches<'a, 'p>(zone: &dyn Zone, files: &'a Files<'p>, max_weight: usize) -> Result<Vec<Batch<'a, 'p>>> {
    let mut edges = dependencies(zone, files)?;
    edges.sort_unstable();
    let mut blockers = vec![0usize; files.all.len()];
    for edge in &edges {
        *blockers.get_mut(edge.then).ok_or(Error::Invalid)? += 1;
    }
    // Ascending inode numbers keep the records of a batch close together.
    let mut ready: BinaryHeap<_> =
        blockers.iter().enumerate().filter(|(_, count)| **count == 0).map(|(index, _)| Reverse(index)).collect();
    let mut sorted = Vec::with_capacity(files.all.len());
    while let Some(Reverse(index)) = ready.pop() {
        sorted.extend(files.all.get(index));
        let later = edges.get(edges.partition_point(|edge| edge.first < index)..).unwrap_or_default();
        for edge in later.iter().take_while(|edge| edge.first == index) {
            let count = blockers.get_mut(edge.then).ok_or(Error::Invalid)?;
            *count -= 1;
            ready.extend((*count == 0).then_some(Reverse(edge.then)));
        }
    }
    let mut batches: Vec<_> = split(sorted, max_weight, File::weight).into_iter().map(Batch::Files).collect();
    let entangled: Vec<_> =
        files.all.iter().zip(blockers).filter(|(_, count)| *count > 0).map(|(file, _)| file).collect();
    batches.extend((!entangled.is_empty()).then_some(Batch::Files(entangled)));

    let parents = files.parents();
    let is_incomplete =
        |dir: &&PatchInode| !dir.is_new || parents.contains(&dir.ino) || dir.attributes.protection().is_set();
    let dirs = files.all.iter().filter_map(final_attributes).filter(is_incomplete).collect();
    batches.extend(split(dirs, max_weight, inode_weight).into_iter().map(Batch::Directories));
    Ok(batches)
}

fn split<T>(items: Vec<&T>, max_weight: usize, weight_of: impl Fn(&T) -> usize) -> Vec<Vec<&T>> {
    let mut batches: Vec<Vec<&T>> = Vec::new();
    let mut weight = 0;
    for item in items {
        weight += weight_of(item);
        match batches.last_mut() {
            Some(batch) if weight <= max_weight => batch.push(item),
            _ => {
                weight = weight_of(item);
                batches.push(vec![item]);
            }
        }
    }
    batches
}

/// Two indexes of [`Files::all`], and their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Edge {
    first: usize,
    then: usize,
}

fn dependencies(zone: &dyn Zone, files: &Files<'_>) -> Result<Vec<Edge>> {
    let mut edges = Vec::new();
    let mut holders = HashMap::new();
    for (index, file) in files.all.iter().enumerate() {
        for name in &file.unlinks {
            holders.insert((name.parent, &name.name), index);
            let is_removed = files.get(name.parent).is_some_and(|dir| dir.links.len() < dir.unlinks.len());
            edges.extend(files.index_of(name.parent).filter(|_| is_removed).map(|then| Edge { first: index, then }));
        }
    }
    let mut arrivals = HashMap::new();
    for (index, file) in files.all.iter().enumerate() {
        for name in &file.links {
            let holder = holders.get(&(name.parent, &name.name)).copied().filter(|holder| *holder != index);
            let above = arrival_at_or_above(zone, files, name.parent, &mut arrivals)?;
            edges.extend(holder.into_iter().chain(above).map(|first| Edge { first, then: index }));
        }
    }
    Ok(edges)
}

/// Returns the index of the nearest directory, from `dir` upwards, that the patch creates or moves. `known` remembers
/// the answers.
fn arrival_at_or_above(
    zone: &dyn Zone,
    files: &Files<'_>,
    mut dir: Ino,
    known: &mut HashMap<Ino, Option<usize>>,
) -> Result<Option<usize>> {
    let mut unknown = Vec::new();
    let found = loop {
        if let Some(found) = known.get(&dir) {
            break *found;
        }
        unknown.push(dir);
        if files.get(dir).is_some_and(|file| !file.links.is_empty()) {
            break files.index_of(dir);
        }
        match files.final_parent(zone, dir)? {
            parent if parent == dir => break None,
            parent => dir = parent,
        }
    };
    known.extend(unknown.into_iter().map(|dir| (dir, found)));
    Ok(found)
}
