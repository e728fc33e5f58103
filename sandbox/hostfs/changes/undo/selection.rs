//! [`Selection`]: the steps of a run that an undo takes, and the directories that it moves back.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::RangeInclusive;
use std::path::Path;

use nexus_history::rules::git::worktrees::{self, UsedWorktree};
use nexus_history::rules::path::{ancestors, entries_within, is_within, reported};
use nexus_history::rules::undo::Policy;
use nexus_history::rules::units::{UnitKind, stem};
use nexus_kernel::Result;
use nexus_kernel::util::cold::ColdCollect;
use nexus_services::UndoNote;

use super::{UndoOutcome, UndoRequest};
use crate::changes::file::{File, Source, is_dir};
use crate::changes::our_renames::find_directories;
use crate::changes::plan::Plan;
use crate::changes::run_steps::{MoveBack, RunVersions};
use crate::changes::steps::{Changes, Doubt, base_of};
use crate::record::{Move, Record, Renamed, Span};
use crate::recorder::Recorder;
use crate::tree::Tree;

pub(crate) struct Selection<'a> {
    pub run: &'a Recorder,
    pub request: &'a UndoRequest<'a>,
    pub policy: Policy,
    /// The record keeps what is taken back.
    pub is_revert: bool,
    /// The run is an undo, so the agent's changes come back.
    pub is_redo: bool,
    /// The entries of earlier reverts that are taken back with the span.
    pub reverts: &'a [RangeInclusive<u64>],
    pub span: Span,
    /// An earlier plan could not take back all files of a checkout, so its commits stay too.
    pub pins_checkouts: bool,
    /// The directories that are due to move back.
    pub moves: Vec<Move>,
    /// The current paths of those that cannot, by their sequence numbers.
    pub staying: BTreeMap<u64, Vec<u8>>,
    /// Likewise for those that others have renamed, and that are forced back.
    forced: BTreeMap<u64, Vec<u8>>,
    /// Their steps are left out.
    worktrees: BTreeSet<UsedWorktree>,
}

impl UndoRequest<'_> {
    fn names(&self, path: &[u8]) -> bool {
        self.paths.is_empty() || self.paths.iter().any(|named| is_within(path, named))
    }
}

impl<'a> Selection<'a> {
    pub(super) fn new(
        run: &'a Recorder,
        record: &Record,
        request: &'a UndoRequest<'a>,
        until: Option<u32>,
        policy: Policy,
    ) -> Result<Selection<'a>> {
        let span = Span { since: request.since, until };
        let mut selection = Selection {
            run,
            request,
            policy,
            is_revert: false,
            is_redo: false,
            reverts: &[],
            span,
            pins_checkouts: false,
            moves: Vec::new(),
            staying: BTreeMap::new(),
            forced: BTreeMap::new(),
            worktrees: BTreeSet::new(),
        };
        let mut directories = None;
        for moved in record.moves.iter().filter(|moved| span.covers(moved.checkpoint)) {
            let Renamed { from, to } = &moved.paths;
            let moved_on = match run.tree.status(to)? {
                Some(_) => None,
                None => directories
                    .get_or_insert_with(|| find_directories(&run.tree))
                    .get(&moved.id)
                    .filter(|at| *at != from),
            };
            if [from, to].into_iter().chain(moved_on).any(|path| request.names(path)) {
                let is_forced = policy.force && run.tree.status(from)?.is_none();
                let elsewhere = if is_forced { &mut selection.forced } else { &mut selection.staying };
                let by_others = moved_on.filter(|now| !has_moved_on(record, span, moved, now));
                elsewhere.extend(by_others.map(|path| (moved.sequence, path.clone())));
                if !request.names(from) && run.tree.status(from)?.is_some() {
                    selection.staying.entry(moved.sequence).or_insert_with(|| to.clone());
                }
                selection.moves.push(moved.clone());
            }
        }
        Ok(selection)
    }

    fn move_back(&self, moved: &Move) -> MoveBack {
        if !self.span.covers(moved.checkpoint)
            || self.staying.contains_key(&moved.sequence)
            || self.forced.contains_key(&moved.sequence)
        {
            return MoveBack::No;
        }
        match self.moves.iter().any(|due| due.sequence == moved.sequence) {
            true if self.policy.force && moved.is_small => MoveBack::Files,
            true => MoveBack::Whole,
            false if self.request.paths.iter().any(|named| is_within(named, &moved.paths.from)) => MoveBack::Files,
            false => MoveBack::No,
        }
    }

    pub(super) fn changes(&self, record: &Record) -> Result<Changes> {
        let Selection { run, request, .. } = self;
        let mut versions = RunVersions::new(&run.tree, &run.store, record);
        versions.reverts = self.reverts;
        let mut changes = versions.reverting(self.span, &|moved| self.move_back(moved))?;
        changes.check_renames();
        if let Some(until) = self.span.until {
            for (path, intervals) in &record.paths {
                if intervals.iter().find(|one| one.checkpoint >= until).is_some_and(|first| first.found.is_none()) {
                    changes.added_later.insert(path.clone());
                }
            }
        }
        let followed = changes.follow_our_renames(&run.tree, None)?;
        for moved in &self.moves {
            changes.moves.extend(self.forced.get(&moved.sequence).map(|now| Renamed::new(now, &moved.paths.from)));
        }
        if !request.paths.is_empty() {
            let mut named = request.paths.to_vec();
            for Move { paths, sequence, .. } in &self.moves {
                named.push(paths.to.clone());
                named.extend((!self.staying.contains_key(sequence)).then(|| paths.from.clone()));
            }
            for later in
                record.moves.iter().filter(|moved| self.span.until.is_some_and(|until| moved.checkpoint >= until))
            {
                named.extend(request.paths.iter().filter_map(|path| later.paths.apply(path)));
            }
            named.extend(named.iter().map(|path| followed.new_path(path)).collect::<Vec<_>>());
            named.extend(followed.new_paths.iter().filter(|(old, _)| request.names(old)).map(|(_, new)| new.clone()));
            select(&mut changes, &named, &run.tree, self.is_revert)?;
        }
        for top in self.worktrees.iter().flat_map(UsedWorktree::tops) {
            changes.steps.retain(|path, _| !is_within(path, top));
        }
        Ok(changes)
    }

    /// Lets the worktrees stay that a plan would break, and adds them to its report. Returns whether a new plan is due.
    pub(super) fn keep_used_worktrees(&mut self, report: &mut UndoOutcome) -> Result<bool> {
        let before = self.worktrees.len();
        if !self.policy.force {
            self.worktrees.extend(worktrees::broken_by(&self.run.tree, &report.changes, &report.kept, Path::new(""))?);
        }
        for worktree in &self.worktrees {
            report.notes.push(UndoNote { path: reported(&worktree.dir), text: UsedWorktree::NOTE.to_owned() });
            report.kept.extend(worktree.tops().map(reported));
        }
        Ok(self.worktrees.len() > before)
    }

    /// Lets the directories stay that a plan would move file by file and cannot move completely: their old path is blocked,
    /// or a repository would be left without its working files. Returns whether there are any, so that a new plan is due.
    pub(super) fn keep_split_directories(&mut self, plan: &Plan<'_>) -> bool {
        let before = self.staying.len();
        let blocked = |path: &Vec<u8>| plan.outcomes.get(path).filter(|outcome| outcome.is_blocked());
        for Move { paths, sequence, .. } in
            self.moves.iter().filter(|moved| !plan.changes.moves.contains(&moved.paths.reversed()))
        {
            let is_taken = blocked(&paths.from).is_some_and(|old| !is_dir(&old.result));
            let mut repositories =
                entries_within(&plan.units.0, &paths.to).filter(|(_, unit)| unit.kind != UnitKind::Database);
            let exists = plan.outcomes.get(&paths.to).is_some_and(|new| is_dir(&new.now));
            if exists && (is_taken || repositories.any(|(path, _)| blocked(path).is_some())) {
                self.staying.entry(*sequence).or_insert_with(|| paths.to.clone());
            }
        }
        self.staying.len() > before
    }
}

/// Whether the run itself has taken a moved directory further to `now`, in steps that are undone too.
fn has_moved_on(record: &Record, span: Span, moved: &Move, now: &[u8]) -> bool {
    let last = |path| record.last(path).filter(|one| one.sequence > moved.sequence && span.has(one));
    last(&moved.paths.to).is_some_and(|one| one.left.is_none()) && last(now).is_some_and(|one| one.left.is_some())
}

/// Keeps the steps of the named paths, and of those without which they make no sense.
fn select(changes: &mut Changes, named: &[Vec<u8>], tree: &Tree, is_revert: bool) -> Result<()> {
    let units = changes.units(tree)?;
    let tops: HashSet<_> = named.iter().map(|path| &**units.of(path).map_or(path, |unit| &unit.path)).collect();
    let stems: HashSet<_> = tops.iter().map(|top| stem(top)).collect();
    let is_named = |path: &[u8]| stems.contains(stem(path)) || ancestors(path).any(|(dir, _)| tops.contains(dir));
    let mut selected: BTreeSet<_> = changes.steps.keys().filter(|path| is_named(path)).cloned().cold_collect();
    // A rename is undone under both its names. If the run has put another file at the old one, that must be named.
    // A revert may remove the new name alone, as after `sed -i.bak`, if that is not the only copy.
    let is_saved = |file: &File| matches!(file.source, Source::Saved { .. });
    let mut stranded = Vec::new();
    for Renamed { from, to } in &changes.renames {
        if is_named(to) || is_named(from) && base_of(changes.of(to)).is_none() {
            selected.extend([from.clone(), to.clone()]);
        } else if is_named(from) && !(is_revert && base_of(changes.of(from)).is_some_and(is_saved)) {
            stranded.push(from.clone());
        }
    }
    for path in stranded {
        changes
            .steps
            .get_mut(&path)
            .and_then(|steps| steps.last_mut())
            .into_iter()
            .for_each(|removal| removal.doubt = Some(Doubt::Mixed));
    }
    let touched: HashSet<_> = selected.iter().filter_map(|path| units.of(path)).map(|unit| &unit.path).collect();
    selected.extend(
        changes.steps.keys().filter(|path| units.of(path).is_some_and(|it| touched.contains(&it.path))).cloned(),
    );
    let is_deleted = |dir: &&[u8]| !base_of(changes.of(dir)).is_some_and(File::is_dir);
    let above = selected.iter().flat_map(|path| ancestors(path)).map(|(dir, _)| dir).filter(is_deleted);
    selected.extend(above.map(<[u8]>::to_vec).cold_collect::<BTreeSet<_>>());
    changes.steps.retain(|path, _| selected.contains(path));
    Ok(())
}
