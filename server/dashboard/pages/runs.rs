//! The list of runs, and a run's timeline with the diff of one step.

use std::os::unix::ffi::OsStrExt;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use maud::{Html, html};
use nexus_control::format::count;
use nexus_control::{
    DiffDetail, PathSelection, RunKind, RunRequest, RunSelector, RunState, RunStatus, StepFile, StepStatus, calls,
};
use nexus_errors::CodedResult;

use super::Query;
use super::snapshots::change_row;
use crate::client::{Client, unexpected};
use crate::html::{Tone, address, badge, button, card, cells, code, empty, heading, link, note, table, text, time};
use crate::patch;

/// How many steps on each side of the chosen one are listed above its diff.
const NEIGHBOURS: u32 = 3;

pub(super) fn list(client: &Client, _: &Query) -> CodedResult<Html> {
    let mut runs = client.call(calls::list_runs())?;
    runs.retain(|run| run.kind == RunKind::Run);
    let rows = table(["Run", "Started", "State", "Agent", "Directory", "Changes"], runs.iter().rev().map(run_row));
    let none =
        || empty("No runs yet. A run is a confined command, whose work you can undo.", Some("run --preset shell"));
    Ok(html! {
        (heading("Runs", "Open one to review its steps, and to rewind or undo them."))
        section.card { (rows.unwrap_or_else(none)) }
    })
}

fn run_row(run: &RunStatus) -> [Html; 6] {
    let state = match run.state {
        RunState::Running => badge(Tone::Good, "running"),
        RunState::Finished => badge(Tone::Plain, "finished"),
        RunState::Interrupted => badge(Tone::Bad, "interrupted"),
        RunState::Undone => badge(Tone::Warning, "undone"),
        RunState::Expired => badge(Tone::Warning, "expired"),
    };
    let name = html! { a href=(link("run", &[("run", &run.number.to_string())])) { "Run " (run.number) } };
    let changes = run.changes.map(|counts| count(counts.files, "file")).unwrap_or_default();
    cells![name, time(run.started), state, text(&run.agent), code(&run.directory.0), changes]
}

pub(super) fn timeline(client: &Client, query: &Query) -> CodedResult<Html> {
    let selector = RunSelector::Number(query.run);
    let run = client.call(calls::find_runs(selector.clone()))?.pop().ok_or_else(unexpected)?;
    let timeline = client.call(calls::timeline(selector, None))?;
    let is_near = |one: &&StepStatus| query.step.is_none_or(|step| step.abs_diff(one.step) <= NEIGHBOURS);
    let steps: Vec<_> = timeline.steps.iter().rev().filter(is_near).collect();
    let rows =
        table(["Step", "Started", "Label", "Changes", "Programs"], steps.iter().map(|step| step_row(query, step)));
    Ok(html! {
        (heading(&format!("Run {}", run.number), html! { (text(&run.agent)) " in " (code(&run.directory.0)) }))
        @if query.step.is_none() { @for message in &timeline.notes { (note(Tone::Warning, message)) } }
        @if timeline.can_redo && !client.read_only {
            @let action = address("redo", &[("run", &run.number.to_string())]);
            div.filters { (button("", "Redo", &action, "Take back the last undo or rewind? Later changes stay.")) }
        }
        section.card #steps data-stays {
            (rows.unwrap_or_default())
            @if steps.len() < timeline.steps.len() {
                p.hint { a href=(link("run", &[("run", &run.number.to_string())])) { "All steps" } }
            }
        }
        @if let Some(step) = query.step { (details(client, &run, step)?) }
    })
}

fn step_row(query: &Query, step: &StepStatus) -> [Html; 5] {
    let page = link("run", &[("run", &query.run.to_string()), ("step", &step.step.to_string())]);
    cells![
        html! { a href=(page) aria-current=[(query.step == Some(step.step)).then_some("step")] { "Step " (step.step) } },
        step.time.map(time).unwrap_or_default(),
        html! {
            @if !step.label.is_empty() { q { (text(&step.label)) } " " }
            @if step.label.is_empty() || step.checkpoint.is_some() { (badge(Tone::Plain, step.origin())) }
        },
        html! { (step.size()) @if step.undone { " " (badge(Tone::Warning, "undone")) } },
        text(&step.programs.join(", ")),
    ]
}

fn details(client: &Client, run: &RunStatus, step: u32) -> CodedResult<Html> {
    let runs = RunSelector::Number(run.number);
    let timeline = client.call(calls::timeline(runs.clone(), Some(step)))?;
    let diff = RunRequest::DiffStep { runs, step, selection: PathSelection::default(), detail: DiffDetail::Patch };
    let (patch, report) = client.patch_and_report(diff.into(), patch::MAX_BYTES)?;
    let may_undo = !client.read_only && run.state != RunState::Undone && !timeline.steps.iter().any(|it| it.undone);
    let undo = |label: &str, what: &str, path: &str| {
        let action =
            address("revert", &[("run", &run.number.to_string()), ("step", &step.to_string()), ("path", path)]);
        let question =
            format!("Undo {what}? Later steps and your own edits stay. If they are in the way, nothing changes.");
        html! { @if may_undo { (button("danger", label, &action, &question)) } }
    };
    let row = |file: &StepFile| {
        let [path, change] = change_row(&file.change);
        let what = format!("what step {step} did to {}", text(&file.change.path.0));
        let encoded = BASE64_URL_SAFE_NO_PAD.encode(file.absolute_path.0.as_os_str().as_bytes());
        cells![path, change, text(&file.programs.join(", ")), undo("Undo file", &what, &encoded)]
    };
    let files = table(["Path", "Change", "Programs", "Action"], timeline.files.iter().map(row));
    let rewind = address("rewind", &[("run", &run.number.to_string()), ("step", &step.to_string())]);
    let question =
        format!("Undo step {step} and all later ones? Your own edits stay. If they are in the way, nothing changes.");
    let ignored = table(["Path"], report.left_out.iter().map(|path| [code(&path.0)]));
    Ok(html! {
        div.filters {
            h2 { "Step " (step) }
            @if may_undo { (button("danger", "Rewind", &rewind, &question)) }
            (undo("Undo step", &format!("step {step}"), ""))
        }
        @for message in timeline.notes.iter().chain(&report.notes) { (note(Tone::Warning, message)) }
        section.card #files { (files.unwrap_or_else(|| empty("No changes to show.", None))) }
        (patch::render(&patch))
        @if let Some(paths) = ignored { (card("Ignored or in .git: not in the diff, but also undone", paths)) }
    })
}
