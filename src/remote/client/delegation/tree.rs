//! [`Tree`]: what the holder of a delegation knows of its branch. Nobody else changes the branch, so it never expires.
//!
//! The tree is filled on demand, by the replies to `describe`. Where it cannot work out the effect of a change, it
//! forgets the files concerned, and the next call that needs them asks the server again.
//!
//! For example, the server has executed `mv a/d b/`. The tree moves the entry from the listing of `a` to that of `b`,
//! and takes the attributes of both from the reply. It forgets `d` and everything below it, since their rights may
//! differ in the new place. If it has no listing of `a` or `b`, the whole tree is dropped.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use nexus_kernel::fs::Attr;
use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, ZoneIndex};

use crate::wire::{self, Operation, pb};

/// The most files that are kept, each in about 300 bytes. Beyond it the tree starts over.
const MAX_NODES: usize = 500_000;
/// How many entries a request asks for. It depends on how many have been of use, so that scattered calls stay cheap and a
/// walk of the whole branch takes few round trips.
const MIN_BUDGET: usize = 128;
const MAX_BUDGET: usize = 4096;
const FETCHED_PER_USED: usize = 3;
/// The most directories that one request names for prefetching.
const MAX_PREFETCHED: usize = 512;
/// A directory with more entries than this is listed only after some lookups in it, each of which the server answers.
const LARGE_DIRECTORY: u64 = 256;
const SINGLE_LOOKUPS: u32 = 4;

/// Whether a file is in the branch itself, and not in a zone or bucket below it.
pub(super) fn is_in_branch(file: FileId) -> bool {
    file.zone() == ZoneIndex(0)
}

#[derive(Clone)]
pub(crate) struct Node {
    pub attr: Attr,
    pub may_read: bool,
    /// In a directory, this also covers the new names that no rule concerns.
    pub may_write: bool,
    /// Of a symbolic link.
    pub target: Bytes,
    /// The directory in which it was found or created, if that is known.
    pub parent: Option<FileId>,
    /// How far it is below the nearest directory that the server has described.
    pub depth: u32,
    pub prefetch: PrefetchStage,
}

/// How far the prefetching of a file's content has come. It happens at most once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PrefetchStage {
    Untried,
    InFlight,
    Unread,
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub file: FileId,
    pub kind: FileKind,
}

/// All entries of a directory.
pub(crate) struct Listing {
    pub parent: FileId,
    pub entries: HashMap<Bytes, Entry>,
    /// How many of the entries that the server has sent have yet to count as used.
    pub unused: usize,
}

#[derive(Default)]
pub(crate) struct Tree {
    pub nodes: HashMap<FileId, Node>,
    pub listings: HashMap<FileId, Listing>,
    /// The directories that are too large to be listed in one reply.
    unlistable: HashSet<FileId>,
    /// How many lookups in each large directory were left to the server.
    single_lookups: HashMap<FileId, u32>,
    /// The files that may have a name in a directory without a listing.
    loose: HashSet<FileId>,
    /// Directories that were not listed when they were found, the latest last.
    frontier: Vec<FileId>,
    /// The entries of all listings that the server has sent, and how many of them calls have needed.
    fetched: usize,
    used: usize,
}

impl Tree {
    pub(super) fn is_full(&self) -> bool {
        self.nodes.len() >= MAX_NODES
    }

    /// Whether the server has nothing more to tell about a file. `with_entries` also needs its listing.
    pub(super) fn knows(&self, file: FileId, with_entries: bool) -> bool {
        let is_listed = || self.listings.contains_key(&file) || self.unlistable.contains(&file);
        self.nodes.get(&file).is_some_and(|node| !with_entries || !node.attr.inode.is_dir() || is_listed())
    }

    /// Counts that a call has needed some entries of a directory.
    pub(super) fn note_use(&mut self, dir: FileId, entries: usize) {
        if let Some(listing) = self.listings.get_mut(&dir) {
            let used = entries.min(listing.unused);
            listing.unused -= used;
            self.used += used;
        }
    }

    /// Decides whether the server should look up one name, in place of listing a large directory for it.
    pub(super) fn take_single_lookup(&mut self, dir: FileId) -> bool {
        if self.knows(dir, true) || self.nodes.get(&dir).is_none_or(|node| node.attr.inode.size <= LARGE_DIRECTORY) {
            return false;
        }
        let count = self.single_lookups.entry(dir).or_default();
        *count = count.saturating_add(1);
        *count <= SINGLE_LOOKUPS
    }

    /// Moves a file to the stage `to`, if it is at `from`. Returns whether it was.
    pub(super) fn advance(&mut self, file: FileId, from: PrefetchStage, to: PrefetchStage) -> bool {
        let Some(node) = self.nodes.get_mut(&file).filter(|node| node.prefetch == from) else { return false };
        node.prefetch = to;
        true
    }

    /// Returns the request for a file, which prefetches the directories that a walk would enter next.
    pub(super) fn describe(&mut self, file: FileId, with_entries: bool) -> pb::Describe {
        if !with_entries || self.listings.contains_key(&file) {
            return pb::Describe { files: vec![file.0], budget: 0 };
        }
        let budget = (FETCHED_PER_USED * self.used).saturating_sub(self.fetched).clamp(MIN_BUDGET, MAX_BUDGET);
        let mut frontier = std::mem::take(&mut self.frontier);
        frontier.retain(|dir| self.nodes.contains_key(dir) && !self.knows(*dir, true));
        let others = frontier.iter().rev().filter(|dir| **dir != file).take(MAX_PREFETCHED);
        let files = [&file].into_iter().chain(others).map(|file| file.0).collect();
        self.frontier = frontier;
        pb::Describe { files, budget: budget as u32 }
    }

    /// Adds the reply to [`Tree::describe`]. What the tree has already stays, because it may be newer.
    pub(super) fn add(&mut self, request: &pb::Describe, reply: &pb::Reply) {
        let described: HashMap<u64, &pb::Description> =
            reply.descriptions.iter().filter_map(|description| Some((description.attr?.file, description))).collect();
        let Some(first) = request.files.first().copied().map(FileId) else { return };
        if let Some(description) = described.get(&first.0) {
            self.add_node(description, None);
        }
        for listing in &reply.listings {
            let dir = FileId(listing.dir);
            if !self.nodes.contains_key(&dir) || self.listings.contains_key(&dir) {
                continue;
            }
            let Some(entries) = entries_of(listing) else { continue };
            for entry in entries.values() {
                if let Some(description) = described.get(&entry.file.0) {
                    self.add_node(description, Some(dir));
                }
                if entry.kind == FileKind::Directory {
                    self.frontier.push(entry.file);
                }
            }
            self.fetched += entries.len();
            self.single_lookups.remove(&dir);
            self.listings.insert(dir, Listing { parent: FileId(listing.parent), unused: entries.len(), entries });
        }
        // The listing was asked for and has not come. Without this mark, each call would ask for it again.
        if request.budget > 0 && !self.listings.contains_key(&first) {
            self.unlistable.insert(first);
        }
    }

    fn add_node(&mut self, description: &pb::Description, parent: Option<FileId>) {
        let Ok(attr) = wire::attr_from_wire(description.attr.as_ref()) else { return };
        if let Some(known) = self.nodes.get_mut(&attr.node) {
            known.parent = known.parent.or(parent);
        } else if is_in_branch(attr.node) {
            let pb::Description { may_read, may_write, .. } = *description;
            let target = Bytes::copy_from_slice(&description.target);
            self.insert(Node { attr, may_read, may_write, target, parent, depth: 0, prefetch: PrefetchStage::Untried });
        }
    }

    pub(super) fn insert(&mut self, node: Node) {
        if node.parent.is_none() || !node.attr.inode.is_dir() && node.attr.inode.nlink > 1 {
            self.loose.insert(node.attr.node);
        }
        self.nodes.insert(node.attr.node, node);
    }

    pub(super) fn remove(&mut self, file: FileId) {
        self.nodes.remove(&file);
        self.listings.remove(&file);
        self.loose.remove(&file);
        self.single_lookups.remove(&file);
    }

    fn entry(&self, dir: FileId, name: &[u8]) -> Option<Entry> {
        self.listings.get(&dir)?.entries.get(name).copied()
    }

    pub(super) fn set_entry(&mut self, dir: FileId, name: &[u8], entry: Entry) {
        if let Some(listing) = self.listings.get_mut(&dir) {
            listing.entries.insert(Bytes::copy_from_slice(name), entry);
        }
    }

    pub(super) fn take_entry(&mut self, dir: FileId, name: &[u8]) -> Option<Entry> {
        self.listings.get_mut(&dir)?.entries.remove(name)
    }

    /// Follows a change that the server has made without a prediction. `grants` has the attributes after it. Returns
    /// `false` if the tree cannot tell what has changed, and must be dropped.
    pub(super) fn follow(&mut self, request: &pb::Request, reply: &pb::Reply, grants: &[pb::Grant]) -> bool {
        let file = FileId(request.file);
        let answer = wire::attr_from_wire(reply.attr.as_ref()).ok().filter(|_| reply.error.is_none());
        let entry = answer.map(|attr| Entry { file: attr.node, kind: attr.inode.kind });
        match (&request.operation, entry) {
            (Some(Operation::Write(_) | Operation::Setattr(_) | Operation::Open(_)), _) if !is_in_branch(file) => {}
            // A zone or skill below the branch can make directories appear in it.
            _ if !is_in_branch(file) => return false,
            _ if reply.error.is_some() => {}
            (
                Some(Operation::Mknod(pb::Mknod { name, .. }) | Operation::Create(pb::Create { name, .. })),
                Some(entry),
            ) => {
                self.set_entry(file, name, entry);
            }
            (Some(Operation::Link(to)), Some(entry)) => {
                self.set_entry(FileId(to.dir), &to.name, entry);
                self.refresh(FileId(to.dir), grants);
                self.remove(file);
            }
            (Some(Operation::Unlink(name) | Operation::Rmdir(name)), _) => self.unname(file, name),
            (Some(Operation::Rename(rename)), _) => {
                let Some(to) = &rename.to else { return false };
                let to_dir = FileId(to.dir);
                let is_plain = rename.mode() != pb::rename::Mode::Exchange && !rename.whiteout;
                if !is_plain {
                    return false;
                }
                let Some(moved) = self.entry(file, &rename.name) else { return false };
                // Two names of one file both stay.
                if self.entry(to_dir, &to.name) != Some(moved) {
                    if !self.listings.contains_key(&to_dir) {
                        return false;
                    }
                    self.unname(file, &rename.name);
                    self.unname(to_dir, &to.name);
                    self.set_entry(to_dir, &to.name, moved);
                }
                self.refresh(to_dir, grants);
            }
            _ => {}
        }
        self.refresh(file, grants);
        true
    }

    /// Removes an entry, and forgets all that it led to: their link counts or rights have changed.
    fn unname(&mut self, dir: FileId, name: &[u8]) {
        // Without a listing, the name may have belonged to any of the loose files.
        if !self.listings.contains_key(&dir) {
            for file in std::mem::take(&mut self.loose) {
                self.nodes.remove(&file);
            }
        }
        let mut pending = Vec::from_iter(self.take_entry(dir, name).map(|entry| entry.file));
        while let Some(file) = pending.pop() {
            let listing = self.listings.remove(&file);
            pending
                .extend(listing.into_iter().flat_map(|listing| listing.entries.into_values()).map(|entry| entry.file));
            if self.unlistable.contains(&file) || self.single_lookups.contains_key(&file) {
                pending.extend(self.loose.drain());
            }
            self.remove(file);
        }
    }

    fn refresh(&mut self, file: FileId, grants: &[pb::Grant]) {
        let mut granted = grants.iter().rev().filter_map(|grant| wire::attr_from_wire(grant.attr.as_ref()).ok());
        match (granted.find(|attr| attr.node == file), self.nodes.get_mut(&file)) {
            (Some(attr), Some(node)) => node.attr = attr,
            // The old attributes are out of date, so the next call has to ask the server.
            _ => drop(self.nodes.remove(&file)),
        }
    }
}

/// Returns the entries of a listing, unless one is invalid.
fn entries_of(listing: &pb::Listing) -> Option<HashMap<Bytes, Entry>> {
    let parse = |entry: &pb::DirEntry| {
        let kind = wire::kind_from_wire(entry.kind).ok().filter(|_| wire::is_valid_name(&entry.name))?;
        Some((Bytes::copy_from_slice(&entry.name), Entry { file: FileId(entry.file), kind }))
    };
    listing.entries.iter().map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetching_grows_only_while_its_listings_are_used() {
        let entry = Entry { file: FileId(9), kind: FileKind::Regular };
        let mut tree = Tree::default();
        for dir in (100..120).map(FileId) {
            let entries = (0..100).map(|number| (Bytes::from(number.to_string()), entry)).collect();
            tree.listings.insert(dir, Listing { parent: FileId::ROOT, entries, unused: 100 });
            tree.fetched += 100;
        }
        (0..50).for_each(|_| tree.note_use(FileId(100), 100));
        assert_eq!(tree.describe(FileId(5), true).budget as usize, MIN_BUDGET);
        (100..120).for_each(|dir| tree.note_use(FileId(dir), 100));
        assert_eq!(tree.describe(FileId(5), true).budget, 4000);
    }
}
