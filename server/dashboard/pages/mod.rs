//! The pages, and the navigation between them.

mod agents;
mod feed;
mod jobs;
mod overview;
mod runs;
mod snapshots;
mod storage;

use std::path::Path;

use maud::{Html, html};
use nexus_control::{FileRef, MergeSide, NameRef};
use nexus_errors::{CodedResult, error};
use serde::Deserialize;

use super::client::Client;
use super::html::{Tone, badge, heading, note, text};

/// The page and label of each section, and whether it is of use only to operators.
const SECTIONS: [(&str, &str, bool); 6] = [
    ("overview", "Overview", true),
    ("storage", "Storage", true),
    ("agents", "Agents", false),
    ("runs", "Runs", false),
    ("snapshots", "Snapshots", false),
    ("jobs", "Jobs", true),
];

/// The arguments of all pages and actions. An empty text means none.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Query {
    /// A snapshot, branch or agent.
    pub name: String,
    /// A snapshot's directory, since its name is unique only in its zone.
    pub dir: String,
    pub prefer: Option<MergeSide>,
    /// Undo only the last run.
    pub last: bool,
    pub run: u64,
    pub step: Option<u32>,
    /// In Base64 for URLs, since it need not be UTF-8.
    pub path: String,
    principal: String,
    op: String,
    search: String,
    job: u64,
    attempt: Option<u64>,
    /// List the jobs before this one.
    before: Option<u64>,
}

impl Query {
    pub(crate) fn name_ref(&self) -> NameRef {
        NameRef { name: self.name.clone(), dir: (!self.dir.is_empty()).then(|| FileRef::by_path(Path::new(&self.dir))) }
    }
}

type Page = fn(&Client, &Query) -> CodedResult<Html>;

/// Renders the parts of the document that the script replaces.
pub(crate) fn render(client: &Client, name: &str, query: &Query) -> CodedResult<Html> {
    // Previews do not refresh: they are expensive, and must not change while somebody reviews them.
    let (section, page, refresh_sec): (_, Page, Option<u32>) = match name {
        "home" => return render(client, if client.is_operator() { "overview" } else { "agents" }, query),
        "overview" => (name, overview::page, Some(5)),
        "storage" => (name, storage::page, Some(5)),
        "agents" => (name, agents::list, Some(2)),
        "undo" => ("agents", agents::undo, None),
        "runs" => (name, runs::list, Some(10)),
        "run" => ("runs", runs::timeline, query.step.is_none().then_some(10)),
        "snapshots" => (name, snapshots::list, Some(5)),
        "snapshot" => ("snapshots", snapshots::snapshot, None),
        "branch" => ("snapshots", snapshots::branch, None),
        "jobs" => (name, jobs::list, Some(2)),
        "job" => ("jobs", jobs::job, Some(2)),
        _ => ("", |_, _| Err(error!(NotFound, "there is no such page")), None),
    };
    let content = page(client, query);
    Ok(html! {
        nav {
            @for (page, label, _) in SECTIONS.into_iter().filter(|(.., limited)| !limited || client.is_operator()) {
                a href={ "#/" (page) } aria-current=[(page == section).then_some("page")] { (label) }
            }
        }
        span #caller {
            span { (text(client.principal())) }
            (badge(Tone::Plain, client.caller.level))
            @if client.read_only { (badge(Tone::Warning, "read-only")) }
        }
        // A denial would be logged again at each refresh.
        main data-refresh=[refresh_sec.filter(|_| content.is_ok())] {
            @match content {
                Ok(content) => (content),
                Err(problem) => {
                    (heading("Cannot show this page", "The daemon gave this reason."))
                    (note(Tone::Bad, &problem.to_string()))
                }
            }
        }
    })
}
