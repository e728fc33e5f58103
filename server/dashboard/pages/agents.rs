//! The page of agents, and the preview of an undo.

use maud::{Html, html};
use nexus_control::format::count;
use nexus_errors::CodedResult;
use nexus_services::api::{AgentInfo, RawPath, Request, Response};

use super::{Query, feed};
use crate::client::{Client, unexpected};
use crate::html::{Tone, address, badge, button, card, cells, code, empty, heading, link, note, table, text, time};

pub(super) fn list(client: &Client, query: &Query) -> CodedResult<Html> {
    let agents =
        match client.is_loaded("agents")?.then(|| client.services(Request::ListAgents { name: None })).transpose()? {
            Some(Response::Agents(agents)) => agents,
            Some(_) => return Err(unexpected()),
            None => Vec::new(),
        };
    let command =
        if client.caller.is_admin() { "run --agent NAME --write DIR -- COMMAND" } else { "agent add NAME --read DIR" };
    let none = || empty("No agents yet. An agent is a program with its own, limited view of the files.", Some(command));
    let rows = agents.iter().map(|agent| row(client, agent));
    Ok(html! {
        (heading("Agents", "Who is working on the files, and what they were denied."))
        section.card { (table(["Agent", "State", "Owner", "Runs", "Last seen", "Changes"], rows).unwrap_or_else(none)) }
        (feed::render(client, query, &agents)?)
    })
}

fn row(client: &Client, agent: &AgentInfo) -> [Html; 6] {
    let tone = match agent.state.as_str() {
        "running" => Tone::Good,
        "idle" => Tone::Plain,
        _ => Tone::Warning,
    };
    let activity = link("agents", &[("principal", &format!("agent:{}", agent.name))]);
    let undo = link("undo", &[("name", &agent.name)]);
    cells![
        html! { a href=(activity) { (text(&agent.name)) } },
        badge(tone, &agent.state),
        text(&agent.owner),
        agent.generation,
        agent.heartbeat.map(time).unwrap_or_default(),
        html! { @if agent.generation > 0 && client.is_operator() { a href=(undo) { "Review and undo" } } },
    ]
}

pub(super) fn undo(client: &Client, query: &Query) -> CodedResult<Html> {
    let (name, plan) = (query.name.as_str(), client.undo(&query.name, query.last, true)?);
    let runs = count(plan.runs, "run");
    let question = format!(
        "Undo {runs} of {name}? This restores {}. The current state is saved in a snapshot first.",
        count(plan.restored_count, "path")
    );
    let action = address("undo", &[("name", name), ("last", &query.last.to_string())]);
    let other = link("undo", &[("name", name), ("last", &(!query.last).to_string())]);
    Ok(html! {
        (heading(&format!("Undo agent {name}"), format!("Covers {runs}, and keeps everyone else's changes.")))
        div.actions {
            @if plan.restored_count > 0 && !client.read_only { (button("danger", "Undo", &action, &question)) }
            @if query.last { a href=(other) { "Cover all runs" } }
            @else if plan.runs > 1 { a href=(other) { "Cover only the last run" } }
        }
        @for message in &plan.notes { (note(Tone::Warning, message)) }
        (card("To restore", paths(&plan.restored, plan.restored_count)))
        @if plan.kept_count > 0 { (card("Kept, because others changed them too", paths(&plan.kept, plan.kept_count))) }
    })
}

fn paths(first: &[RawPath], total: u64) -> Html {
    let listed = table(["Path"], first.iter().map(|path| [code(&path.0)]));
    html! {
        (listed.unwrap_or_else(|| empty("This agent has no changes to undo.", None)))
        @if total > first.len() as u64 { p.hint { (count(total, "path")) " in all." } }
    }
}
