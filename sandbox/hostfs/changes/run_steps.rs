//! Turns the record of a run into the steps that take it back.
//!
//! A directory that the run has moved as a whole goes back as a whole if nothing is in its way. Otherwise the move is
//! *expanded* into a step for each of its paths. After `mv src old; cp -r old src` and an edit, the steps of `src/a` are then:
//! remove the copy, and add what `old/a` had when it arrived. Together they just revert the edit.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use nexus_history::rules::path::{entries_within, join, lineage};
use nexus_kernel::Result;
use nexus_kernel::util::cold::{ColdCollect, ColdSort};

use super::file::{File, Source};
use super::filter::Filter;
use super::steps::{Changes, Doubt, Step, Steps, base_of, target_of};
use crate::disk::split;
use crate::record::{Blob, Content, Interval, Move, Record, Renamed, Span, Store, Stored, Version, own_blob};
use crate::tree::Tree;

/// What becomes of a directory that the run has moved as a whole.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MoveBack {
    /// It stays where it is.
    No,
    /// It has not happened yet.
    Later,
    /// As a whole if possible, or else with each file that it has now or has had.
    Whole,
    /// With each file that it has now or has had.
    Files,
    /// With the files that the record has, and so without those that others have added.
    RecordedFiles,
}

/// The versions of a run.
pub(crate) struct RunVersions<'a> {
    tree: &'a Tree,
    store: &'a Store,
    record: &'a Record,
    /// The entries of the reverts that count as part of any span.
    pub reverts: &'a [RangeInclusive<u64>],
    /// For each blob that the run has found, the first path that it had.
    origins: &'a HashMap<Blob, Arc<[u8]>>,
    /// The paths that it does not need get no steps.
    pub filter: Option<&'a Filter>,
    /// See [`RunVersions::holders_of`]. Few comparisons need it, and a timeline makes one for each step.
    holders: OnceCell<HashMap<Blob, Vec<Holder<'a>>>>,
}

/// An interval, by its path and position.
struct Holder<'a> {
    path: &'a [u8],
    at: usize,
}

impl<'a> RunVersions<'a> {
    pub(super) fn new(tree: &'a Tree, store: &'a Store, record: &'a Record) -> RunVersions<'a> {
        let origins = &record.index().found_at;
        RunVersions { tree, store, record, reverts: &[], origins, filter: None, holders: OnceCell::new() }
    }

    /// Returns the intervals that have left a blob which the run has found.
    fn holders_of(&self, blob: Blob) -> &[Holder<'a>] {
        let holders = self.holders.get_or_init(|| {
            let mut holders = HashMap::<_, Vec<_>>::new();
            for (path, all) in &self.record.paths {
                for (at, one) in all.iter().enumerate() {
                    if let Some(blob) = own_blob(one.left.as_ref()).filter(|blob| self.origins.contains_key(blob)) {
                        holders.entry(blob).or_default().push(Holder { path, at });
                    }
                }
            }
            holders
        });
        holders.get(&blob).map_or(&[], Vec::as_slice)
    }

    /// Returns the steps that take back a part of the run. `move_back` is also asked about the moves after it.
    pub(super) fn reverting(&self, span: Span, move_back: &dyn Fn(&Move) -> MoveBack) -> Result<Changes> {
        let mut changes = Changes::of_record(self.record);
        // A revert may be later than the span.
        let searched = if self.reverts.is_empty() { span } else { Span::since(span.since) };
        for (path, intervals) in self.record.paths_in(searched) {
            if self.filter.is_some_and(|filter| !filter.may_need(path)) {
                continue;
            }
            let due = intervals
                .iter()
                .rev()
                .take_while(|one| one.checkpoint >= span.since)
                .filter(|one| span.has(one) || self.is_counted_revert(one));
            let mut steps = due.map(|one| self.step(path, one)).collect::<Result<Vec<_>>>()?;
            steps.shrink_to_fit();
            let Some(oldest) = steps.last() else { continue };
            // The journals of release 0.2.0 have no renames, but a moved file keeps its blob.
            let by_blob = || Some(self.origins.get(&oldest.base.as_ref()?.blob()?)?.to_vec());
            changes.renames.extend(self.record.origin(path).or_else(by_blob).map(|origin| Renamed::new(path, &origin)));
            changes.steps.insert(path.clone(), steps);
        }
        if span.until.is_some() {
            changes.renames.splice(..0, renames_by_blob(&changes.steps));
        }
        for moved in self.record.moves.iter().filter(|moved| moved.checkpoint >= span.since) {
            match move_back(moved) {
                MoveBack::Later => {}
                MoveBack::No => follow(moved, &mut changes),
                MoveBack::Whole if self.can_move_back(moved)? => {
                    follow(moved, &mut changes);
                    changes.moves.push(moved.paths.reversed());
                }
                how => self.expand(moved, how, &mut changes)?,
            }
        }
        Ok(changes)
    }

    fn is_counted_revert(&self, one: &Interval) -> bool {
        one.is_revert && self.reverts.iter().any(|revert| revert.contains(&one.sequence))
    }

    fn step(&self, path: &[u8], one: &Interval) -> Result<Step> {
        let file = |version: &Option<Version>| version.as_ref().map(|version| self.file(path, version)).transpose();
        let number = |version: &Option<Version>| version.as_ref()?.stored().map(|stored| stored.number);
        Ok(Step {
            base: file(&one.left)?,
            target: file(&one.found)?,
            doubt: one.is_mixed.then_some(Doubt::Mixed),
            sequence: one.sequence,
            point: one.checkpoint,
            is_of_revert: one.is_revert,
            is_in_place: number(&one.left) == number(&one.found),
        })
    }

    fn can_move_back(&self, moved: &Move) -> Result<bool> {
        let Renamed { from, to } = &moved.paths;
        let mut at_old_path = entries_within(&self.record.paths, from).flat_map(|(_, all)| all);
        let parent = split(from).0;
        Ok(at_old_path.all(|one| one.sequence < moved.sequence)
            && !lineage(parent).iter().any(|dir| self.record.is_new_directory(dir))
            && self.tree.status(parent)?.is_some_and(|parent| parent.is_dir())
            && self.tree.status(from)?.is_none()
            && self.tree.status(to)?.is_some_and(|now| now.directory_id() == Some(moved.id)))
    }

    fn expand(&self, moved: &Move, how: MoveBack, changes: &mut Changes) -> Result<()> {
        let back = moved.paths.reversed();
        let mut paths: BTreeSet<_> =
            entries_within(&self.record.paths, &back.from).map(|(path, _)| path.clone()).cold_collect();
        if how != MoveBack::RecordedFiles {
            paths.insert(back.from.clone());
            paths.extend(self.tree.descendants(&back.from)?.iter().map(|rest| join(&back.from, rest)));
        }
        for path in paths {
            let arrived = match changes.of(&path).last() {
                Some(oldest) => oldest.target.clone(),
                // Only a later step can have changed it.
                None => match self
                    .record
                    .paths
                    .get(&path)
                    .and_then(|all| all.iter().find(|one| one.sequence > moved.sequence))
                {
                    Some(later) => self.step(&path, later)?.target,
                    None => File::now(self.tree, &path)?,
                },
            };
            if arrived.is_none() {
                continue;
            }
            let Some(old_path) = back.apply(&path) else { continue };
            changes.renames.push(Renamed::new(&path, &old_path));
            for (path, step) in [(path, Step::new(arrived.clone(), None)), (old_path, Step::new(None, arrived))] {
                let steps = changes.steps.entry(path).or_default();
                steps.reserve_exact(1);
                steps.push(Step { sequence: moved.sequence, ..step });
                steps.cold_sort_by_key(|step| Reverse(step.sequence));
            }
        }
        Ok(())
    }

    /// Finds the content of a version that the run has found or left at a path.
    pub(super) fn file(&self, path: &[u8], version: &Version) -> Result<File> {
        let recorded = File::recorded(self.store, self.record, version);
        if !matches!(recorded.source, Source::None) {
            return Ok(recorded);
        }
        let Some(stored) = version.stored() else {
            return Ok(recorded);
        };
        let is_it = |file: &File| file.stat() == recorded.stat() && file.inode() == recorded.inode();
        if let Some(branch) = self.tree.branch.as_ref()
            && stored.is_below_branch
        {
            // The host's file may have changed since, but the branch has kept it as its base.
            let state = branch.state();
            let base = state.journal.record.paths.get(path).and_then(|bases| bases.first()?.found.as_ref());
            let base =
                base.map(|base| File::recorded(&branch.store, &state.journal.record, base)).filter(File::is_complete);
            let known = base.into_iter().chain(File::in_root(branch.lower.root(path), path)?).find(is_it);
            return Ok(File { source: known.map_or(Source::None, |known| known.source), ..recorded });
        }
        if !self.origins.contains_key(&stored.blob) {
            // A file that is still as the run left it needs no copy.
            let now = File::now(self.tree, path)?.filter(is_it);
            return Ok(File { source: now.map_or(Source::None, |now| now.source), ..recorded });
        }
        let Some((size, live)) = self.successor(stored.blob)?.and_then(|live| Some((live.size()?, live))) else {
            return Ok(recorded);
        };
        let mtime = if self.is_edited(stored.blob, &live) { live.version.mtime } else { version.mtime };
        let version = Version { content: Content::File(Stored { size, ..stored }), mtime, ..version.clone() };
        Ok(File { version, source: live.source, digest: None })
    }

    /// Whether others have written to a file since the run moved it.
    fn is_edited(&self, blob: Blob, live: &File) -> bool {
        let mut left = self
            .holders_of(blob)
            .iter()
            .filter_map(|Holder { path, at }| self.record.paths.get(*path)?.get(*at)?.left.as_ref());
        !left.any(|left| left.mtime == live.version.mtime)
    }

    /// Finds a content that the run has not destroyed, and that is not saved. Others may have edited it since.
    fn successor(&self, mut blob: Blob) -> Result<Option<File>> {
        // Each turn leads to a later blob.
        loop {
            let mut later = None;
            for Holder { path, at } in self.holders_of(blob) {
                let Some(next) = self.record.paths.get(*path).and_then(|all| all.get(at + 1)) else {
                    match File::now(self.tree, path)? {
                        Some(now) if now.size().is_some() => return Ok(Some(now)),
                        _ => continue,
                    }
                };
                later = later
                    .or(next.found.as_ref().filter(|found| found.stored().is_some_and(|stored| stored.blob > blob)));
            }
            let Some((version, stored)) = later.and_then(|version| Some((version, version.stored()?))) else {
                return Ok(None);
            };
            let file = File::recorded(self.store, self.record, version);
            if matches!(file.source, Source::Saved { .. }) {
                return Ok(Some(file));
            }
            blob = stored.blob;
        }
    }
}

/// Pairs the paths between which an unchanged file moves. The record knows only the first and the last path of a file.
fn renames_by_blob(steps: &Steps) -> Vec<Renamed> {
    let found: HashMap<_, _> =
        steps.iter().filter_map(|(path, steps)| Some((target_of(steps)?.blob()?, path))).collect();
    steps.iter().filter_map(|(path, steps)| Some(Renamed::new(path, found.get(&base_of(steps)?.blob()?)?))).collect()
}

/// Takes the steps from before a move to where their files are now.
fn follow(moved: &Move, changes: &mut Changes) {
    let back = moved.paths.reversed();
    for (path, steps) in moved.paths.take_from(&mut changes.steps) {
        let (earlier, later): (Vec<_>, Vec<_>) = steps.into_iter().partition(|step| step.sequence < moved.sequence);
        if let Some(old_path) = back.apply(&path)
            && !later.is_empty()
        {
            changes.steps.insert(old_path, later);
        }
        if !earlier.is_empty() {
            changes.steps.entry(path).or_default().extend(earlier);
        }
    }
    changes.relocate_renames(|path| moved.paths.apply(path));
    Arc::make_mut(&mut changes.directories).insert(moved.paths.to.clone(), moved.id);
}
