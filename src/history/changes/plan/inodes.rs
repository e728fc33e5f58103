//! Decides the content and attributes of the files that a merge changes or adds, and which inodes hold them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::{Ino, Result, Timestamp};

use super::draft::{Draft, Node};
use super::replace::{self, must_replace};
use super::text_sides::TextSides;
use super::{Conflicts, Goal, Sides, times};
use crate::changes::compare::Attributes;
use crate::changes::delta::{Change, Delta, Pair, selected_paths};
use crate::changes::tree::{Entry, Slot};
use crate::changes::types::ConflictKind;
use crate::changes::view::Xattrs;
use crate::rules::attributes::{is_privileged, merge_attributes};

/// Where a file's content comes from.
#[derive(Clone)]
pub(crate) enum Content {
    /// Ours stays, and equals theirs.
    Same,
    /// Ours stays, and differs from theirs.
    Ours,
    Theirs,
    /// The merged text, with conflict markers if `is_marked`. It is computed again when needed, which bounds memory.
    Merged {
        texts: TextSides,
        is_marked: bool,
    },
}

/// An inode to create or update.
pub(crate) struct PlannedInode {
    pub theirs: Entry,
    /// Supplies the attributes other than the size.
    pub inode: Inode,
    pub xattrs: Option<Xattrs>,
    pub content: Content,
    /// Whether the modification time becomes the time of the patch.
    pub touch: bool,
}

#[derive(Default)]
pub(crate) struct Inodes {
    /// By our inode number, or by placeholder. Boxed, because the nodes of a map that is filled in order stay half empty.
    pub planned: BTreeMap<Ino, Box<PlannedInode>>,
    /// The ctimes of our inodes that are overwritten or lose a name.
    pub expect: BTreeMap<Ino, Timestamp>,
    /// The placeholder of the inode that takes the place of each of ours that is replaced.
    pub successors: BTreeMap<Ino, Ino>,
}

/// Plans the inodes, and replaces every [`Node::Copy`] in the draft.
pub(super) fn plan(
    sides: &Sides<'_>,
    delta: &Delta,
    draft: &mut Draft<'_>,
    conflicts: &mut Conflicts,
) -> Result<Inodes> {
    let mut planner = Planner {
        sides,
        draft,
        shared_dirs: &delta.shared_dirs,
        inodes: Inodes::default(),
        shared: HashMap::new(),
        replaced: Vec::new(),
    };
    for change in &delta.changes {
        if let Change::Paired(pair) = change
            && let Some(ours) = sides.ours_of(&pair.old)?
            && !planner.draft.stand_ins.contains(&ours.slot)
        {
            planner.update(pair, &ours, conflicts)?;
        }
    }
    for texts in std::mem::take(&mut planner.draft.both_added) {
        planner.mark_both_added(texts, conflicts);
    }
    // The map was filled in order, which leaves its nodes half empty. Collecting it again packs them.
    let mut added: BTreeMap<Slot, Node> = std::mem::take(&mut planner.draft.added).into_iter().collect();
    for node in added.values_mut() {
        match node {
            Node::NewDir(ino, theirs) => planner.copy_to(*ino, theirs, false)?,
            Node::Copy(theirs) => *node = Node::Inode(planner.inode_for(theirs, sides.goal == Goal::Merge)?),
            Node::Moved(_) | Node::Inode(_) => {}
        }
    }
    planner.draft.added = added;
    replace::renew(sides, &planner.replaced, planner.draft, &mut planner.inodes)?;
    if sides.goal.touches() {
        times::touch_substitutes(sides, planner.draft, &mut planner.inodes)?;
    }
    if matches!(sides.goal, Goal::Undo | Goal::Revert) {
        times::keep_times_of_outputs(sides, &mut planner.inodes);
    }
    planner.time_directories()?;
    let Planner { mut inodes, draft, .. } = planner;
    let is_checked = |ours: &&Entry| !ours.is_dir() || sides.goal == Goal::Undo && draft.final_slot(ours).is_none();
    for ours in draft.removed.values().filter(is_checked).chain(&sides.units.relied_on) {
        inodes.expect.entry(ours.ino).or_insert(ours.inode.ctime);
    }
    Ok(inodes)
}

struct Planner<'a, 'b> {
    sides: &'a Sides<'a>,
    draft: &'a mut Draft<'b>,
    shared_dirs: &'a HashSet<Ino>,
    inodes: Inodes,
    /// The inode that all names of one of their files get, which keeps hard links. A file that mixes both sides is
    /// shared only by the names that had the same one of our inodes.
    shared: HashMap<(Ino, Option<Ino>), Ino>,
    /// Our inodes whose planned update goes to a new inode.
    replaced: Vec<Ino>,
}

impl Planner<'_, '_> {
    fn update(&mut self, pair: &Pair, ours: &Entry, conflicts: &mut Conflicts) -> Result<()> {
        let sides = self.sides;
        let theirs = &pair.new;
        if sides.goal.is_three_way() && !pair.modified && !pair.relinked {
            return Ok(());
        }
        let our_attributes = sides.ours.version(ours).attributes()?;
        let their_attributes = sides.theirs.version(theirs).attributes()?;
        let is_same_content = sides.ours.version(ours).has_same_content(sides.theirs.version(theirs))?;
        let whole = || (their_attributes.clone(), if is_same_content { Content::Same } else { Content::Theirs });
        let (attributes, content) = match sides.goal {
            Goal::Merge | Goal::Revert => {
                match self.merge(pair, ours, &our_attributes, &their_attributes, is_same_content)? {
                    Some(merged) => merged,
                    None if conflicts.theirs_wins(&theirs.path, ConflictKind::BothChanged) => whole(),
                    None => {
                        let texts =
                            TextSides { base: Some(pair.old.clone()), ours: ours.clone(), theirs: theirs.clone() };
                        conflicts.texts.insert(theirs.path.clone(), texts);
                        return Ok(());
                    }
                }
            }
            Goal::Restore | Goal::Undo | Goal::AdvanceBase => whole(),
        };
        let Some(slot) = self.draft.final_slot(ours) else { return Ok(()) };
        if let Content::Merged { texts, is_marked: true } = &content {
            conflicts.mark(if slot == ours.slot { &ours.path } else { &theirs.path }, texts.clone());
        }

        let changes_content = matches!(content, Content::Theirs | Content::Merged { .. });
        let mtime = if self.keeps_time(ours.ino, ours.is_dir()) { ours.inode.mtime } else { theirs.inode.mtime };
        let changes_time = sides.goal.restores() && ours.inode.mtime != mtime;
        let is_change = changes_content || changes_time || attributes != our_attributes;
        if !is_change && !pair.relinked {
            return Ok(());
        }
        let is_all_theirs = attributes == their_attributes && matches!(content, Content::Same | Content::Theirs);
        let in_place = matches!(content, Content::Ours) || self.keeps_inode(pair, ours, changes_content)?;
        let Attributes { mode, uid, gid, xattrs } = attributes;
        let touch = sides.goal.touches() && changes_content;
        if in_place {
            if !is_change {
                return Ok(());
            }
            if changes_content
                && sides.goal != Goal::AdvanceBase
                && must_replace(pair.old.ino != theirs.ino, &ours.slot.name, sides.ours.version(ours))
            {
                self.replaced.push(ours.ino);
            }
            let inode = Inode { mode, uid, gid, mtime, ..ours.inode };
            let xattrs = (xattrs != our_attributes.xattrs).then_some(xattrs);
            self.inodes
                .planned
                .insert(ours.ino, Box::new(PlannedInode { theirs: theirs.clone(), inode, xattrs, content, touch }));
            self.inodes.expect.entry(ours.ino).or_insert(ours.inode.ctime);
        } else if is_all_theirs {
            let ino = self.inode_for(theirs, touch)?;
            self.replace(ours, slot, ino);
        } else {
            let ino = *self.shared.entry((theirs.ino, Some(ours.ino))).or_insert_with(|| self.draft.placeholder());
            let theirs = theirs.clone();
            let inode = Inode { mode, uid, gid, mtime, ..theirs.inode };
            self.inodes
                .planned
                .insert(ino, Box::new(PlannedInode { theirs, inode, xattrs: Some(xattrs), content, touch }));
            self.replace(ours, slot, ino);
        }
        self.draft.taken.insert(theirs.path.clone());
        Ok(())
    }

    fn mark_both_added(&mut self, texts: TextSides, conflicts: &mut Conflicts) {
        let TextSides { ours, theirs, .. } = texts.clone();
        if self.draft.is_removed(&ours) {
            return;
        }
        if must_replace(false, &ours.slot.name, self.sides.ours.version(&ours)) {
            self.replaced.push(ours.ino);
        }
        conflicts.mark(&ours.path, texts.clone());
        self.draft.taken.insert(theirs.path.clone());
        let content = Content::Merged { texts, is_marked: true };
        self.inodes
            .planned
            .insert(ours.ino, Box::new(PlannedInode { theirs, inode: ours.inode, xattrs: None, content, touch: true }));
        self.inodes.expect.entry(ours.ino).or_insert(ours.inode.ctime);
    }

    /// Returns whether one of our files keeps its own modification time instead of taking theirs. An undo never sets
    /// back that of a file, since a build may have used the file meanwhile.
    fn keeps_time(&self, ino: Ino, is_dir: bool) -> bool {
        self.sides.goal.is_three_way() || self.sides.goal.touches() && !is_dir || self.shared_dirs.contains(&ino)
    }

    /// Merges a file's attributes and content. Returns `None` on a conflict.
    fn merge(
        &self,
        Pair { old: base, new: theirs, .. }: &Pair,
        ours: &Entry,
        our_attributes: &Attributes,
        their_attributes: &Attributes,
        is_same_content: bool,
    ) -> Result<Option<(Attributes, Content)>> {
        let sides = self.sides;
        let original = sides.base.version(base);
        let base_attributes = original.attributes()?;
        if ours.inode.kind != theirs.inode.kind {
            // The attributes of different file types do not mix.
            return Ok(match original.is_same(sides.theirs.version(theirs))? {
                true => Some((our_attributes.clone(), Content::Ours)),
                false if sides.is_modified(base, ours)? => None,
                false => Some((their_attributes.clone(), Content::Theirs)),
            });
        }
        let Some(attributes) = merge_attributes(&base_attributes, our_attributes, their_attributes) else {
            return Ok(None);
        };
        let content = if is_same_content {
            Content::Same
        } else if original.has_same_content(sides.ours.version(ours))? {
            Content::Theirs
        } else if original.has_same_content(sides.theirs.version(theirs))? {
            Content::Ours
        } else {
            let texts = TextSides { base: Some(base.clone()), ours: ours.clone(), theirs: theirs.clone() };
            let Some(merged) = texts.merge(sides)? else { return Ok(None) };
            let is_marked = !merged.conflicts.is_empty();
            if is_marked && !texts.may_mark(sides)? {
                return Ok(None);
            }
            let is_unchanged = sides.ours.version(ours).text()?.is_some_and(|ours| ours == merged.text);
            if is_unchanged { Content::Ours } else { Content::Merged { texts, is_marked } }
        };
        // Privileges that one side granted must not reach the other side's content or owner.
        let is_ours = attributes == *our_attributes && matches!(content, Content::Same | Content::Ours);
        let is_theirs = attributes == *their_attributes && matches!(content, Content::Same | Content::Theirs);
        let is_privileged = ours.inode.kind == FileKind::Regular && is_privileged(&attributes);
        Ok((!is_privileged || is_ours || is_theirs).then_some((attributes, content)))
    }

    /// Returns whether all names of a file can get the update together. That must not change what another hard link
    /// refers to, unless it is the same file in theirs too.
    fn keeps_inode(&self, pair: &Pair, ours: &Entry, changes_content: bool) -> Result<bool> {
        let theirs = &pair.new;
        if ours.inode.kind != theirs.inode.kind || changes_content && ours.inode.kind != FileKind::Regular {
            return Ok(false);
        }
        if ours.is_dir() || ours.ino == pair.old.ino && ours.ino == theirs.ino {
            return Ok(true);
        }
        // The base follows their inode numbers, so that their later renames are recognised.
        if self.sides.goal == Goal::AdvanceBase {
            return Ok(false);
        }
        if ours.inode.nlink == 1 && theirs.inode.nlink == 1
            || self.inodes.planned.get(&ours.ino).is_some_and(|planned| planned.theirs.ino == theirs.ino)
        {
            return Ok(true);
        }
        // An undo may leave some of the names as they are.
        if self.sides.goal == Goal::Undo || self.shared.contains_key(&(theirs.ino, None)) {
            return Ok(false);
        }
        let paths = selected_paths(self.sides.ours, ours.ino)?;
        Ok(paths.len() == ours.inode.nlink as usize && paths == selected_paths(self.sides.theirs, theirs.ino)?)
    }

    fn replace(&mut self, ours: &Entry, slot: Slot, ino: Ino) {
        self.draft.replace(ours, slot, ino);
        if Draft::is_placeholder(ino) {
            self.inodes.successors.insert(ours.ino, ino);
        }
    }

    /// Returns the inode for a name of one of their files: ours if it is the same file, and otherwise a copy.
    fn inode_for(&mut self, theirs: &Entry, touch: bool) -> Result<Ino> {
        if let Some(&ino) = self.shared.get(&(theirs.ino, None)) {
            if let Some(copy) = self.inodes.planned.get_mut(&ino).filter(|_| Draft::is_placeholder(ino)) {
                copy.touch |= touch;
            }
            return Ok(ino);
        }
        let ino = match self.our_inode(theirs)? {
            Some(ino) => ino,
            None => {
                let ino = self.draft.placeholder();
                self.copy_to(ino, theirs, touch)?;
                ino
            }
        };
        self.shared.insert((theirs.ino, None), ino);
        Ok(ino)
    }

    /// Returns our inode that is the same file as theirs, because it has a name that leads to it on all three sides.
    fn our_inode(&self, theirs: &Entry) -> Result<Option<Ino>> {
        if theirs.inode.nlink > 1 {
            for name in self.sides.theirs.entries_of(theirs.ino)? {
                if name.scope.is_selected()
                    && let Some(base) = self.sides.to_theirs.old_of(&name)?.filter(|base| base.ino == theirs.ino)
                    && let Some(ours) = self.sides.ours_of(&base)?
                    && (ours.ino == theirs.ino || self.is_earlier_successor(&base, &ours, theirs)?)
                {
                    return Ok(Some(ours.ino));
                }
            }
        }
        Ok(None)
    }

    /// Returns whether ours differs from the other sides only in its number, as after an earlier merge has replaced it.
    fn is_earlier_successor(&self, base: &Entry, ours: &Entry, theirs: &Entry) -> Result<bool> {
        Ok(ours.inode.nlink == base.inode.nlink
            && !self.sides.is_modified(base, ours)?
            && self.sides.ours.version(ours).is_same(self.sides.theirs.version(theirs))?)
    }

    fn copy_to(&mut self, ino: Ino, theirs: &Entry, touch: bool) -> Result<()> {
        let xattrs = Some(self.sides.theirs.view.xattrs(theirs.ino)?);
        let copy =
            PlannedInode { theirs: theirs.clone(), inode: theirs.inode, xattrs, content: Content::Theirs, touch };
        self.inodes.planned.insert(ino, Box::new(copy));
        Ok(())
    }

    /// Sets the modification times of our directories whose entries change: a restore keeps those of the snapshot.
    fn time_directories(&mut self) -> Result<()> {
        let slots = self.draft.removed.keys().chain(self.draft.added.keys());
        let dirs: BTreeSet<Ino> = slots.map(|slot| slot.parent).filter(|dir| !Draft::is_placeholder(*dir)).collect();
        for dir in dirs {
            let keeps_time = self.keeps_time(dir, true);
            if let Some(planned) = self.inodes.planned.get_mut(&dir) {
                planned.touch = keeps_time;
            } else if self.sides.goal.restores()
                && !keeps_time
                && let Some(ours) = self.sides.ours.dir(dir)?.filter(|ours| ours.scope.is_selected())
                && let Some(theirs) = self.sides.to_theirs.new_of(&ours)?
            {
                let inode = Inode { mtime: theirs.inode.mtime, ..ours.inode };
                let planned = PlannedInode { theirs, inode, xattrs: None, content: Content::Same, touch: false };
                self.inodes.planned.insert(dir, Box::new(planned));
                self.inodes.expect.insert(dir, ours.inode.ctime);
            }
        }
        Ok(())
    }
}
