//! Plans the merge of a member's offline changes. docs/internals/offline.md has the rules.
//!
//! Unlike a [`plan`](super::plan), it never stops at a conflict, but keeps both versions. It follows inodes, not paths,
//! because programs have the files open. The sides are the *base*, the *local* branch and the *shared* zone.
//!
//! The result is a [`Draft`] of the zone: the names to remove and add, the inodes to write, and the ctimes that the patch
//! relies on. `units` finds the repositories and databases that both sides have changed, which stay whole. `saves` takes
//! the files that were renamed while an editor gave them a new inode. `names` goes
//! through the other inodes that the branch has changed, lets `files` combine the versions of each, and removes the names
//! that are gone. `arrivals` then places the names that the branch has added, under another name where one is taken. If
//! the moves of both sides would put a directory inside itself, planning starts over without the local move. `times` comes last.
//!
//! # Example
//!
//! The member `bob` returns on 2 January 2030. While he was offline:
//!
//! | Base | Local | Shared | Result |
//! |---|---|---|---|
//! | `a.txt` | first line edited | last line edited, renamed to `b.txt` | `b.txt` has both edits |
//! | `c.txt` | first line edited | first line edited otherwise | `c.txt`, and `c.conflict-bob-2030-01-02.txt` |
//! | `d.txt` | deleted | edited | `d.txt` stays |
//!
//! `a.txt` and `b.txt` are one inode, so the rename needs no detection, and `files` merges the lines. It cannot merge
//! those of `c.txt`: the zone's version keeps the name, and Bob's arrives as a copy. That and the deletion of `d.txt`,
//! which would lose an edit, are recorded as conflicts. The patch applies all the same.

mod arrivals;
mod files;
mod names;
mod saves;
mod times;
mod units;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::command::{Patch, PatchInode, PatchName, Piece, RecordChange};
use nexus_kernel::machine::lock_key;
use nexus_kernel::model::{Extent, FileKind, Inode};
use nexus_kernel::{Ino, NexusFs, Result, Timestamp, Zone};

pub use self::files::is_program;
pub(crate) use self::times::ZoneChanges;
use super::path;
use super::tree::{Entry, Slot, Tree};
use super::types::ConflictKind;
use super::view::{View, Xattrs};

/// The contested name of a conflict over a zone that is itself a repository.
pub const WHOLE_ZONE: &[u8] = b".";

/// Makes content available to a patch of the zone.
pub(crate) trait ContentSource {
    /// Returns the consecutive pieces of a text that will take the place of the zone's file `replaced`.
    fn text(&mut self, text: &[u8], replaced: Ino) -> Result<Vec<Piece>>;

    /// Returns the consecutive pieces of an extent of the local branch.
    fn extent(&mut self, extent: Extent) -> Result<Vec<Piece>>;
}

struct Sides {
    base: Tree,
    local: Tree,
    shared: Tree,
}

/// Where a file's content comes from.
enum Content {
    Unchanged,
    Local(Entry),
    Text(MergedText),
}

/// The lines of both sides.
struct MergedText {
    bytes: Vec<u8>,
    /// The zone's version.
    replaced: Ino,
}

/// An inode of the zone to create or update.
struct PlannedInode {
    is_new: bool,
    inode: Inode,
    xattrs: Option<Xattrs>,
    content: Content,
}

/// The zone's tree with the changes planned so far.
#[derive(Default)]
struct Draft {
    removed: BTreeMap<Slot, Ino>,
    added: BTreeMap<Slot, Ino>,
    /// The parents of moved and new directories.
    parents: HashMap<Ino, Ino>,
    inodes: BTreeMap<Ino, PlannedInode>,
    /// The ctimes that the plan relies on.
    expect: BTreeMap<Ino, Timestamp>,
    /// The records of locks that it relies on, for the files whose content it changes in place.
    locks: BTreeMap<Ino, Option<Bytes>>,
    /// The contested name, the name of the local version if both stay, and the cause.
    conflicts: Vec<(Slot, Option<Bytes>, ConflictKind)>,
    /// The local files that do not stay as they are, and whether each is part of a unit.
    displaced: Vec<(Entry, bool)>,
}

struct Planner<'a> {
    sides: &'a Sides,
    /// The returning member.
    member: u64,
    label: &'a str,
    /// The local directories whose move would close a cycle.
    cyclic: &'a HashSet<Ino>,
    draft: Draft,
    arrivals: Vec<arrivals::Arrival>,
    /// The local names that have been dealt with.
    arrived: HashSet<Slot>,
    /// The zone's inode for each local one that has been copied or united.
    copies: HashMap<Ino, Ino>,
    /// The directories that the branch has moved.
    moved_dirs: Vec<Ino>,
    /// The zone's files whose new content goes into a new inode.
    replaced: Vec<Ino>,
}

/// Everything that merging a branch would do.
pub(crate) struct Reconciliation {
    sides: Sides,
    draft: Draft,
}

impl Reconciliation {
    /// Plans the merge of `member`. `changed` has the inodes that differ between the base and the local side, and
    /// `label` goes into the names of conflict copies.
    pub(crate) fn plan(
        fs: &Arc<NexusFs>,
        [base, local, shared]: [Arc<dyn Zone>; 3],
        changed: &BTreeSet<Ino>,
        member: u64,
        label: &str,
    ) -> Result<Reconciliation> {
        let tree = |zone| Tree::new(View::new(fs.clone(), zone, Ino::ROOT), Arc::default());
        let sides = Sides { base: tree(base)?, local: tree(local)?, shared: tree(shared)? };
        let mut cyclic = HashSet::new();
        // A directory that stays may be in the way of others. Every round but the last gives up one more move.
        loop {
            let mut planner = Planner {
                sides: &sides,
                member,
                label,
                cyclic: &cyclic,
                draft: Draft::default(),
                arrivals: Vec::new(),
                arrived: HashSet::new(),
                copies: HashMap::new(),
                moved_dirs: Vec::new(),
                replaced: Vec::new(),
            };
            planner.plan(changed)?;
            let cycle = planner.find_cycle()?;
            let draft = planner.draft;
            match cycle {
                Some(dir) => cyclic.insert(dir),
                None => return Ok(Reconciliation { sides, draft }),
            };
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        let Draft { removed, added, inodes, conflicts, .. } = &self.draft;
        removed.is_empty() && added.is_empty() && inodes.is_empty() && conflicts.is_empty()
    }

    /// Returns each contested name, the name of the local version if both stay, and the cause.
    pub(crate) fn conflicts(&self) -> &[(Slot, Option<Bytes>, ConflictKind)] {
        &self.draft.conflicts
    }

    /// Returns the local files whose inode will not have the content or name that it has now: each with its ctime if it
    /// is part of a unit, and its path.
    pub(crate) fn displaced(&self) -> impl Iterator<Item = (Ino, Option<Timestamp>, PathBuf)> {
        let files = self.draft.displaced.iter();
        files.map(|(file, in_unit)| (file.ino, in_unit.then_some(file.inode.ctime), path::reported(&file.path)))
    }

    /// Returns the conditions under which the patch changes no file that another member has locked.
    pub(crate) fn unchanged_locks(&self) -> Vec<RecordChange> {
        let mut conditions = Vec::new();
        for (ino, record) in &self.draft.locks {
            let record = record.as_ref().map(|bytes| bytes.to_vec());
            conditions.push(RecordChange { key: lock_key(*ino), expect: record.clone(), value: record });
        }
        conditions
    }

    /// Returns the patch for the zone, without its staging file.
    pub(crate) fn patch(&self, source: &mut dyn ContentSource, now: Timestamp) -> Result<Patch> {
        let name = |(slot, ino): (&Slot, &Ino)| PatchName { parent: slot.parent, name: slot.name.clone(), ino: *ino };
        let inodes = self.draft.inodes.iter().map(|(ino, planned)| self.patch_inode(*ino, planned, source));
        Ok(Patch {
            expect: self.draft.expect.iter().map(|(ino, ctime)| (*ino, *ctime)).collect(),
            unlink: self.draft.removed.iter().map(name).collect(),
            link: self.draft.added.iter().map(name).collect(),
            inodes: inodes.collect::<Result<_>>()?,
            now,
            ..Patch::default()
        })
    }

    /// Gives the time `now` to the files that builds on either side must notice. `changed` is as for planning.
    pub(crate) fn stamp(&mut self, changed: &BTreeSet<Ino>, theirs: &ZoneChanges, now: Timestamp) -> Result<()> {
        times::stamp(&self.sides, &mut self.draft, changed, theirs, now)
    }

    /// Returns the zone's inodes that get the member's own content, unmixed.
    pub(crate) fn own_files(&self) -> BTreeSet<Ino> {
        let planned = self.draft.inodes.iter();
        planned.filter(|(_, planned)| matches!(planned.content, Content::Local(_))).map(|(ino, _)| *ino).collect()
    }

    fn patch_inode(&self, ino: Ino, planned: &PlannedInode, source: &mut dyn ContentSource) -> Result<PatchInode> {
        let local = &self.sides.local.view;
        let mut attributes = planned.inode;
        let mut target = None;
        let content = match &planned.content {
            Content::Local(file) if attributes.kind == FileKind::Regular => {
                attributes.size = file.inode.size;
                let mut pieces = Vec::new();
                for (mut offset, extent) in local.extents(file.ino)? {
                    for piece in source.extent(extent)? {
                        pieces.push((offset, piece));
                        offset += piece.allocated_bytes();
                    }
                }
                Some(pieces)
            }
            Content::Local(file) if attributes.kind == FileKind::Symlink => {
                target = Some(local.link_target(file.ino)?);
                None
            }
            Content::Text(text) => {
                attributes.size = text.bytes.len() as u64;
                let mut pieces = Vec::new();
                let mut offset = 0;
                for piece in source.text(&text.bytes, text.replaced)? {
                    pieces.push((offset, piece));
                    offset += piece.allocated_bytes();
                }
                Some(pieces)
            }
            Content::Local(_) | Content::Unchanged => None,
        };
        let xattrs = planned.xattrs.clone().filter(|xattrs| !planned.is_new || !xattrs.is_empty());
        let xattrs = xattrs.map(|xattrs| xattrs.into_iter().map(|(name, value)| (name.into(), value.into())).collect());
        Ok(PatchInode { ino, is_new: planned.is_new, attributes, target, xattrs, content })
    }
}

impl Tree {
    /// Returns the entry with this name in the directory `dir`, if the tree has both.
    fn child_of(&self, dir: Ino, name: &[u8]) -> Result<Option<Entry>> {
        self.dir(dir)?.map_or(Ok(None), |dir| self.lookup(&dir, name))
    }
}

impl Draft {
    fn conflict(&mut self, slot: &Slot, copy: Option<Bytes>, kind: ConflictKind) {
        self.conflicts.push((slot.clone(), copy, kind));
    }

    fn rely_on(&mut self, shared: &Entry) {
        self.expect.entry(shared.ino).or_insert(shared.inode.ctime);
    }
}
