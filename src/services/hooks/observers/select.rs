//! Turns a page of the audit log into the events of one observer.

use std::path::{Path, PathBuf};

use crate::api::hooks::{HookEvent, MergedPath, Phase};
use crate::api::{Cause, RawPath};
use crate::event_log::{Change, FeedPage};
use crate::hooks::Entry;
use crate::merge_guard::PendingMerge;
use crate::principal::Principal;

/// Names a merge and whose work it is. The log has its events as the owner's, with this detail.
pub(crate) fn merge_detail(merge: &PendingMerge<'_>, principal: &str) -> String {
    match merge.job {
        Some(job) => format!("merge job {job} for {principal}"),
        None => format!("merge branch {} for {principal}", merge.branch),
    }
}

/// If a merge has made a change, returns its branch and its principal, as far as the log names them.
fn merge_of(change: &Change) -> Option<(Option<&str>, &str)> {
    if change.principal != Principal::Owner.to_string() || change.branch.is_some() {
        return None;
    }
    let Some(Cause::Merge { branch, principal, .. }) = &change.facts.cause else { return None };
    Some((branch.as_deref(), principal.as_deref().unwrap_or(&change.principal)))
}

/// The changes of one merge have one time.
fn is_same_merge(one: &Change, other: &Change) -> bool {
    (one.zone, one.time_ns, &one.facts) == (other.zone, other.time_ns, &other.facts)
}

/// Leaves a merge that a full page may have cut to the next page, unless it starts this one. Returns whether it does.
pub(super) fn keep_merges_whole(page: &mut FeedPage) -> bool {
    let Some(last) = page.changes.last().filter(|last| page.is_full() && merge_of(last).is_some()) else {
        return false;
    };
    match page.changes.iter().enumerate().find(|(_, change)| is_same_merge(change, last)) {
        Some((position @ 1.., first)) => {
            page.to = first.seq - 1;
            page.changes.truncate(position);
            false
        }
        _ => true,
    }
}

/// Returns an observer's events, each with its time.
pub(super) fn events(entry: &Entry, changes: &[Change], is_file: &dyn Fn(&Change) -> bool) -> Vec<(i64, HookEvent)> {
    let (Entry { hook, matcher }, mut events) = (entry, Vec::new());
    let mut merge: Option<&Change> = None;
    for change in changes.iter().filter(|change| change.branch.is_none() && !change.principal.starts_with("hook:")) {
        let merged = merge_of(change);
        let (branch, principal) = merged.unwrap_or((None, &change.principal));
        let is_of_phase = match (hook.phase, &*change.op) {
            (Phase::PostOpen, "open")
            | (Phase::PostCreate, "create" | "mkdir" | "symlink" | "link")
            | (Phase::PostDelete, "unlink" | "rmdir")
            | (Phase::PostRename, "rename" | "exchange")
            | (Phase::PostSetattr, "setattr" | "truncate" | "setxattr" | "removexattr")
            | (Phase::Closed, "close") => true,
            (Phase::Closed, "create" | "write") | (Phase::PostMerge, _) => merged.is_some(),
            (Phase::Closed, "link") => merged.is_some() && is_file(change),
            _ => false,
        };
        // Moving a directory above the pattern moves its matches.
        let may_move = matches!(hook.phase, Phase::PostRename | Phase::PostMerge);
        let moves_tree =
            hook.phase == Phase::PostMerge && (change.op == "rmdir" || change.op == "link" && !is_file(change));
        let matches = |path: &PathBuf| {
            matcher.matches(path)
                || may_move && matcher.base.starts_with(path)
                || moves_tree && matcher.may_match_below(path)
        };
        if !(is_of_phase && hook.applies_to(principal) && change.target.iter().chain([&change.path]).any(matches)) {
            continue;
        }
        let event = HookEvent {
            target: change.target.clone().map(RawPath),
            branch: branch.map(str::to_owned),
            detail: change.detail.clone(),
            read: change.facts.read,
            write: change.facts.write,
            seq: Some(change.seq),
            ..HookEvent::new(hook.phase, &change.op, principal, &change.path)
        };
        if hook.phase != Phase::PostMerge {
            events.push((change.time_ns, event));
            continue;
        }
        if merge.replace(change).is_none_or(|previous| !is_same_merge(previous, change)) {
            events
                .push((change.time_ns, HookEvent { op: "merge".into(), path: RawPath(matcher.base.clone()), ..event }));
        }
        let status = match &*change.op {
            "unlink" | "rmdir" => "deleted",
            "write" | "setattr" => "modified",
            _ => "added",
        };
        let landed = MergedPath { status: status.into(), path: RawPath(change.path.clone()), old_path: None };
        events.last_mut().into_iter().for_each(|(_, event)| event.changes.push(landed.clone()));
    }
    events
}

/// Moves an event's paths from below one directory to below another. Returns `None` if one is elsewhere.
pub(super) fn rebase(mut event: HookEvent, from: &Path, to: &Path) -> Option<HookEvent> {
    event.changes.retain(|change| change.path.0.starts_with(from));
    let changed = event.changes.iter_mut().map(|change| &mut change.path);
    for RawPath(path) in changed.chain(&mut event.target).chain([&mut event.path]) {
        *path = to.iter().chain(path.strip_prefix(from).ok()?).collect();
    }
    Some(event)
}
