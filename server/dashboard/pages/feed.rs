//! The activity feed: the newest events of the audit log, and their filters.

use std::collections::BTreeSet;

use maud::{Html, html};
use nexus_errors::CodedResult;
use nexus_services::api::{AgentInfo, Event, EventPage, LogFilter, Request, Response};

use super::Query;
use crate::client::{Client, unexpected};
use crate::html::{Tone, badge, card, cells, code, empty, table, text, time};

const MAX_EVENTS: usize = 100;
/// How far back from the log's end each attempt to fill the feed starts. The log can only be read forwards.
const WINDOWS: [u64; 3] = [200, 2_000, 10_000];

pub(super) fn render(client: &Client, query: &Query, agents: &[AgentInfo]) -> CodedResult<Html> {
    if !client.is_loaded("event-log")? {
        let explanation = "The audit log is off. It starts with the first agent, or with this command.";
        return Ok(card("Activity", empty(explanation, Some("service load event-log"))));
    }
    let (events, has_older) = newest(client, query)?;
    let mut principals: BTreeSet<_> = agents.iter().map(|agent| format!("agent:{}", agent.name)).collect();
    principals.extend(events.iter().map(|event| &event.principal).chain([&query.principal]).cloned());
    principals.remove("");
    let rows = table(["Time", "Who", "Operation", "Path", "Detail"], events.iter().map(row));
    Ok(html! {
        form.filters data-page="agents" role="search" {
            h2 { "Activity" }
            label { "Who" select name="principal" {
                option value="" { "Everyone" }
                @for name in &principals { option value=(name) selected[*name == query.principal] { (text(name)) } }
            } }
            label { "Operation" select name="op" {
                option value="" { "All" }
                @for op in ["denied"].into_iter().chain(Event::all_ops().into_iter().filter(|op| *op != "denied")) {
                    option selected[op == query.op] { (op) }
                }
            } }
            label { "Path contains" input type="search" name="search" maxlength="255" value=(query.search); }
        }
        section.card #feed {
            (rows.unwrap_or_else(|| empty("No recent events match. New ones appear here as they happen.", None)))
            @if has_older { p.hint { "For older events, use " code { "nexus-fuse log" } "." } }
        }
    })
}

/// Returns the matching events, newest first, and whether there may be older ones.
fn newest(client: &Client, query: &Query) -> CodedResult<(Vec<Event>, bool)> {
    let given = |value: &String| Some(value.clone()).filter(|value| !value.is_empty());
    let filter =
        LogFilter { principal: given(&query.principal), ops: Vec::from_iter(given(&query.op)), ..LogFilter::default() };
    let search = query.search.to_lowercase();
    let matches = |event: &Event| {
        search.is_empty()
            || event.path.iter().chain(&event.target).any(|path| text(&path.0).to_lowercase().contains(&search))
    };
    let end = read(client, Request::LogEnd)?.next;
    let (mut events, mut until) = (Vec::new(), end);
    for start in WINDOWS.map(|window| end.saturating_sub(window)) {
        let mut after = start;
        while after < until {
            let page = read(client, Request::ReadLog { filter: filter.clone(), after: Some(after), wait_ms: 0 })?;
            after = if page.more { page.next } else { until };
            events.extend(page.events.into_iter().filter(|event| event.seq <= until && matches(event)));
            events.sort_by_key(|event| std::cmp::Reverse(event.seq));
            events.truncate(MAX_EVENTS);
        }
        if events.len() == MAX_EVENTS {
            break;
        }
        until = start;
    }
    Ok((events, until > 0))
}

fn read(client: &Client, request: Request) -> CodedResult<EventPage> {
    let Response::Events(page) = client.services(request)? else { return Err(unexpected()) };
    Ok(page)
}

fn row(event: &Event) -> [Html; 5] {
    let tone = match event.op.as_str() {
        "denied" | "login-failed" => Tone::Bad,
        "gap" | "dropped" | "conflict" => Tone::Warning,
        _ => Tone::Plain,
    };
    let path = html! {
        @if let Some(path) = &event.path { (code(&path.0)) }
        @if let Some(target) = &event.target { " → " (code(&target.0)) }
        @if let Some(branch) = &event.branch { " in branch " (text(branch)) }
    };
    cells![
        time(event.time_ns / 1_000_000_000),
        text(&event.principal),
        badge(tone, &event.op),
        path,
        text(&event.detail)
    ]
}
