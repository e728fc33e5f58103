//! Undoes a run whose files others have changed too.
//!
//! The snapshots that were taken when a file changed hands split the time since the run began into intervals, in each
//! of which a file has one author. The agent's changes are reverted one interval at a time, newest first, as
//! `git revert` does with commits. Each step is a three-way merge: the base is what the agent *left*, one side is what
//! it *found*, and the other is the result so far. The steps run in a hidden branch, so the caller can apply the
//! outcome as one patch.
//!
//! For example, the agent changes line 2 of a file, the owner changes line 28, and the agent deletes the file. That is
//! three intervals. Reverting the third brings the file back with both changes, the second has nothing of the agent's,
//! and reverting the first takes out line 2.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use nexus_kernel::query::history::changed_inodes;
use nexus_kernel::{Ino, Result, Zone};

use super::git::GitInterval;
use super::intervals::{Authors, Boundary};
use super::scratch::Scratch;
use super::units::{GitDirs, Units, main_repository};
use super::{Footprint, Selection, Undo, entries, is_directory_time};
use crate::changes::delta::{Change, Delta, Purpose};
use crate::changes::filter::{Filter, Scope};
use crate::changes::matcher::{Identity, Matchers};
use crate::changes::path;
use crate::changes::plan::{Goal, Plan, Sides};
use crate::changes::tree::{Entry, Tree};
use crate::changes::types::Side;
use crate::changes::view::View;
use crate::rules::git::checkouts::Checkouts;
use crate::rules::git::layout::Treatment;
use crate::rules::git::objects::Presence;
use crate::rules::git::refs;
use crate::rules::git::revert::{GitOutcome, GitRevert};

/// The state of an undo between its steps.
pub(crate) struct Reverter<'a> {
    pub zone: &'a dyn Zone,
    pub scratch: &'a Scratch<'a>,
    pub filter: Arc<Filter>,
    /// The directory when the run began.
    pub start: &'a Tree,
    /// Everything that others have touched since.
    pub others: &'a Footprint<'a>,
    /// The paths to undo. Empty for all.
    pub paths: &'a [Vec<u8>],
    /// The paths to leave out.
    pub finished: &'a [Vec<u8>],
    /// Like `paths`, or if only some refs of a repository are to be set back, those in place of the repository.
    pub exact_paths: &'a [Vec<u8>],
    /// Where a change conflicts, take what the agent found.
    pub force: bool,
    /// Also find the files that have been renamed and written anew since, by their content.
    pub follows_content: bool,
    pub checkouts: &'a [Checkouts],
    pub outcome: Outcome,
}

/// What the steps could not do, and what the caller has to know of their result. Paths start at the run's directory.
#[derive(Default)]
pub(crate) struct Outcome {
    /// The paths at which a change of the agent's stays.
    pub kept: BTreeSet<Vec<u8>>,
    /// A path, and what there is to say about it.
    pub notes: BTreeSet<(Vec<u8>, String)>,
    /// The inode in the hidden branch that has the file of an old one.
    pub renumbered: HashMap<Ino, Ino>,
    /// By the repository's directory in the hidden branch.
    repositories: BTreeMap<Ino, GitOutcome>,
    /// The number of files of others that the agent deleted when no version could be kept.
    lost: usize,
}

impl Reverter<'_> {
    fn tree(&self, view: &View) -> Result<Tree> {
        Tree::new(view.clone(), self.filter.clone())
    }

    /// Reverts the agent's changes between two boundaries, in the hidden branch. Call it for the newest interval first.
    pub(super) fn revert_interval(&mut self, from: &Boundary, to: &Boundary, authors: &Authors) -> Result<()> {
        let found = self.tree(&from.view)?;
        let left = self.tree(&to.view)?;
        let now = self.tree(&self.scratch.view)?;
        let changed = changed_inodes(self.zone, from.snapshot.point.id, Some(to.snapshot.point.id))?;
        let delta = Delta::new(&left, &found, changed, Purpose::Restore)?;
        let mut sides = Sides::new(Goal::Revert, &left, &now, &found);
        if self.follows_content {
            sides.follow_our_renames(&delta, || {
                let mut since = changed_inodes(self.zone, to.snapshot.point.id, Some(self.scratch.start().point.id))?;
                since.extend(self.scratch.changed_inodes()?);
                Ok(since)
            })?;
        }
        let undo = Undo {
            live: &left,
            saved: &found,
            matchers: &sides.to_theirs,
            agent: Footprint::new(&authors.agent, [b"", b""]),
            others: Footprint::new(&authors.others, [b"", b""]),
            since: from.snapshot.created,
            first_new_ino: from.snapshot.point.usage.next_ino,
            removed_unsaved_file: Default::default(),
            new_home: None,
            paths: self.paths,
            finished: self.finished,
        };
        let Selection { mut delta, kept } = Selection::new(&undo, delta)?;
        let mut units = Units {
            found: &found,
            left: &left,
            now: &now,
            left_to_found: &sides.to_theirs,
            left_to_now: &sides.to_ours,
            authors,
            start: self.start,
            others: self.others,
            git_dirs: BTreeMap::new(),
            repositories: HashMap::new(),
            revertible: HashMap::new(),
        };
        // The paths at which a conflict is not reported.
        let mut quiet = HashSet::new();
        let mut conflicting = Vec::new();
        let selected = std::mem::take(&mut delta.changes).into_iter().map(|change| (change, true));
        for (change, is_selected) in selected.chain(kept.into_iter().map(|change| (change, false))) {
            for change in units.split(change)?.into_iter().filter(|change| !is_directory_time(change)) {
                match units.treat(&change)? {
                    Treatment::Revert if is_selected => delta.changes.push(change),
                    Treatment::RevertQuietly if is_selected => {
                        quiet.insert(change.entry().path.clone());
                        delta.changes.push(change);
                    }
                    Treatment::Revert | Treatment::Keep => conflicting.push(change),
                    Treatment::RevertQuietly | Treatment::Skip => {}
                }
            }
        }

        // At a conflict, the result so far wins. The plan calls that resolved, but for the undo the change is kept.
        let plan = Plan::new(&sides, &delta, Some(Side::Ours))?;
        let conflicts: BTreeSet<_> =
            plan.resolved().into_iter().map(|conflict| conflict.path.into_os_string().into_encoded_bytes()).collect();
        for change in delta.changes.iter().filter(|change| !quiet.contains(&change.entry().path)) {
            if has_conflict(change, &conflicts) {
                conflicting.push(change.clone());
            }
        }
        let mut forced = BTreeSet::new();
        for change in &conflicting {
            self.report_kept(change, &sides)?;
            if self.force {
                forced.extend(units.forced_paths(change)?);
            }
        }
        if !plan.is_empty() {
            self.outcome.renumbered.extend(self.scratch.apply(&plan)?);
        }
        // After the plan, so that forced paths overwrite what it has left.
        for top in forced {
            // Force does not remove a file that has replaced a directory above the path, so that change stays kept.
            if self.scratch.mirror(&found.view, &top)? {
                self.outcome.kept.retain(|path| !path::is_within(path, &top));
            }
        }
        for ino in authors.others.created.intersection(&authors.agent.inodes) {
            // Created and deleted within one interval, the file is in neither snapshot.
            if left.entries_of(*ino)?.is_empty() {
                self.outcome.lost += 1;
            }
        }
        for dirs in units.git_dirs.values() {
            self.revert_repository(&units, dirs)?;
        }
        Ok(())
    }

    /// Records that a change stays, under the path that its file has in the result so far.
    fn report_kept(&mut self, change: &Change, sides: &Sides<'_>) -> Result<()> {
        let mut now = entries(change).0.map_or(Ok(None), |left| sides.to_ours.new_of(left))?;
        // `--force` knows a renamed file only by the name that it had in its step.
        if self.follows_content
            && let (Some(left), Some(found)) = entries(change)
            && !left.is_dir()
            && now.as_ref().is_some_and(|now| now.path != left.path)
        {
            now = Some(found.clone());
        }
        self.outcome.kept.insert(now.as_ref().unwrap_or(change.entry()).path.clone());
        Ok(())
    }

    fn revert_repository(&mut self, units: &Units<'_>, dirs: &GitDirs) -> Result<()> {
        // The plan may have moved the repository, or brought it back.
        let now = self.tree(&self.scratch.view)?;
        let locate = |tree: &Tree, dir: &Option<Entry>| match dir {
            Some(dir) => Matchers::new(tree, &now, Identity::Path, Scope::is_visible).new_of(dir),
            None => Ok(None),
        };
        let Some(dir) = locate(units.found, &dirs.found)?.or(locate(units.left, &dirs.left)?) else { return Ok(()) };
        let ino = |dir: &Option<Entry>| dir.as_ref().map(|dir| dir.ino);
        let interval_of = |found: &Option<Entry>| GitInterval {
            found: units.found.view.at(ino(found)),
            left: units.left.view.at(ino(&dirs.left)),
            authors: units.authors,
        };
        let found_main = dirs.found.as_ref().map_or(Ok(None), |found| main_repository(units.found, found))?;
        let main = main_repository(&now, &dir)?.map_or(dir.ino, |main| main.ino);
        // Objects come back before the refs that lead to them. Those of a linked worktree are in its main repository.
        interval_of(&found_main.filter(|_| main != dir.ino).or(dirs.found.clone()))
            .restore_objects(self.scratch, main)?;
        let main = self.scratch.draft(main);
        let interval = interval_of(&dirs.found);
        let git = GitRevert {
            found: &interval.found,
            left: &interval.left,
            now: &self.scratch.draft(dir.ino),
            objects: &Presence::in_repository(&main),
            authors: &|path| interval.authorship(path),
            force: self.force,
            path: &dir.path,
            named: self.exact_paths,
            checkouts: self.checkouts,
        };
        let outcome = self.outcome.repositories.entry(dir.ino).or_default();
        let Err(error) = git.revert_refs(outcome).and_then(|()| git.revert_index(outcome)) else { return Ok(()) };
        // Unreadable refs make the undo keep this repository. Any other error fails it.
        let Some(problem) = refs::describe_unreadable(&error) else { return Err(error) };
        self.outcome.kept.insert(dir.path.clone());
        self.outcome.notes.insert((dir.path.clone(), problem.into()));
        Ok(())
    }

    /// Saves the commits that no ref may lead to any more, and completes the outcome.
    pub(super) fn finish(mut self) -> Result<Outcome> {
        let now = self.tree(&self.scratch.view)?;
        // An earlier undo, or a later step, may have taken back what a step could not.
        for path in std::mem::take(&mut self.outcome.kept) {
            if !is_as_at_start(self.start, &now, &path)? {
                self.outcome.kept.insert(path);
            }
        }
        for (dir, git) in std::mem::take(&mut self.outcome.repositories) {
            let Some(dir) = now.dir(dir)? else { continue };
            self.outcome.kept.extend(git.kept().map(|name| path::join(&dir.path, name)));
            for note in git.finish(&self.scratch.draft(dir.ino))? {
                self.outcome.notes.insert((dir.path.clone(), note));
            }
        }
        if self.outcome.lost > 0 {
            let note = format!(
                "{} of the files that others created and the agent deleted cannot be brought back, because no snapshot has them",
                self.outcome.lost
            );
            self.outcome.notes.insert((Vec::new(), note));
        }
        Ok(self.outcome)
    }
}

/// Returns whether a plan has met a conflict at the paths of a change, or in a directory that it would remove.
fn has_conflict(change: &Change, conflicts: &BTreeSet<Vec<u8>>) -> bool {
    let (left, found) = entries(change);
    let holds_conflict = |dir: &Entry| {
        let inside = [&dir.path[..], b"/"].concat();
        conflicts.range(inside.clone()..).next().is_some_and(|path| path.starts_with(&inside))
    };
    left.iter().chain(&found).any(|entry| conflicts.contains(&entry.path))
        || matches!(change, Change::Deleted(dir) if holds_conflict(dir))
}

/// Returns whether a path has the same file as when the run began, or none on both sides.
pub(super) fn is_as_at_start(start: &Tree, now: &Tree, path: &[u8]) -> Result<bool> {
    Ok(match (start.view.find(start.root.ino, path)?, now.view.find(now.root.ino, path)?) {
        (Some(old), Some(new)) => !old.inode.is_dir() && start.view.version(&old).is_same(now.view.version(&new))?,
        (old, new) => old.is_none() && new.is_none(),
    })
}
