//! Plans a three-way merge: applies the delta from base to theirs to a draft of ours. Planning changes nothing.
//!
//! *Base* is the tree that both sides started from, *theirs* has the changes to carry over, and *ours* receives them. In
//! a merge they are the merge base, the branch and its parent. A restore or an undo is the same plan with the live files
//! as both base and ours, and a snapshot as theirs; see [`Goal`]. [`Sides`] finds the entry of ours that corresponds to
//! one of the base, also after a rename. The steps are:
//!
//! 1. `units` takes the repositories and databases that both sides have changed out of the delta, to keep them whole.
//! 2. `names` decides where every file ends up.
//! 3. `inodes` decides what it holds, `replace` whether it keeps its inode, and `times` whether it keeps its time.
//! 4. `patch` turns that into one command.
//!
//! A conflict does not stop the planning, so that all are reported. The preferred side wins it, if there is one.
//! Otherwise it stays open, and the plan must not be applied.
//!
//! # Example
//!
//! | Base | Ours | Theirs | Plan |
//! |---|---|---|---|
//! | `src/` | renamed to `lib/` | `src/new.rs` added | add `lib/new.rs` |
//! | `src/a.rs` | first line edited | last line edited | write both edits to `lib/a.rs` |
//! | `notes` | edited | deleted | a conflict |
//!
//! The delta has three changes, and the rename is none of them: only theirs is compared with the base. `names` finds our
//! `lib` for the base's `src`, and puts the new name there. `inodes` sees that both sides have changed `a.rs`, and merges
//! its lines. Deleting `notes` would lose our edit, so nothing is applied, unless a side is preferred: with theirs it is
//! deleted, and with ours it stays.

mod draft;
mod grants;
mod inodes;
mod kept;
mod names;
mod patch;
pub(super) mod replace;
mod result;
mod text_sides;
mod times;
mod units;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::PathBuf;

use nexus_kernel::util::progress::{self, Progress};
use nexus_kernel::{Ino, Result};

use self::draft::Draft;
pub(crate) use self::grants::{CarriedGrants, RestoredFiles};
use self::inodes::Inodes;
pub(crate) use self::patch::{Ranges, Staging};
use self::text_sides::TextSides;
use self::units::UnitSteps;
use super::delta::{Change, Delta, Pair, Purpose};
use super::filter::Scope;
use super::matcher::{Identity, Matchers};
use super::path;
use super::tree::{Entry, Tree};
use super::types::{Conflict, ConflictKind, ConflictLines, Side};

/// The most places whose conflicting lines are reported.
const MAX_CONFLICT_PLACES: usize = 200;

/// What a plan is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// Merge a branch into its parent.
    Merge,
    /// Make the live directory, which is both base and ours, equal to a snapshot.
    Restore,
    /// Restore some of the differences, and overwrite nothing that changes meanwhile.
    Undo,
    /// Take back changes that others have built on: theirs is an earlier state of the base, and ours a later one.
    Revert,
    /// Record a merge in the branch's merge base, which is both base and ours.
    AdvanceBase,
}

impl Goal {
    /// Returns whether theirs is an earlier state of ours.
    fn restores(self) -> bool {
        matches!(self, Goal::Restore | Goal::Undo | Goal::Revert)
    }

    /// Returns whether a file that gets other content gets the current time too.
    fn touches(self) -> bool {
        matches!(self, Goal::Merge | Goal::Undo | Goal::Revert)
    }

    /// Returns whether ours is another tree than the base, with changes of its own.
    fn is_three_way(self) -> bool {
        matches!(self, Goal::Merge | Goal::Revert)
    }
}

/// The three trees, and how their entries correspond.
pub(crate) struct Sides<'a> {
    goal: Goal,
    base: &'a Tree,
    ours: &'a Tree,
    theirs: &'a Tree,
    pub to_ours: Matchers<'a>,
    pub to_theirs: Matchers<'a>,
    /// Whether text files get markers around conflicting lines, instead of being conflicts.
    pub marks_conflicts: bool,
    units: UnitSteps,
}

impl<'a> Sides<'a> {
    pub(super) fn new(goal: Goal, base: &'a Tree, ours: &'a Tree, theirs: &'a Tree) -> Sides<'a> {
        let to_ours = Matchers::new(base, ours, Identity::Path, is_followed);
        let identity = if goal == Goal::Undo { Identity::Inode } else { Identity::Path };
        Sides {
            goal,
            base,
            ours,
            theirs,
            to_ours,
            marks_conflicts: false,
            to_theirs: Matchers::new(base, theirs, identity, Scope::is_selected),
            units: UnitSteps::default(),
        }
    }

    /// Finds the files that ours has renamed by writing them anew, as git does. That takes time proportional to our
    /// changes, so it is done only if `delta` concerns a file that ours seems to have deleted. `changed` returns the inodes
    /// that may differ between base and ours.
    pub(super) fn follow_our_renames<I>(&mut self, delta: &Delta, changed: impl FnOnce() -> Result<I>) -> Result<()>
    where
        I: IntoIterator<Item = Ino>,
    {
        if !self.lacks_a_changed_file(delta)? {
            return Ok(());
        }
        for change in Delta::new(self.base, self.ours, changed()?, Purpose::Compare)?.changes {
            if let Change::Paired(Pair { old, new, moved: true, .. }) = change
                && !old.is_dir()
                && self.to_ours.new_of(&old)?.is_none()
                && self.to_ours.old_of(&new)?.is_none()
            {
                self.to_ours.pair(&old, &new);
            }
        }
        Ok(())
    }

    fn lacks_a_changed_file(&self, delta: &Delta) -> Result<bool> {
        for change in &delta.changes {
            if let Change::Deleted(old) | Change::Paired(Pair { old, .. }) = change
                && !old.is_dir()
                && self.ours_of(old)?.is_none()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn ours_of(&self, base: &Entry) -> Result<Option<Entry>> {
        if !self.goal.is_three_way() {
            return Ok(Some(base.clone()));
        }
        Ok(self.to_ours.new_of(base)?.filter(|ours| ours.scope != Scope::Mounted))
    }

    fn base_of(&self, ours: &Entry) -> Result<Option<Entry>> {
        if self.goal.is_three_way() { self.to_ours.old_of(ours) } else { Ok(Some(ours.clone())) }
    }

    /// Returns whether ours has changed the content or attributes of a file.
    fn is_modified(&self, base: &Entry, ours: &Entry) -> Result<bool> {
        Ok(self.goal.is_three_way() && !self.base.version(base).is_same(self.ours.version(ours))?)
    }
}

/// Returns whether a file is followed to a name of ours. The named paths select the branch's changes, not where ours has
/// moved the files since.
fn is_followed(scope: Scope) -> bool {
    scope.is_visible() || scope == Scope::Unselected
}

/// The conflicts that a plan has met, one for each path.
#[derive(Default)]
struct Conflicts {
    prefer: Option<Side>,
    open: BTreeMap<Vec<u8>, ConflictKind>,
    resolved: BTreeMap<Vec<u8>, ConflictKind>,
    /// The files that get conflict markers.
    marked: BTreeSet<Vec<u8>>,
    /// The versions of the files that both sides changed, in any of these lists.
    texts: BTreeMap<Vec<u8>, TextSides>,
    /// Whether two of their entries have won the same slot. For example, ours has moved `a` to `b`, and theirs has added
    /// `a/x` and `b/x`.
    has_collision: bool,
    /// Whether a directory that ours has moved conflicts with their new one of that name, instead of being united with it.
    separates_moved_dirs: bool,
}

impl Conflicts {
    /// Records a conflict, and returns whether theirs wins it.
    fn theirs_wins(&mut self, path: &[u8], kind: ConflictKind) -> bool {
        let list = if self.prefer.is_some() { &mut self.resolved } else { &mut self.open };
        let recorded = list.entry(path.to_vec()).or_insert(kind);
        *recorded = kind.max(*recorded);
        self.prefer == Some(Side::Theirs)
    }

    /// Records that the file at `path` gets conflict markers.
    fn mark(&mut self, path: &[u8], texts: TextSides) {
        self.marked.insert(path.to_vec());
        self.texts.insert(path.to_vec(), texts);
    }

    /// Records that theirs cannot have a conflict that it won.
    fn reopen(&mut self, path: &[u8]) {
        self.open.extend(self.resolved.remove_entry(path));
    }
}

/// Everything that a merge would do.
pub(crate) struct Plan<'a> {
    sides: &'a Sides<'a>,
    draft: Draft<'a>,
    inodes: Inodes,
    conflicts: Conflicts,
}

impl<'a> Plan<'a> {
    pub(super) fn new(sides: &'a Sides<'a>, delta: &Delta, prefer: Option<Side>) -> Result<Plan<'a>> {
        progress::report(Progress::Planning);
        let plan = Plan::starting_with(sides, delta, Conflicts { prefer, ..Conflicts::default() })?;
        if !plan.conflicts.has_collision {
            return Ok(plan);
        }
        drop(plan);
        Plan::starting_with(sides, delta, Conflicts { prefer, separates_moved_dirs: true, ..Conflicts::default() })
    }

    fn starting_with(sides: &'a Sides<'a>, delta: &Delta, mut conflicts: Conflicts) -> Result<Plan<'a>> {
        for (path, kind) in &sides.units.conflicts {
            conflicts.theirs_wins(path, *kind);
        }
        let mut skipped = HashSet::new();
        // A rename that loses leaves its file in place, where it may be in the way of others. Every round but the last
        // skips at least one more rename.
        let mut draft = loop {
            let (draft, rejected) = names::plan(sides, delta, &skipped, &mut conflicts)?;
            if conflicts.prefer != Some(Side::Ours) || rejected.is_empty() {
                break draft;
            }
            skipped.extend(rejected);
        };
        let inodes = inodes::plan(sides, delta, &mut draft, &mut conflicts)?;
        Ok(Plan { sides, draft, inodes, conflicts })
    }

    /// The conflicts that prevent the merge.
    pub(super) fn conflicts(&self) -> Vec<Conflict> {
        reported(&self.conflicts.open)
    }

    pub(super) fn resolved(&self) -> Vec<Conflict> {
        reported(&self.conflicts.resolved)
    }

    /// The files that get conflict markers.
    pub(super) fn marked(&self) -> Vec<PathBuf> {
        self.conflicts.marked.iter().map(|path| path::reported(path)).collect()
    }

    /// Returns the first places at which lines conflict or are marked.
    pub(super) fn conflict_lines(&self) -> Result<Vec<ConflictLines>> {
        let Conflicts { open, marked, texts, .. } = &self.conflicts;
        let mut places = Vec::new();
        for (path, texts) in texts.iter().filter(|(path, _)| open.contains_key(*path) || marked.contains(*path)) {
            if places.len() < MAX_CONFLICT_PLACES {
                places.extend(texts.conflict_lines(self.sides, path, MAX_CONFLICT_PLACES - places.len())?);
            }
        }
        Ok(places)
    }

    /// A mount point below a directory that the plan moves or removes. Such a plan must not be applied.
    pub(super) fn displaced_mount_point(&self) -> Option<&[u8]> {
        self.draft.displaced_mount_point.as_deref()
    }

    /// Returns whether a change of the delta alters ours.
    pub(super) fn applies(&self, change: &Change) -> bool {
        let paths = if matches!(change, Change::Deleted(_)) { &self.draft.deleted } else { &self.draft.taken };
        paths.contains(&change.entry().path)
    }

    /// Returns whether one of our entries loses its name.
    pub(super) fn removes(&self, ours: &Entry) -> bool {
        self.draft.is_removed(ours) && self.draft.final_slot(ours).as_ref() != Some(&ours.slot)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.draft.removed.is_empty() && self.draft.added.is_empty() && self.inodes.planned.is_empty()
    }
}

fn reported(conflicts: &BTreeMap<Vec<u8>, ConflictKind>) -> Vec<Conflict> {
    conflicts.iter().map(|(path, kind)| Conflict { path: path::reported(path), kind: *kind }).collect()
}
