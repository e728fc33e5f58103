//! Takes back one step of a run or some hunks, and lists what there is to choose from.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nexus_control::{Choice, PickedHunks, RawPath, RevertScope, RunPart, RunReply, RunSelector, RunState, RunStatus};
use nexus_errors::{CodedResult, error};
use nexus_history::rules::ignore::build_directory_above;
use nexus_history::rules::units::{GIT, OTHER_REPOSITORIES};
use nexus_kernel::util::cold::ColdSort;
use nexus_kernel::util::text::printable;
use nexus_services::api::UndoInfo;
use nexus_services::steps::{Picker, TextChange};
use nexus_services::{UndoAction, UndoChange, undo_summary};

use super::{hunks, undo_one, way_back_note};
use crate::runs::Context;
use crate::runs::history::UndoOptions;
use crate::runs::steps::log::StepLog;
use crate::runs::timeline::{is_undone, name_steps, only_run, repeats_note, run_before_note, steps_in_effect};

/// These keep a list of choices, and the request that answers it, within their limits. Further files are offered whole.
const MAX_CHOICES: usize = 1000;
const MAX_HUNK_BYTES: usize = 2 << 20;

fn run_to_revert(context: &Context<'_>, selector: &RunSelector, scope: &RevertScope) -> CodedResult<RunStatus> {
    let run = only_run(context, selector, scope.part)?;
    if scope.force && scope.paths.is_empty() {
        return Err(error!(InvalidInput, "a forced undo needs a path"));
    }
    if run.state == RunState::Undone {
        return Err(error!(InvalidState, "all of run {} has been undone", run.number));
    }
    Ok(run)
}

fn preview<'a>(scope: &'a RevertScope, picker: Option<Picker<'a>>) -> UndoOptions<'a> {
    UndoOptions { part: scope.part, rewind: None, paths: &scope.paths, dry_run: true, force: scope.force, picker }
}

pub(crate) fn answer(
    context: &Context<'_>,
    selector: &RunSelector,
    scope: &RevertScope,
    dry_run: bool,
) -> CodedResult<RunReply> {
    let run = run_to_revert(context, selector, scope)?;
    // A second undo would take back the same change of a later step, or of the owner.
    if let RunPart::Step(step) = scope.part
        && scope.paths.is_empty()
        && scope.chosen.is_empty()
        && is_undone(context, &run, &StepLog::read(&context.runs.ledger, &run)?, step)
    {
        let notes = vec![format!("step {step} has been undone already. To undo it again, name its paths, or `.`")];
        return Ok(RunReply::Undone {
            runs: vec![run.number],
            info: Box::new(UndoInfo { notes, ..UndoInfo::default() }),
        });
    }
    let outdated = RefCell::new(None);
    let unmatched = RefCell::new(Vec::from_iter(&scope.picks));
    let text = |change: TextChange<'_>| {
        let Some(pick) = scope.picks.iter().find(|pick| pick.path.0 == change.path) else { return Ok(None) };
        if pick.digest != hunks::digest(change) {
            outdated.replace(Some(pick));
            return Err(nexus_kernel::Error::Invalid);
        }
        unmatched.borrow_mut().retain(|other| other.path != pick.path);
        Ok(Some(hunks::take_back(change, &pick.hunks)).filter(|text| text != change.planned))
    };
    let has_changed = |pick: &PickedHunks| {
        error!(Conflict, "{} has changed since its hunks were shown", printable(&pick.path.0)).hint("choose again")
    };
    let explain = |problem| outdated.take().map_or(problem, has_changed);
    let is_whole_step = scope.chosen.is_empty() && matches!(scope.part, RunPart::Step(_));
    let planned = RefCell::new(Vec::new());
    let picker = Picker { text: &text, changes: &|changes| planned.borrow_mut().extend_from_slice(changes) };
    let options = preview(scope, (!is_whole_step).then_some(picker));
    let mut own_numbers = Vec::new();
    if !scope.chosen.is_empty() {
        // An outdated choice must be noticed before the held changes or the first zone are touched.
        undo_one(context, &run, options, &mut own_numbers).map_err(explain)?;
    }
    // Renamed, or no longer a text, a file would go back as a whole.
    if let Some(pick) = unmatched.take().pop() {
        return Err(has_changed(pick));
    }
    for Placed { at, change } in place(planned.take()) {
        if !scope.chosen.iter().any(|RawPath(chosen)| at.starts_with(chosen) || chosen.starts_with(&at)) {
            let path = printable(&change.path);
            return Err(error!(Conflict, "nothing was undone, because that would also change {path}")
                .hint("choose that too, or less"));
        }
    }
    let mut info = undo_one(context, &run, UndoOptions { dry_run, ..options }, &mut own_numbers).map_err(explain)?;
    info.notes.extend(repeats_note(context, &run));
    if info.restored_count == 0 {
        info.notes.extend(run_before_note(context, selector));
    }
    if let RunPart::Step(step) = scope.part
        && info.restored_count > 0
    {
        let log = StepLog::read(&context.runs.ledger, &run)?;
        let later = steps_in_effect(context, &run, &log, step + 1);
        if !later.is_empty() {
            info.notes.push(format!("{} {}", name_steps(&later), if later.len() == 1 { "stays" } else { "stay" }));
        }
    }
    info.notes.extend(way_back_note(std::slice::from_ref(&run), &own_numbers, &info));
    Ok(RunReply::Undone { runs: vec![run.number], info: Box::new(info) })
}

pub(crate) fn choices(context: &Context<'_>, selector: &RunSelector, scope: &RevertScope) -> CodedResult<RunReply> {
    let run = run_to_revert(context, selector, scope)?;
    let offer = RefCell::new(Offer::default());
    let text = |change: TextChange<'_>| {
        offer.borrow_mut().add_text(change);
        Ok(None)
    };
    let picker = Picker { text: &text, changes: &|changes| offer.borrow_mut().changes.extend_from_slice(changes) };
    let mut info = undo_one(context, &run, preview(scope, Some(picker)), &mut Vec::new())?;
    info.notes.extend(repeats_note(context, &run));
    let choices = offer.take().into_choices(&run, scope);
    if choices.len() > MAX_CHOICES {
        return Err(error!(LimitExceeded, "there are {} files to choose from", choices.len())
            .hint("name some paths, or a step"));
    }
    Ok(RunReply::Choices { run: run.number, choices, info: Box::new(info) })
}

/// A change, and the path by which it is chosen.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Placed {
    at: PathBuf,
    change: UndoChange,
}

/// Sorts changes. What was added to a renamed directory goes with that, and so counts under its old path.
fn place(changes: Vec<UndoChange>) -> Vec<Placed> {
    let mut old_paths = BTreeMap::new();
    for UndoChange { path, action } in &changes {
        if let UndoAction::MovedBack(from) = action {
            old_paths.insert(from.clone(), path.clone());
        }
    }
    let mut all = Vec::new();
    for change in changes {
        let path = &change.path;
        let moved = |dir: &Path| Some(old_paths.get(dir)?.join(path.strip_prefix(dir).ok()?));
        let at = if change.action == UndoAction::Removed { path.ancestors().skip(1).find_map(moved) } else { None };
        all.push(Placed { at: at.unwrap_or_else(|| path.clone()), change });
    }
    all.cold_sort();
    all
}

/// What a dry run would change.
#[derive(Default)]
struct Offer {
    changes: Vec<UndoChange>,
    texts: BTreeMap<PathBuf, Choice>,
    hunk_bytes: usize,
}

fn whole(path: &Path, status: &str) -> Choice {
    Choice {
        path: RawPath(path.to_owned()),
        status: status.to_owned(),
        effects: Vec::new(),
        hunks: Vec::new(),
        digest: 0,
    }
}

impl Offer {
    fn add_text(&mut self, change: TextChange<'_>) {
        let hunks = hunks::describe(change);
        let hunk_bytes = self.hunk_bytes + hunks.iter().map(String::len).sum::<usize>();
        if hunk_bytes <= MAX_HUNK_BYTES {
            self.hunk_bytes = hunk_bytes;
            let choice = Choice { hunks, digest: hunks::digest(change), ..whole(change.path, "changed") };
            self.texts.insert(change.path.to_owned(), choice);
        }
    }

    /// An undo of a path takes all below it, so no choice is below another, and none is wider than the named paths.
    fn into_choices(mut self, run: &RunStatus, scope: &RevertScope) -> Vec<Choice> {
        let is_above_named = |dir: &Path| {
            scope.paths.iter().flat_map(|path| &path.absolute).any(|named| named.0 != dir && named.0.starts_with(dir))
        };
        let changes = place(self.changes);
        let mut choices = Vec::<Choice>::new();
        for (index, Placed { at: path, change }) in changes.iter().enumerate() {
            if choices.last().is_some_and(|last| path.starts_with(&last.path.0)) || is_above_named(path) {
                continue;
            }
            let has_changes_below = changes.get(index + 1).is_some_and(|next| next.at.starts_with(path));
            let unit =
                repository_around(run, path).or_else(|| build_directory(run, path).filter(|dir| !is_above_named(dir)));
            let mut choice = match (unit, &change.action) {
                (Some(dir), _) => whole(&dir, "changed"),
                (None, UndoAction::Removed) => whole(path, "added"),
                (None, UndoAction::BroughtBack) => whole(path, "deleted"),
                (None, UndoAction::MovedBack(_)) => whole(path, "renamed"),
                _ if has_changes_below => continue,
                _ => self.texts.remove(path).unwrap_or_else(|| whole(path, "changed")),
            };
            let below = changes.iter().skip(index).take_while(|one| one.at.starts_with(&choice.path.0));
            choice.effects = undo_summary::of_changes(&Vec::from_iter(below.map(|one| one.change.clone())));
            choices.push(choice);
        }
        choices
    }
}

fn repository_around(run: &RunStatus, path: &Path) -> Option<PathBuf> {
    let is_repository = |dir: &&Path| {
        let name = dir.file_name().unwrap_or_default().as_bytes();
        name == GIT
            || OTHER_REPOSITORIES.contains(&name)
            || run.repository.as_ref().is_some_and(|linked| linked.0 == *dir)
    };
    path.ancestors().skip(1).take_while(|dir| *dir != run.directory.0).find(is_repository).map(Path::to_owned)
}

fn build_directory(run: &RunStatus, path: &Path) -> Option<PathBuf> {
    let inner = path.strip_prefix(&run.directory.0).ok()?.as_os_str().as_bytes();
    Some(run.directory.0.join(OsStr::from_bytes(build_directory_above(inner)?)))
}
