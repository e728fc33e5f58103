//! Decides which names a merge removes and adds.
//!
//! Deleted and moved entries leave their slots first. Then deleted directories go, from the bottom up, and added and
//! moved entries arrive, from the top down. Last, moved directories are checked for cycles.

use std::collections::{HashMap, HashSet, VecDeque};

use nexus_kernel::{Ino, Result};

use super::draft::{Draft, Node, Occupant};
use super::text_sides::TextSides;
use super::{Conflicts, Sides};
use crate::changes::delta::{Change, Delta, Pair};
use crate::changes::filter::Scope;
use crate::changes::matcher::Matchers;
use crate::changes::path;
use crate::changes::tree::{Entry, Slot};
use crate::changes::types::ConflictKind;
use crate::rules::attributes::is_privileged;

/// Plans the names, without the renames whose slots in theirs are in `skipped`. Also returns the slots of the renames
/// that turned out to lose a conflict.
pub(super) fn plan<'a>(
    sides: &'a Sides<'a>,
    delta: &Delta,
    skipped: &HashSet<Slot>,
    conflicts: &mut Conflicts,
) -> Result<(Draft<'a>, Vec<Slot>)> {
    let mut planner = Planner {
        sides,
        conflicts,
        skipped,
        draft: Draft::new(sides.ours),
        arrivals: VecDeque::new(),
        arrived: HashSet::new(),
        dirs: HashMap::from([(sides.theirs.root.ino, Some(sides.ours.root.ino))]),
        kept: HashSet::new(),
        edits: HashMap::new(),
        moved_dirs: Vec::new(),
        rejected: Vec::new(),
    };
    sides.units.removed.iter().for_each(|ours| planner.draft.remove(ours));
    planner.draft.deleted.extend(sides.units.deleted.iter().cloned());
    for change in &delta.changes {
        match change {
            Change::Added(new) => planner.arrivals.push_back(Arrival { theirs: new.clone(), ours: None }),
            Change::Deleted(old) if old.is_dir() => {}
            Change::Deleted(old) => planner.delete(old)?,
            Change::Paired(pair) => planner.follow(pair)?,
        }
    }
    planner.arrivals.extend(sides.units.arrivals.iter().map(|theirs| Arrival { theirs: theirs.clone(), ours: None }));
    for change in delta.changes.iter().rev() {
        if let Change::Deleted(old) = change
            && old.is_dir()
        {
            planner.delete(old)?;
        }
    }
    loop {
        while let Some(arrival) = planner.arrivals.pop_front() {
            planner.arrive(arrival)?;
        }
        let Some((theirs, ours)) = planner.moved_dirs.pop() else { break };
        planner.break_cycle(&theirs, &ours)?;
    }
    Ok((planner.draft, planner.rejected))
}

/// Names the conflict over an entry of the base that the side behind `to_deleter` has deleted, or replaced.
fn deletion_conflict(to_deleter: &Matchers<'_>, base: &Entry) -> Result<ConflictKind> {
    let is_replaced = to_deleter.forward.in_slot(base)?.is_some_and(|found| found.is_dir() != base.is_dir());
    Ok(if is_replaced { ConflictKind::FileAndDirectory } else { ConflictKind::ChangedAndDeleted })
}

/// An entry that needs the slot that it has in theirs.
struct Arrival {
    theirs: Entry,
    /// Our entry that moves there. Without one, theirs is copied.
    ours: Option<Entry>,
}

struct Planner<'a, 'b> {
    sides: &'a Sides<'a>,
    conflicts: &'b mut Conflicts,
    skipped: &'b HashSet<Slot>,
    draft: Draft<'a>,
    arrivals: VecDeque<Arrival>,
    /// Their slots that have been dealt with.
    arrived: HashSet<Slot>,
    /// The draft's directory for each of theirs; `None` if a conflict keeps it out.
    dirs: HashMap<Ino, Option<Ino>>,
    /// Our entries that stay although theirs deleted or moved them, for a reason that needs no further report.
    kept: HashSet<Slot>,
    /// Their new version of each file that ours has at another path, by our slot.
    edits: HashMap<Slot, Entry>,
    /// Their entry and ours for each moved directory that is still to be checked for a cycle.
    moved_dirs: Vec<(Entry, Entry)>,
    rejected: Vec<Slot>,
}

impl Planner<'_, '_> {
    fn delete(&mut self, old: &Entry) -> Result<()> {
        let Some(ours) = self.sides.ours_of(old)?.filter(|ours| !self.draft.is_removed(ours)) else { return Ok(()) };
        let is_changed = self.sides.to_ours.is_moved(old, &ours)? || self.sides.is_modified(old, &ours)?;
        let may_delete =
            !is_changed || self.conflicts.theirs_wins(&old.path, deletion_conflict(&self.sides.to_theirs, old)?);
        if may_delete && (!ours.is_dir() || self.empty(&ours)?) {
            self.draft.remove(&ours);
            self.draft.deleted.insert(old.path.clone());
        } else {
            self.kept.insert(ours.slot.clone());
        }
        Ok(())
    }

    /// Deals with what is left in a directory that theirs deleted. Returns whether it is empty.
    fn empty(&mut self, dir: &Entry) -> Result<bool> {
        self.draft.note_mount_points(dir);
        let mut is_empty = true;
        for entry in self.draft.remaining(dir)? {
            is_empty &= entry.scope.is_selected()
                && !self.kept.contains(&entry.slot)
                && self.displace(&entry, &entry.path, ConflictKind::ChangedAndDeleted)?;
        }
        Ok(is_empty)
    }

    /// Follows an entry that both base and theirs have.
    fn follow(&mut self, pair: &Pair) -> Result<()> {
        let Pair { old, new, moved, .. } = pair;
        let Some(ours) = self.sides.ours_of(old)? else { return self.revive(pair) };
        if pair.modified && !ours.is_dir() && ours.path != new.path {
            self.edits.insert(ours.slot.clone(), new.clone());
        }
        if !moved {
            return Ok(());
        }
        let ours_moved = self.sides.to_ours.is_moved(old, &ours)?;
        if ours_moved && self.is_in_place(&ours, new)? {
            return Ok(());
        }
        if self.skipped.contains(&new.slot)
            || ours_moved && !self.conflicts.theirs_wins(&old.path, ConflictKind::TwoRenames)
        {
            self.kept.insert(ours.slot.clone());
        } else {
            self.send(ours, new.clone());
        }
        Ok(())
    }

    fn send(&mut self, ours: Entry, theirs: Entry) {
        self.draft.remove(&ours);
        self.arrivals.push_back(Arrival { theirs, ours: Some(ours) });
    }

    /// Returns whether our entry already is where theirs is.
    fn is_in_place(&self, ours: &Entry, theirs: &Entry) -> Result<bool> {
        if ours.path == theirs.path {
            return Ok(true);
        }
        let parent = self.our_dir(&self.sides.theirs.parent(theirs)?)?;
        Ok(ours.slot.name == theirs.slot.name && parent.is_some_and(|parent| parent.ino == ours.slot.parent))
    }

    /// Returns our counterpart of one of their directories, by way of the base.
    fn our_dir(&self, theirs: &Entry) -> Result<Option<Entry>> {
        self.sides.to_theirs.old_of(theirs)?.map_or(Ok(None), |base| self.sides.ours_of(&base))
    }

    /// Deals with an entry that theirs changed and ours deleted.
    fn revive(&mut self, Pair { old, new, moved, modified, .. }: &Pair) -> Result<()> {
        if !moved && !modified || self.has_copy_of(new)? {
            return Ok(());
        }
        let kind = if *moved { ConflictKind::ChangedAndDeleted } else { deletion_conflict(&self.sides.to_ours, old)? };
        if !self.conflicts.theirs_wins(&new.path, kind) {
            self.dirs.extend(new.is_dir().then_some((new.ino, None)));
            return Ok(());
        }
        // A renamed directory comes back with all that it held.
        let mut pending = vec![new.clone()];
        while let Some(theirs) = pending.pop() {
            if *moved && theirs.is_dir() {
                for entry in self.sides.theirs.list(&theirs)? {
                    if entry.scope.is_selected()
                        && let Some(base) = self.sides.to_theirs.old_of(&entry)?
                        && self.sides.ours_of(&base)?.is_none()
                    {
                        pending.push(entry);
                    }
                }
            }
            self.arrivals.push_back(Arrival { theirs, ours: None });
        }
        Ok(())
    }

    /// Returns whether ours has the same non-directory as theirs at the same path.
    fn has_copy_of(&self, theirs: &Entry) -> Result<bool> {
        let Sides { ours: our_tree, theirs: their_tree, .. } = self.sides;
        let Some(dir) = our_tree.dir_at(&their_tree.parent(theirs)?.path)? else { return Ok(false) };
        match our_tree.lookup(&dir, &theirs.slot.name)? {
            Some(ours) if !ours.is_dir() => our_tree.version(&ours).is_same(their_tree.version(theirs)),
            _ => Ok(false),
        }
    }

    fn arrive(&mut self, Arrival { theirs, ours }: Arrival) -> Result<()> {
        let is_placed = match self.parent_for(&theirs)? {
            Some(parent) => self.place(parent, &theirs, ours.as_ref())?,
            None => false,
        };
        match ours {
            Some(_) if !is_placed => self.rejected.push(theirs.slot.clone()),
            None if !is_placed && theirs.is_dir() => drop(self.dirs.entry(theirs.ino).or_insert(None)),
            _ => {}
        }
        Ok(())
    }

    /// Returns the draft's directory that receives one of their entries, and creates the directories that are missing.
    fn parent_for(&mut self, theirs: &Entry) -> Result<Option<Ino>> {
        let mut missing = Vec::new();
        let mut is_deleted = false;
        let mut dir = self.sides.theirs.parent(theirs)?;
        let mut parent = loop {
            if let Some(known) = self.dirs.get(&dir.ino) {
                break *known;
            }
            if let Some(ours) = self.our_dir(&dir)? {
                self.dirs.insert(dir.ino, Some(ours.ino));
                break Some(ours.ino);
            }
            is_deleted |= self.sides.to_theirs.old_of(&dir)?.is_some();
            let above = self.sides.theirs.parent(&dir)?;
            missing.push(std::mem::replace(&mut dir, above));
        };
        if parent.is_some() && is_deleted && !self.conflicts.theirs_wins(&theirs.path, ConflictKind::ChangedAndDeleted)
        {
            return Ok(None);
        }
        for dir in missing.iter().rev() {
            if let Some(parent) = parent {
                self.place(parent, dir, None)?;
            }
            parent = *self.dirs.entry(dir.ino).or_insert(None);
        }
        Ok(parent)
    }

    /// Gives their entry's name in `parent` to `ours`, or else to a copy. Returns `false` if a conflict prevents it.
    fn place(&mut self, parent: Ino, theirs: &Entry, ours: Option<&Entry>) -> Result<bool> {
        if !self.arrived.insert(theirs.slot.clone()) {
            return Ok(true);
        }
        let slot = Slot { parent, name: theirs.slot.name.clone() };
        let kind = |is_dir| match is_dir == theirs.is_dir() {
            true => ConflictKind::BothChanged,
            false => ConflictKind::FileAndDirectory,
        };
        let is_theirs = self.draft.stand_ins.contains(&slot);
        let occupant = if is_theirs { Some(Occupant::Added { is_dir: false }) } else { self.draft.occupant(&slot)? };
        match occupant {
            None => {}
            Some(Occupant::Added { is_dir }) => {
                if self.conflicts.theirs_wins(&theirs.path, kind(is_dir)) {
                    self.conflicts.reopen(&theirs.path);
                    self.conflicts.has_collision = true;
                }
                return Ok(false);
            }
            Some(Occupant::Ours(occupant)) => {
                if ours.is_none() && self.can_stand_for(&occupant, theirs)? {
                    self.dirs.extend(theirs.is_dir().then_some((theirs.ino, Some(occupant.ino))));
                    // Both sides have moved `log` to `log.1`, and theirs has a new `log`. That is no edit of `log.1`.
                    if let Some(edited) = self.edits.remove(&occupant.slot) {
                        self.draft.stand_ins.insert(occupant.slot.clone());
                        self.arrivals.push_back(Arrival { theirs: edited, ours: None });
                    }
                    return Ok(true);
                }
                if ours.is_none() && self.mark_both_added(&occupant, theirs)? {
                    return Ok(true);
                }
                if !self.displace(&occupant, &theirs.path, kind(occupant.is_dir()))? {
                    return Ok(false);
                }
            }
        }
        let node = match ours {
            Some(ours) => {
                self.moved_dirs.extend(ours.is_dir().then(|| (theirs.clone(), ours.clone())));
                Node::Moved(ours.clone())
            }
            None if theirs.is_dir() => {
                let ino = self.draft.placeholder();
                self.dirs.insert(theirs.ino, Some(ino));
                Node::NewDir(ino, theirs.clone())
            }
            None => Node::Copy(theirs.clone()),
        };
        self.draft.add(slot, node);
        self.draft.taken.insert(theirs.path.clone());
        Ok(true)
    }

    /// Returns whether both sides added the same thing. Two directories are united, and ours keeps its attributes.
    fn can_stand_for(&self, ours: &Entry, theirs: &Entry) -> Result<bool> {
        if ours.is_dir() || theirs.is_dir() {
            if self.conflicts.separates_moved_dirs
                && let Some(base) = self.sides.base_of(ours)?
                && self.sides.to_theirs.new_of(&base)?.is_some()
            {
                return Ok(false);
            }
            return Ok(ours.is_dir() && theirs.is_dir() && ours.scope != Scope::Mounted);
        }
        self.sides.ours.version(ours).is_same(self.sides.theirs.version(theirs))
    }

    /// Deals with different files that the sides added at one path. Returns whether ours gets conflict markers.
    fn mark_both_added(&mut self, ours: &Entry, theirs: &Entry) -> Result<bool> {
        let sides = self.sides;
        let texts = TextSides { base: None, ours: ours.clone(), theirs: theirs.clone() };
        self.conflicts.texts.insert(theirs.path.clone(), texts.clone());
        if !texts.may_mark(sides)? || ours.inode.nlink > 1 || sides.base_of(ours)?.is_some() {
            return Ok(false);
        }
        let attributes = sides.ours.version(ours).attributes()?;
        let is_marked = attributes == sides.theirs.version(theirs).attributes()?
            && !is_privileged(&attributes)
            && texts.merge(sides)?.is_some_and(|merged| !merged.conflicts.is_empty());
        self.draft.both_added.extend(is_marked.then_some(texts));
        Ok(is_marked)
    }

    /// Records a conflict at `path` with one of our entries, and evicts the entry if theirs wins. Returns whether it is
    /// gone.
    fn displace(&mut self, ours: &Entry, path: &[u8], kind: ConflictKind) -> Result<bool> {
        if !self.conflicts.theirs_wins(path, kind) {
            return Ok(false);
        }
        let is_evicted = self.evict(ours)?;
        if !is_evicted {
            self.conflicts.reopen(path);
        }
        Ok(is_evicted)
    }

    /// Deletes one of our subtrees, except that what ours moved into it goes back to where theirs has it. Returns
    /// `false`, and does nothing, if that would touch `.git` or anything that the user left out of the merge.
    fn evict(&mut self, top: &Entry) -> Result<bool> {
        let mut pending = vec![top.clone()];
        let mut deleted = Vec::new();
        let mut returning = Vec::new();
        while let Some(ours) = pending.pop() {
            if matches!(ours.scope, Scope::Ignored { .. }) {
                if path::names(&ours.path).any(|name| name == b".git") {
                    return Ok(false);
                }
            } else if !ours.scope.is_selected() {
                return Ok(false);
            } else if let Some(base) = self.sides.base_of(&ours)? {
                match self.sides.to_theirs.new_of(&base)? {
                    _ if !base.scope.is_selected() => return Ok(false),
                    Some(theirs) if !theirs.scope.is_selected() => return Ok(false),
                    Some(theirs) => {
                        returning.push((ours, theirs));
                        continue;
                    }
                    None => {}
                }
            }
            if ours.is_dir() {
                pending.extend(self.draft.remaining(&ours)?);
            }
            deleted.push(ours);
        }
        deleted.iter().for_each(|ours| self.draft.remove(ours));
        returning.into_iter().for_each(|(ours, theirs)| self.send(ours, theirs));
        Ok(true)
    }

    /// Resolves the cycle that moving a directory has closed, if there is one.
    fn break_cycle(&mut self, theirs: &Entry, ours: &Entry) -> Result<()> {
        let Some(cycle) = self.draft.cycle_through(ours.ino)? else { return Ok(()) };
        if self.conflicts.theirs_wins(&theirs.path, ConflictKind::RenameCycle) {
            if self.undo_our_moves(cycle)? {
                // Once they have arrived, the directory may be on another cycle.
                self.moved_dirs.push((theirs.clone(), ours.clone()));
                return Ok(());
            }
            self.conflicts.reopen(&theirs.path);
        }
        self.draft.cancel_move(ours);
        self.rejected.push(theirs.slot.clone());
        Ok(())
    }

    /// Sends those of `dirs` that only ours has moved to where theirs has them. Returns whether there were any.
    fn undo_our_moves(&mut self, dirs: HashSet<Ino>) -> Result<bool> {
        let mut dirs: Vec<Ino> = dirs.into_iter().filter(|dir| !Draft::is_placeholder(*dir)).collect();
        dirs.sort();
        let mut found = false;
        for dir in dirs {
            if let Some(ours) = self.sides.ours.dir(dir)?.filter(|ours| !self.draft.is_removed(ours))
                && let Some(base) = self.sides.base_of(&ours)?
                && self.sides.to_ours.is_moved(&base, &ours)?
                && let Some(theirs) = self.sides.to_theirs.new_of(&base)?.filter(|theirs| theirs.scope.is_selected())
            {
                self.send(ours, theirs);
                found = true;
            }
        }
        Ok(found)
    }
}
