//! [`Draft`]: our tree with the names that a plan removes and adds.

use std::collections::{BTreeMap, HashMap, HashSet};

use nexus_kernel::{Ino, Result};

use super::text_sides::TextSides;
use crate::changes::tree::{Entry, Slot, Tree};

/// What an added name refers to.
#[derive(Clone)]
pub(crate) enum Node {
    /// One of our files or directories, which moves here.
    Moved(Entry),
    /// A copy of one of their non-directories. It becomes an [`Node::Inode`] when inodes are planned.
    Copy(Entry),
    /// A new directory with the attributes of theirs.
    NewDir(Ino, Entry),
    /// A non-directory, new or existing.
    Inode(Ino),
}

impl Node {
    fn is_dir(&self) -> bool {
        match self {
            Node::Moved(entry) => entry.is_dir(),
            Node::NewDir(..) => true,
            Node::Copy(_) | Node::Inode(_) => false,
        }
    }
}

/// What has a name in the draft.
pub(crate) enum Occupant {
    Ours(Entry),
    Added { is_dir: bool },
}

pub(crate) struct Draft<'a> {
    ours: &'a Tree,
    pub removed: BTreeMap<Slot, Entry>,
    pub added: BTreeMap<Slot, Node>,
    /// The new slot of each of our entries that moves, by its old slot.
    destinations: HashMap<Slot, Slot>,
    /// The parents of moved and new directories.
    parents: HashMap<Ino, Ino>,
    placeholders: u64,
    /// The base's paths whose deletion alters ours.
    pub deleted: HashSet<Vec<u8>>,
    /// Their paths whose addition, rename or modification alters ours.
    pub taken: HashSet<Vec<u8>>,
    pub displaced_mount_point: Option<Vec<u8>>,
    /// The files that both sides added, and that get conflict markers.
    pub both_added: Vec<TextSides>,
    /// Our moved files that stand for one that theirs has added, and so do not get their edits from the old path.
    pub stand_ins: HashSet<Slot>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(ours: &'a Tree) -> Draft<'a> {
        Draft {
            ours,
            removed: BTreeMap::new(),
            added: BTreeMap::new(),
            destinations: HashMap::new(),
            parents: HashMap::new(),
            placeholders: 0,
            deleted: HashSet::new(),
            taken: HashSet::new(),
            displaced_mount_point: None,
            both_added: Vec::new(),
            stand_ins: HashSet::new(),
        }
    }

    /// Returns a number that stands for a new inode. Allocating a real one would write to the zone.
    pub(super) fn placeholder(&mut self) -> Ino {
        self.placeholders += 1;
        Ino(Ino::MAX.0 + self.placeholders)
    }

    pub(super) fn is_placeholder(ino: Ino) -> bool {
        ino > Ino::MAX
    }

    pub(super) fn remove(&mut self, entry: &Entry) {
        self.note_mount_points(entry);
        self.removed.insert(entry.slot.clone(), entry.clone());
    }

    /// Records that `entry` has to go, in case there is a mount point below it.
    pub(super) fn note_mount_points(&mut self, entry: &Entry) {
        if let Some(mount_point) = self.ours.filter.mount_point_within(&entry.path) {
            self.displaced_mount_point = Some(mount_point.to_vec());
        }
    }

    pub(super) fn is_removed(&self, entry: &Entry) -> bool {
        self.removed.contains_key(&entry.slot)
    }

    pub(super) fn add(&mut self, slot: Slot, node: Node) {
        match &node {
            Node::Moved(entry) => {
                self.destinations.insert(entry.slot.clone(), slot.clone());
                self.parents.extend(entry.is_dir().then_some((entry.ino, slot.parent)));
            }
            Node::NewDir(ino, _) => drop(self.parents.insert(*ino, slot.parent)),
            Node::Copy(_) | Node::Inode(_) => {}
        }
        self.added.insert(slot, node);
    }

    /// Gives one of our entries another inode. `slot` is where the entry ends up.
    pub(super) fn replace(&mut self, entry: &Entry, slot: Slot, ino: Ino) {
        self.remove(entry);
        self.destinations.insert(entry.slot.clone(), slot.clone());
        self.add(slot, Node::Inode(ino));
    }

    /// Takes back the addition of a moved directory, whose old name stays removed.
    pub(super) fn cancel_move(&mut self, dir: &Entry) {
        self.parents.remove(&dir.ino);
        if let Some(slot) = self.destinations.remove(&dir.slot) {
            self.added.remove(&slot);
        }
    }

    /// Returns where one of our entries ends up, or `None` if it is deleted.
    pub(super) fn final_slot(&self, entry: &Entry) -> Option<Slot> {
        if self.is_removed(entry) { self.destinations.get(&entry.slot).cloned() } else { Some(entry.slot.clone()) }
    }

    pub(super) fn occupant(&self, slot: &Slot) -> Result<Option<Occupant>> {
        if let Some(node) = self.added.get(slot) {
            return Ok(Some(Occupant::Added { is_dir: node.is_dir() }));
        }
        if Draft::is_placeholder(slot.parent) || self.removed.contains_key(slot) {
            return Ok(None);
        }
        let Some(dir) = self.ours.dir(slot.parent)? else { return Ok(None) };
        Ok(self.ours.lookup(&dir, &slot.name)?.map(Occupant::Ours))
    }

    /// Returns the entries that one of our directories still has.
    pub(super) fn remaining(&self, dir: &Entry) -> Result<Vec<Entry>> {
        Ok(self.ours.list(dir)?.into_iter().filter(|entry| !self.is_removed(entry)).collect())
    }

    /// Returns the directories on the way from `dir` up to itself, if it has become its own ancestor.
    pub(super) fn cycle_through(&self, dir: Ino) -> Result<Option<HashSet<Ino>>> {
        let mut at = dir;
        let mut visited = HashSet::new();
        while at != self.ours.root.ino && visited.insert(at) {
            at = match self.parents.get(&at) {
                Some(parent) => *parent,
                None => self.ours.dir(at)?.map_or(self.ours.root.ino, |dir| dir.slot.parent),
            };
        }
        Ok((at == dir).then_some(visited))
    }
}
