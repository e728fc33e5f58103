//! The pages of snapshots and branches: their lists, and the changes of each.

use maud::{Html, html};
use nexus_control::format::count;
use nexus_control::own_snapshots;
use nexus_control::{
    BranchStatus, ChangeReport, ChangedPath, DirectoryStatus, SnapshotReply, SnapshotRequest, SnapshotStatus,
};
use nexus_errors::{CodedResult, error};

use super::Query;
use crate::client::{Client, unexpected};
use crate::html::{Tone, address, badge, button, card, cells, code, empty, heading, link, note, table, text, time};
use crate::patch;

const NO_BRANCHES: &str = "No branches. A branch is a writable copy of a directory, to merge or discard later.";
const NO_SNAPSHOTS: &str = "No snapshots. A snapshot keeps a directory as it is now, so that you can restore it.";

pub(super) fn list(client: &Client, _: &Query) -> CodedResult<Html> {
    let prefix = if client.is_operator() { String::new() } else { own_snapshots::prefix(client.principal()) };
    let create = format!("snapshot create DIR {prefix}NAME");
    let snapshots = snapshots(client, prefix)?;
    let snapshots =
        table(["Snapshot", "Directory", "Kind", "Taken", "Expires"], snapshots.iter().rev().map(snapshot_row));
    Ok(html! {
        (heading("Snapshots and branches", "Open one to review its changes, and then merge, discard or restore it."))
        @if client.is_operator() {
            @let rows = table(["Branch", "Merges into", "State", "Created"], branches(client)?.iter().map(branch_row));
            (card("Branches", rows.unwrap_or_else(|| empty(NO_BRANCHES, Some("branch create DIR NAME --at PATH")))))
        }
        (card("Snapshots", snapshots.unwrap_or_else(|| empty(NO_SNAPSHOTS, Some(&create)))))
    })
}

pub(super) fn snapshot(client: &Client, query: &Query) -> CodedResult<Html> {
    let (name, all) = (query.name.as_str(), snapshots(client, query.name.clone())?);
    let found = all.iter().find(|one| one.name == name && (query.dir.is_empty() || live_path(&one.of) == query.dir));
    let found = found.ok_or_else(|| error!(NotFound, "there is no snapshot named {name}"))?;
    let report = client.changes(query.name_ref())?;
    let question = format!(
        "Restore {} to {name}? All later changes are reverted, and newer files are removed. The current state is saved \
         in a snapshot first.",
        text(&found.of.directory.0)
    );
    let action = address("restore", &[("name", name), ("dir", &query.dir)]);
    Ok(html! {
        (heading(&format!("Snapshot {name}"), html! { "Of " (directory(&found.of)) ", taken " (time(found.created)) }))
        @if !client.read_only { div.actions { (button("danger", "Restore", &action, &question)) } }
        (card("Changed since the snapshot", changes(&report, "No changes to show.")))
        (left_out(&report, "Ignored or in .git: not in the diff, but also restored"))
        (patch::render(&client.patch(query.name_ref(), patch::MAX_BYTES)?))
    })
}

pub(super) fn branch(client: &Client, query: &Query) -> CodedResult<Html> {
    let (name, all) = (query.name.as_str(), branches(client)?);
    let found =
        all.iter().find(|one| one.name == name).ok_or_else(|| error!(NotFound, "there is no branch named {name}"))?;
    // Whoever may only read a branch gets its diff, and a branch whose diff fails can still be discarded.
    let (plan, patch) = (client.merge(name, None, true), client.patch(query.name_ref(), patch::MAX_BYTES));
    let discard = format!("Discard the branch {name}? Its unmerged changes are lost. This cannot be undone.");
    Ok(html! {
        (heading(&format!("Branch {name}"), html! { "Of " (parent(found)) ", created " (time(found.created)) }))
        @if !client.read_only {
            div.actions {
                @if let Ok(plan) = &plan { (merge_buttons(name, plan)) }
                (button("danger", "Discard", &address("discard", &[("name", name)]), &discard))
            }
        }
        @match &plan {
            Ok(plan) => (merge_plan(plan)),
            Err(problem) => (note(Tone::Warning, &format!("This branch cannot be merged: {problem}"))),
        }
        (patch.map_or_else(|problem| note(Tone::Bad, &problem.to_string()), |patch| patch::render(&patch)))
    })
}

fn merge_buttons(name: &str, plan: &ChangeReport) -> Html {
    let resolve = |side, winner| {
        let question = format!("Merge {name}? In each conflict, the {winner}'s version replaces the other.");
        button(
            "plain",
            &format!("Merge, prefer the {winner}"),
            &address("merge", &[("name", name), ("prefer", side)]),
            &question,
        )
    };
    let question = format!("Merge {} from {name}? The branch stays.", count(plan.changes.len() as u64, "change"));
    html! {
        @if !plan.conflicts.is_empty() { (resolve("theirs", "branch")) (resolve("ours", "directory")) }
        @else if !plan.changes.is_empty() { (button("primary", "Merge", &address("merge", &[("name", name)]), &question)) }
    }
}

fn merge_plan(plan: &ChangeReport) -> Html {
    let conflicts = plan.conflicts.iter().map(|found| [code(&found.path.0), badge(Tone::Bad, &found.message)]);
    html! {
        @match table(["Path", "Conflict"], conflicts) {
            Some(conflicts) => (card("Conflicts", conflicts)),
            None => (card("To merge", changes(plan, "Nothing is left to merge."))),
        }
        (left_out(plan, "Ignored or in .git: not merged"))
    }
}

fn changes(report: &ChangeReport, if_none: &str) -> Html {
    table(["Path", "Change"], report.changes.iter().map(change_row)).unwrap_or_else(|| empty(if_none, None))
}

fn left_out(report: &ChangeReport, title: &str) -> Html {
    let paths = table(["Path"], report.left_out.iter().map(|path| [code(&path.0)]));
    paths.map(|paths| card(title, paths)).unwrap_or_default()
}

fn snapshots(client: &Client, prefix: String) -> CodedResult<Vec<SnapshotStatus>> {
    match client.snapshots(SnapshotRequest::ListNamed { prefix })? {
        SnapshotReply::Snapshots(all) => {
            Ok(all.into_iter().filter(|one| one.kind != "internal" && one.kind != "versions").collect())
        }
        _ => Err(unexpected()),
    }
}

fn branches(client: &Client) -> CodedResult<Vec<BranchStatus>> {
    let SnapshotReply::Branches(all) = client.snapshots(SnapshotRequest::Branches)? else {
        return Err(unexpected());
    };
    Ok(all)
}

fn snapshot_row(snapshot: &SnapshotStatus) -> [Html; 5] {
    let page = link("snapshot", &[("name", &snapshot.name), ("dir", live_path(&snapshot.of))]);
    [
        html! { a href=(page) { (text(&snapshot.name)) } },
        directory(&snapshot.of),
        badge(Tone::Plain, &snapshot.kind),
        time(snapshot.created),
        snapshot.expires.map_or_else(|| html! { "never" }, time),
    ]
}

fn branch_row(branch: &BranchStatus) -> [Html; 4] {
    let name = html! { a href=(link("branch", &[("name", &branch.name)])) { (text(&branch.name)) } };
    cells![name, parent(branch), if branch.mounted { "mounted" } else { "not mounted" }, time(branch.created)]
}

pub(super) fn change_row(change: &ChangedPath) -> [Html; 2] {
    let tone = match change.status.as_str() {
        "added" => Tone::Good,
        "deleted" => Tone::Bad,
        _ => Tone::Warning,
    };
    let path = html! {
        @if let Some(old) = &change.old_path { (code(&old.0)) " → " }
        code { (text(&change.path.0)) @if change.kind == "directory" { "/" } }
    };
    [path, badge(tone, &change.status)]
}

/// The path by which a request can name a directory. It is empty if there is none.
fn live_path(dir: &DirectoryStatus) -> &str {
    dir.directory.0.to_str().filter(|path| path.starts_with('/') && !dir.directory_deleted).unwrap_or_default()
}

fn parent(branch: &BranchStatus) -> Html {
    branch.parent.as_ref().map_or_else(|| html! { "a zone that is not open" }, directory)
}

fn directory(dir: &DirectoryStatus) -> Html {
    html! {
        (code(&dir.directory.0))
        @if let Some(branch) = &dir.in_branch { " in branch " (text(branch)) }
        @if dir.directory_deleted { " (deleted)" }
    }
}
