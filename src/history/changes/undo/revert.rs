//! What a *revert*, the undo of one step or of some hunks, adds to a three-way undo. Also the boundaries around any
//! undo.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use nexus_kernel::command::{HistoryOp, NewSnapshot};
use nexus_kernel::model::{FileKind, SnapshotKind};
use nexus_kernel::query::history::{all_snapshots, read};
use nexus_kernel::query::journal::journal_state;
use nexus_kernel::{FileId, Ino, Result};
use nexus_services::steps::{PickText, TextChange};

use super::in_zone;
use super::intervals::{Authors, Boundary};
use super::scratch::{Scratch, Source};
use crate::catalog::{Catalog, Timeline};
use crate::changes::delta::{Change, Delta, Pair, Purpose};
use crate::changes::operations::Attempt;
use crate::changes::tree::Tree;
use crate::changes::view::FoundFile;
use crate::rules::{Files, path, units};
use crate::types::Selector;

/// How often a boundary is tried while others add to the journal.
const BOUNDARY_ATTEMPTS: usize = 8;
/// End the names of the boundaries around a revert, and around any other undo.
pub(super) const REVERT_SUFFIX: &str = "-revert";
pub(super) const UNDO_SUFFIX: &str = "-undo";

/// The end of what a revert takes back, and its choice of lines.
#[derive(Clone, Copy)]
pub struct RevertOptions<'a> {
    /// Without a snapshot, the present.
    pub to: Option<&'a Selector>,
    /// It gets paths from the zone's root.
    pub pick: Option<PickText<'a>>,
}

/// Replaces the texts in the hidden branch with those that `pick` makes of them. `before` is what the branch started from.
pub(super) fn pick_lines(scratch: &Scratch<'_>, before: &Tree, top: &Path, pick: PickText<'_>) -> Result<()> {
    let after = Tree::new(scratch.view.clone(), before.filter.clone())?;
    for change in Delta::new(before, &after, scratch.changed_inodes()?, Purpose::Restore)?.changes {
        if let Change::Paired(Pair { old, new, moved: false, .. }) = change
            && [&old, &new].iter().all(|entry| entry.inode.kind == FileKind::Regular)
            && let Some(now) = before.view.text(old.ino, &old.inode)?
            && let Some(planned) = after.view.text(new.ino, &new.inode)?
            && let Some(text) = pick(TextChange { path: &in_zone(top, &new.path), now: &now, planned: &planned })?
        {
            let file = FoundFile { ino: old.ino, inode: old.inode };
            scratch.put(scratch.view.root, &new.path, Source::Edited(&before.view, file, &text))?;
        }
    }
    Ok(())
}

/// Returns the other paths that some files have had. Hunks are chosen by a file's current path.
pub(super) fn earlier_paths(live: &Tree, paths: &[Vec<u8>], boundaries: &[Boundary]) -> Result<BTreeSet<Vec<u8>>> {
    let mut found = BTreeSet::new();
    // A file that the run itself has renamed is offered under its old path.
    for boundary in boundaries.iter().skip(1) {
        let then = Tree::new(boundary.view.clone(), live.filter.clone())?;
        for path in paths {
            if let Some(file) = live.view.find(live.root.ino, path)?
                && then.view.find(then.root.ino, path)?.is_none()
            {
                found.extend(then.entries_of(file.ino)?.into_iter().map(|entry| entry.path.clone()));
            }
        }
    }
    Ok(found)
}

/// Begins a new interval in a directory. The state machine takes a revert for a change of the owner's, and so keeps no
/// version between the two. After a failure, a later undo finds two authors in one interval, and reports their files.
pub(super) fn add_boundary(catalog: &Catalog, timeline: &Timeline, dir: Ino, suffix: &str) {
    for _ in 0..BOUNDARY_ATTEMPTS {
        if !matches!(try_boundary(catalog, timeline, dir, suffix), Ok(false)) {
            return;
        }
    }
}

/// Returns `false` if the journal has moved on, so that the snapshot's name would have the wrong entry.
fn try_boundary(catalog: &Catalog, timeline: &Timeline, dir: Ino, suffix: &str) -> Attempt<bool> {
    let _exclusive = catalog.begin_snapshot(FileId::new(timeline.index, dir))?;
    let runs = read(&*timeline.zone, all_snapshots)?.into_iter().filter(|one| one.kind == SnapshotKind::Run);
    let expires = runs.filter_map(|run| run.expires).max();
    let next_entry = || read(&*timeline.zone, journal_state).map(|state| state.next);
    let first_entry = next_entry()?;
    // `Snapshot::first_entry_after` reads the number. The suffix leaves the state machine its own name.
    let name = format!("versions-{first_entry}-{}{suffix}", dir.0);
    let new = catalog.describe(timeline, dir, name, SnapshotKind::Versions)?;
    let taken = catalog.take(timeline, NewSnapshot { expires, ..new })?;
    if next_entry()? == first_entry {
        return Ok(true);
    }
    timeline.zone.propose(&HistoryOp::RemoveSnapshot { id: taken.point.id, force: false }.into())?;
    Ok(false)
}

pub(super) fn has_reverts(boundaries: &[Boundary]) -> bool {
    boundaries.iter().any(|at| at.snapshot.name.ends_with(REVERT_SUFFIX))
}

/// Drops the boundaries at which no file changes hands. A step and its revert then cancel out, whatever was edited later.
pub(super) fn join_intervals(boundaries: &mut Vec<Boundary>, authors: &[Authors]) {
    let mut agent = HashSet::<Ino>::new();
    let mut others = HashSet::<Ino>::new();
    let mut following = authors.iter().enumerate();
    boundaries.retain(|_| {
        // Each boundary is paired with the interval that it begins. The last one begins none, and always stays.
        let Some((index, next)) = following.next() else { return true };
        let is_needed =
            index == 0 || !agent.is_disjoint(&next.others.inodes) || !others.is_disjoint(&next.agent.inodes);
        if is_needed {
            agent.clear();
            others.clear();
        }
        agent.extend(&next.agent.inodes);
        others.extend(&next.others.inodes);
        is_needed
    });
}

/// Leaves the texts that have a conflict as they were `before`. Undoing a revert brings a change of the agent's back,
/// and the conflict may have kept an older interval from removing it again.
pub(super) fn keep_whole(scratch: &Scratch<'_>, before: &Tree, kept: &BTreeSet<Vec<u8>>) -> Result<()> {
    for path in kept.iter().filter(|path| path::names(path).all(|name| name != units::GIT)) {
        if let Some(file) = before.view.find(before.root.ino, path)?
            && file.inode.kind == FileKind::Regular
            && before.view.text(file.ino, &file.inode)?.is_some()
            && scratch.view.size_of(path)?.is_some()
        {
            scratch.mirror(&before.view, path)?;
        }
    }
    Ok(())
}
