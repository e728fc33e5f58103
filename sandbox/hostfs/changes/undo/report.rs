//! Says what the plan of an undo does, and what it leaves.

use std::collections::BTreeSet;
use std::path::Path;

use nexus_history::rules::git::staged;
use nexus_history::rules::ignore::build_directory_above;
use nexus_history::rules::path::{below, entries_within, join, parse, reported};
use nexus_history::rules::undo::Generated;
use nexus_history::rules::units::GIT;
use nexus_history::rules::{FileStat, Files};
use nexus_kernel::Result;
use nexus_kernel::util::cold::{ColdCollect, ColdSort};
use nexus_kernel::util::text::printable;
use nexus_services::{UndoAction, UndoChange, UndoNote};

use super::UndoOutcome;
use super::selection::Selection;
use crate::changes::our_renames::is_searched;
use crate::changes::plan::Plan;
use crate::changes::steps::target_of;
use crate::disk::split;
use crate::record::{Move, Record};

pub(super) fn describe(plan: &Plan<'_>, record: &Record, selection: &Selection<'_>) -> Result<UndoOutcome> {
    let mut report = UndoOutcome { changes: changes(plan), notes: plan.notes.clone(), ..UndoOutcome::default() };
    let mut unsaved = BTreeSet::new();
    for (path, outcome) in plan.outcomes.iter().filter(|(_, outcome)| outcome.is_blocked()) {
        let path = plan.final_path(path);
        match build_directory_above(&path) {
            _ if !outcome.is_lost => report.kept.push(reported(&path)),
            Some(dir) => drop(
                unsaved.insert(note(dir, "its saved build output has made room for other versions: build it again")),
            ),
            None => drop(
                unsaved.insert(note(&path, "its old content was not saved, and is gone from where the run left it")),
            ),
        }
    }
    for Move { paths, sequence, is_small, .. } in &selection.moves {
        if let Some(now) = selection.staying.get(sequence) {
            let why = if *now == paths.to {
                "that path was taken or its directory is gone"
            } else {
                "others have renamed it since"
            };
            let from = printable(&reported(&paths.from)).to_string();
            report.notes.push(note(now, &format!("the run renamed it from {from}, and it stays here because {why}")));
            report.kept.push(reported(now));
            report.kept.extend(plan.result().exists(&paths.from)?.then(|| reported(&paths.from)));
        } else if plan.changes.moves.iter().any(|back| back.to == paths.from) {
            for (path, outcome) in entries_within(&plan.outcomes, &paths.to) {
                let was_file = target_of(plan.changes.of(path)).is_some_and(|found| found.size().is_some());
                if was_file && outcome.result.is_none() && outcome.is_clean() && is_searched(path) {
                    let text = "others have deleted or renamed it since the run moved its directory: `nexus-fuse show` prints it";
                    report.notes.push(note(&plan.final_path(path), text));
                }
            }
        } else if !is_small && plan.tree.status(&paths.to)?.is_none() && !record.paths.contains_key(&paths.to) {
            let moved_to = printable(&reported(&paths.to)).to_string();
            unsaved.insert(note(
                &paths.from,
                &format!("the run renamed it to {moved_to}, which is gone: if it has moved on, move it back"),
            ));
        }
    }
    report.unsaved = unsaved.iter().map(|note| note.path.clone()).collect();
    report.kept.extend(report.unsaved.clone());
    report.kept.cold_sort();
    report.kept.dedup();
    report.notes.extend(unsaved);
    if !report.kept.is_empty() {
        let mut generated = Generated(plan.tree.project().build_outputs()?);
        let excused = generated.excuse(&plan.result(), &mut report.kept, |path| parse(path));
        report.notes.extend(excused.map(|text| note(b"", &text)));
        report.unsaved.retain(|path| report.kept.contains(path));
    }
    // A redo takes away no change of the agent's that git could still have.
    if !selection.is_redo {
        let result = WithOwnGitDir { files: &plan.result(), git_dir: plan.tree.own_git_dir() };
        let start = staged::Start::Time(record.started);
        report.notes.extend(staged::notes(start, &result, &report.changes, Path::new("")).unwrap_or_default());
    }
    if record.had_power_cut {
        let is_uncertain = |path: &&Vec<u8>| record.paths.get(*path).into_iter().flatten().any(|one| one.is_uncertain);
        let uncertain = plan.changes.steps.keys().filter(is_uncertain);
        report.notes.extend(
            uncertain.map(|path| note(path, "the machine went down after it changed, so the result may not be exact")),
        );
        report.notes.push(note(
            b"",
            "the machine went down during the run, so its last changes may be missing from the record",
        ));
    }
    Ok(report)
}

/// Shows a git directory as `.git`.
struct WithOwnGitDir<'a> {
    files: &'a dyn Files,
    git_dir: Vec<u8>,
}

impl WithOwnGitDir<'_> {
    fn place(&self, path: &[u8]) -> Vec<u8> {
        below(path, GIT).map_or_else(|| path.to_vec(), |rest| join(&self.git_dir, rest))
    }
}

impl Files for WithOwnGitDir<'_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        self.files.stat(&self.place(path))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        self.files.names_in(&self.place(dir))
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.files.read_at(&self.place(path), offset, len)
    }
}

fn note(path: &[u8], text: &str) -> UndoNote {
    UndoNote { path: reported(path), text: text.to_owned() }
}

fn changes(plan: &Plan<'_>) -> Vec<UndoChange> {
    let mut changes = Vec::new();
    for moved in &plan.changes.moves {
        changes.push(UndoChange { path: reported(&moved.to), action: UndoAction::MovedBack(reported(&moved.from)) });
    }
    let vacated: BTreeSet<_> = plan.changed().filter_map(|(_, outcome)| outcome.moved_from.as_ref()).cold_collect();
    for (path, outcome) in plan.changed().filter(|(path, _)| !vacated.contains(path)) {
        let is_in_returning_dir = plan.outcomes.get(split(path).0).is_some_and(|dir| dir.now.is_none());
        let action = match (&outcome.now, &outcome.result, &outcome.moved_from) {
            (None, _, Some(from)) if !is_in_returning_dir => UndoAction::MovedBack(reported(from)),
            (None, ..) => UndoAction::BroughtBack,
            (_, None, _) => UndoAction::Removed,
            _ if outcome.is_combined => UndoAction::Merged,
            _ => UndoAction::Reverted,
        };
        changes.push(UndoChange { path: reported(&plan.final_path(path)), action });
    }
    changes.cold_sort();
    changes
}
