//! [`Selection`]: the part of a delta that an undo restores, and the report of what became of it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::Path;

use nexus_kernel::{Error, Ino, Result};
use nexus_services::UndoChange;

use super::{Undo, Verdict, action_of, entries, in_zone, is_directory_time};
use crate::changes::delta::{Change, Delta, Pair};
use crate::changes::plan::Plan;
use crate::changes::tree::{Entry, Slot};
use crate::changes::types::UndoReport;

pub(super) struct Selection {
    /// The changes to plan. The plan may still find some of them blocked.
    pub delta: Delta,
    /// The agent's changes that stay.
    pub kept: Vec<Change>,
}

impl Selection {
    /// Judges each change, and then holds back those that depend on one that stays. That takes two passes, because any
    /// name of a file can hold back all its others.
    pub(super) fn new(undo: &Undo<'_>, mut delta: Delta) -> Result<Selection> {
        // The saved directories that do not come back, and the live files that stay as they are under all their names.
        let mut absent = HashSet::new();
        let mut held = HashSet::new();
        let mut judged = Vec::with_capacity(delta.changes.len());
        for change in std::mem::take(&mut delta.changes) {
            let mut verdict = undo.judge(&change)?;
            // A file cannot come back without its directory.
            if verdict == Verdict::Restore
                && entries(&change).1.is_some_and(|saved| absent.contains(&saved.slot.parent))
            {
                verdict = Verdict::Keep;
            }
            match &change {
                _ if verdict == Verdict::Restore => {}
                Change::Added(saved) if saved.is_dir() => drop(absent.insert(saved.ino)),
                Change::Paired(Pair { old, new, .. }) if old.ino == new.ino => drop(held.insert(old.ino)),
                _ => {}
            }
            judged.push((change, verdict));
        }

        let mut kept = Vec::new();
        let mut dirs = HashMap::new();
        for (change, verdict) in judged {
            let (live, saved) = entries(&change);
            let is_restored =
                verdict == Verdict::Restore && !live.iter().chain(&saved).any(|entry| held.contains(&entry.ino));
            for dir in dirs_changed_by(undo, &change)? {
                // A directory whose entries do not all go back keeps its modification time.
                if !is_restored {
                    delta.shared_dirs.insert(dir.ino);
                }
                dirs.insert(dir.ino, dir);
            }
            dirs.extend(live.filter(|live| live.is_dir()).map(|dir| (dir.ino, dir.clone())));
            if is_restored {
                delta.changes.push(change);
            } else if verdict != Verdict::Ignore {
                kept.push(change);
            }
        }
        for (ino, dir) in dirs {
            if undo.is_shared_dir(&dir)? {
                delta.shared_dirs.insert(ino);
            }
        }
        Ok(Selection { delta, kept })
    }

    /// Describes the outcome of a plan for this selection. `top` is the live directory's path in its zone.
    pub(super) fn report(&self, undo: &Undo<'_>, plan: &Plan<'_>, top: &Path) -> Result<UndoReport> {
        let moves = self.delta.changes.iter().filter_map(|change| match change {
            Change::Paired(Pair { old, new, moved: true, .. }) if plan.removes(old) => Some((&old.slot, new)),
            _ => None,
        });
        let planned_tree = PlannedTree { undo, moves: moves.collect() };
        let planned = self.delta.changes.iter().map(|change| match change {
            Change::Paired(pair) => (change, !pair.moved || plan.removes(&pair.old)),
            _ => (change, plan.applies(change)),
        });
        let mut changes = BTreeSet::new();
        let mut kept = BTreeSet::new();
        for (change, is_restored) in planned.chain(self.kept.iter().map(|change| (change, false))) {
            if is_directory_time(change) {
                continue;
            }
            let path = in_zone(top, &planned_tree.path(change)?);
            if is_restored {
                changes.insert(UndoChange { path, action: action_of(change, top) });
            } else {
                kept.insert(path);
            }
        }
        let restored: BTreeSet<_> = changes.iter().map(|change| change.path.clone()).collect();
        Ok(UndoReport {
            restored: restored.difference(&kept).cloned().collect(),
            kept: kept.into_iter().collect(),
            changes: changes.into_iter().collect(),
            ..UndoReport::default()
        })
    }
}

/// Returns the live directories whose entries differ because of a change.
fn dirs_changed_by(undo: &Undo<'_>, change: &Change) -> Result<Vec<Entry>> {
    if matches!(change, Change::Paired(pair) if pair.old.path.is_empty() || !pair.moved && pair.old.ino == pair.new.ino)
    {
        return Ok(Vec::new());
    }
    let (live, saved) = entries(change);
    let live = live.map(|live| undo.live.parent(live)).transpose()?;
    let saved = saved.map_or(Ok(None), |saved| undo.matchers.back.parent(saved))?;
    Ok(live.into_iter().chain(saved).collect())
}

/// The live tree as it is after a plan.
struct PlannedTree<'a> {
    undo: &'a Undo<'a>,
    /// The saved entry whose place each moving live entry takes.
    moves: HashMap<&'a Slot, &'a Entry>,
}

impl PlannedTree<'_> {
    /// Returns where the file of a change is, or would be.
    fn path(&self, change: &Change) -> Result<Vec<u8>> {
        let (mut at, mut is_live) =
            entries(change).0.map_or((change.entry().clone(), false), |live| (live.clone(), true));
        let mut names = Vec::new();
        let mut seen = HashSet::<(Ino, bool)>::new();
        while !at.path.is_empty() {
            // Directories that move while they are read can appear to form a loop.
            if !seen.insert((at.ino, is_live)) {
                return Err(Error::Conflict);
            }
            if let Some(saved) = self.moves.get(&at.slot).filter(|_| is_live) {
                (at, is_live) = ((*saved).clone(), false);
            }
            names.push(at.slot.name.clone());
            (at, is_live) = match is_live {
                true => (self.undo.live.parent(&at)?, true),
                false => match self.undo.matchers.back.parent(&at)? {
                    Some(live) => (live, true),
                    None => (self.undo.saved.parent(&at)?, false),
                },
            };
        }
        names.reverse();
        Ok(names.join(&b'/'))
    }
}
