//! What the buttons do: merge, discard, restore, undo, rewind and redo.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use maud::{Html, html};
use nexus_control::format::count;
use nexus_control::{
    AtomicUndo, PathArgument, RawPath, RevertScope, RunPart, RunSelector, SnapshotReply, SnapshotRequest, calls,
};
use nexus_errors::{CodedResult, ErrorCode, OrCode, error};

use super::client::{Client, unexpected};
use super::html::{link, text};
use super::pages::Query;

/// The most conflicts that a result names.
const MAX_NAMED: usize = 20;

/// Performs an action, and describes its result.
pub(crate) fn perform(client: &Client, action: &str, query: &Query) -> CodedResult<Html> {
    match action {
        _ if client.read_only => Err(error!(PermissionDenied, "this login is read-only")),
        "merge" => merge(client, query),
        "discard" => discard(client, query),
        "restore" => restore(client, query),
        "revert" => revert(client, query),
        "rewind" => rewind(client, query),
        "redo" => take_back(client, query, "before the last undo", &calls::redo),
        "undo" => undo(client, query),
        _ => Err(error!(NotFound, "there is no such action")),
    }
}

fn merge(client: &Client, query: &Query) -> CodedResult<Html> {
    let (report, name) = (client.merge(&query.name, query.prefer, false)?, text(&query.name));
    match report.conflicts.len() as u64 {
        0 => Ok(html! { "Merged " (count(report.changes.len() as u64, "change")) " from " (name) "."
        @if let Some(saved) = &report.undo { " " (previous_state(client, saved, "")) } }),
        conflicts => {
            Err(error!(Conflict, "cannot merge {name}: {}; nothing was changed", count(conflicts, "conflict")))
        }
    }
}

fn discard(client: &Client, query: &Query) -> CodedResult<Html> {
    client.snapshots(SnapshotRequest::RemoveBranches { names: vec![query.name.clone()] })?;
    Ok(html! { "Discarded the branch " (text(&query.name)) "." })
}

fn restore(client: &Client, query: &Query) -> CodedResult<Html> {
    match client.snapshots(SnapshotRequest::Restore { snapshot: query.name_ref(), path: None })? {
        SnapshotReply::Restored { undo: Some(saved), changed } => Ok(html! {
            "Restored " (text(&query.name)) " with " (count(changed, "change")) ". " (previous_state(client, &saved, &query.dir))
        }),
        SnapshotReply::Restored { undo: None, .. } => Ok(html! { "Nothing to restore: the files are the same." }),
        _ => Err(unexpected()),
    }
}

fn undo(client: &Client, query: &Query) -> CodedResult<Html> {
    let undone = client.undo(&query.name, query.last, false)?;
    Ok(html! {
        "Restored " (count(undone.restored_count, "path")) " from " (count(undone.runs, "run")) ". "
        @if undone.kept_count > 0 { "Kept " (count(undone.kept_count, "path")) " that others changed too, or that cannot be restored. " }
        @for note in &undone.notes { "Note: " (text(note)) ". " }
        @for saved in &undone.snapshots { (previous_state(client, saved, "")) }
    })
}

/// Takes back a step, or what it did to one file.
fn revert(client: &Client, query: &Query) -> CodedResult<Html> {
    let step = query.step.ok_or_else(|| error!(InvalidInput, "the step is missing"))?;
    let mut scope = RevertScope {
        part: RunPart::Step(step),
        paths: Vec::new(),
        chosen: Vec::new(),
        picks: Vec::new(),
        force: false,
    };
    if !query.path.is_empty() {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(&query.path).or_code(ErrorCode::InvalidInput)?;
        let path = RawPath(OsString::from_vec(bytes).into());
        scope.paths.push(PathArgument { typed: path.clone(), absolute: Some(path) });
    }
    take_back(client, query, &format!("step {step}"), &|runs, dry_run| calls::revert(runs, scope.clone(), dry_run))
}

fn rewind(client: &Client, query: &Query) -> CodedResult<Html> {
    let step = query.step.ok_or_else(|| error!(InvalidInput, "the step is missing"))?;
    take_back(client, query, &format!("step {step} and later"), &|runs, dry_run| calls::rewind(runs, step, dry_run))
}

/// Applies all of an undo or nothing. A conflict is an error, so that it is not shown as a success.
fn take_back(
    client: &Client,
    query: &Query,
    subject: &str,
    call: &dyn Fn(RunSelector, bool) -> calls::Call<calls::Undone>,
) -> CodedResult<Html> {
    let result =
        AtomicUndo::perform(RunSelector::Number(query.run), false, &|runs, dry_run| client.call(call(runs, dry_run)))?;
    let undone = result.undone.info;
    let mut said = if result.is_refused {
        "Nothing was changed. ".to_owned()
    } else {
        format!("Restored {} from {subject}. ", count(undone.restored_count, "path"))
    };
    if undone.kept_count > 0 {
        let kept: Vec<_> = undone.kept.iter().take(MAX_NAMED).map(|path| text(&path.0)).collect();
        let has_conflict = undone.summary.iter().any(|line| line.action == "kept");
        let problem = if has_conflict { "Later changes are in the way at" } else { "Cannot restore" };
        said += &format!("{problem} {}: {}. ", count(undone.kept_count, "path"), kept.join(", "));
    }
    said.extend(undone.notes.iter().map(|note| format!("Note: {}. ", text(note))));
    if undone.kept_count > 0 {
        said.extend(undone.snapshots.iter().map(|saved| format!("The previous state is saved in {saved}. ")));
        return Err(error!(Conflict, "{said}"));
    }
    Ok(html! { (said) @for saved in &undone.snapshots { (previous_state(client, saved, "")) } })
}

fn previous_state(client: &Client, snapshot: &str, dir: &str) -> Html {
    let page = client.is_operator().then(|| link("snapshot", &[("name", snapshot), ("dir", dir)]));
    html! { "The previous state is saved in " a href=[page] { (text(snapshot)) } ". " }
}
