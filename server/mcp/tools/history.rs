//! The tools for snapshots and the audit log.

use std::path::{Path, PathBuf};

use nexus_errors::{CodedResult, ErrorCode, OrCode, error};
use nexus_kernel::util::date;
use serde_json::json;

use super::call::{Answer, Call, MAX_RESULT_BYTES};
use crate::control::Snapshot;

const DEFAULT_EVENTS: usize = 100;
const MAX_EVENTS: usize = 1000;
/// The most pages of the log that one call searches.
const MAX_PAGES: usize = 100;

pub(super) fn snapshot(call: &Call<'_>) -> CodedResult<Answer> {
    let now = || jiff::Timestamp::now().strftime("%FT%H-%M-%S%.3fZ").to_string();
    let dir = call.path()?;
    let name = call.get::<Option<String>>("name")?.unwrap_or_else(now);
    call.control.create_snapshot(&dir, &name).or_code(ErrorCode::Unknown)?;
    Ok(Answer::Text(format!("Created snapshot {name} of {}", dir.display())))
}

pub(super) fn list(call: &Call<'_>) -> CodedResult<Answer> {
    let line = |one: &Snapshot| format!("{}\t{}\t{}", one.name, date::rfc3339(one.created_sec), one.dir.display());
    Ok(text_or(allowed(call)?.iter().map(line).collect::<Vec<_>>().join("\n"), "No snapshots"))
}

pub(super) fn delete(call: &Call<'_>) -> CodedResult<Answer> {
    let Snapshot { name, .. } = named(call)?;
    call.control.remove_snapshot(&name).or_code(ErrorCode::Unknown)?;
    Ok(Answer::Text(format!("Deleted snapshot {name}")))
}

pub(super) fn diff(call: &Call<'_>) -> CodedResult<Answer> {
    let snapshot = named(call)?;
    let names_only = call.get_or_default("namesOnly")?;
    let changes = call
        .control
        .diff(&snapshot.name, &part(call, &snapshot)?, names_only, MAX_RESULT_BYTES)
        .or_code(ErrorCode::Unknown)?;
    Ok(text_or(changes, if names_only { "No changes" } else { "No changes in text files" }))
}

pub(super) fn restore(call: &Call<'_>) -> CodedResult<Answer> {
    let snapshot = named(call)?;
    let path = part(call, &snapshot)?;
    let changed = call.control.restore(&snapshot.name, &path).or_code(ErrorCode::Unknown)?;
    Ok(Answer::Text(format!("Restored {} from snapshot {}. Changes: {changed}", path.display(), snapshot.name)))
}

pub(super) fn log(call: &Call<'_>) -> CodedResult<Answer> {
    let below = optional_path(call)?;
    let operations = call.get_or_default::<Vec<String>>("operations")?;
    let limit = call.get::<Option<usize>>("limit")?.unwrap_or(DEFAULT_EVENTS).clamp(1, MAX_EVENTS);
    let is_wanted = |path: &&Path| below.as_ref().is_none_or(|dir| path.starts_with(dir));
    let mut after = call.get::<Option<u64>>("after")?;
    let mut lines = Vec::new();
    'pages: for _ in 0..MAX_PAGES {
        let page = call.control.log(after, &operations).or_code(ErrorCode::Unknown)?;
        for event in page.events {
            // A rename across the edge of the scope shows only its inner end.
            let ends = [&event.path, &event.target].map(|end| end.as_deref().filter(|path| call.scope.contains(path)));
            if ends.iter().flatten().any(is_wanted) {
                if lines.len() == limit {
                    break 'pages;
                }
                let [path, target] = ends.map(|path| path.map(Path::to_string_lossy));
                let line = json!({
                    "seq": event.seq, "time": date::rfc3339(event.time_sec), "principal": event.principal,
                    "operation": event.operation, "path": path, "target": target, "detail": event.detail,
                });
                lines.push(line.to_string());
            }
            after = Some(event.seq);
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    lines.extend(after.map(|seq| format!("More events follow: call again with after={seq}")));
    Ok(text_or(lines.join("\n"), "No events"))
}

/// The principal's snapshots of allowed directories.
fn allowed(call: &Call<'_>) -> CodedResult<Vec<Snapshot>> {
    Ok(call
        .control
        .snapshots()
        .or_code(ErrorCode::Unknown)?
        .into_iter()
        .filter(|snapshot| call.scope.contains(&snapshot.dir))
        .collect())
}

/// The snapshot that the argument `name` stands for.
fn named(call: &Call<'_>) -> CodedResult<Snapshot> {
    let name: String = call.get("name")?;
    let found = allowed(call)?.into_iter().find(|snapshot| snapshot.name == name);
    found.ok_or_else(|| {
        error!(NotFound, "You have no snapshot {name:?} of an allowed directory").hint("see list_snapshots")
    })
}

/// The argument `path`. Its symbolic links are not followed, since it is about the past.
fn optional_path(call: &Call<'_>) -> CodedResult<Option<PathBuf>> {
    call.get::<Option<String>>("path")?.map(|typed| call.scope.absolute(&typed)).transpose()
}

/// The part of a snapshot that the call is about.
fn part(call: &Call<'_>, snapshot: &Snapshot) -> CodedResult<PathBuf> {
    match optional_path(call)? {
        None => Ok(snapshot.dir.clone()),
        Some(path) if path.starts_with(&snapshot.dir) => Ok(path),
        Some(path) => Err(error!(
            InvalidInput,
            "{} is outside {}, the snapshot's directory",
            path.display(),
            snapshot.dir.display()
        )),
    }
}

fn text_or(text: String, if_empty: &str) -> Answer {
    Answer::Text(if text.is_empty() { if_empty.to_owned() } else { text })
}
