//! The pages of jobs, with their attempts and output.

use maud::{Html, html};
use nexus_control::format::{command_line, duration, size};
use nexus_errors::{CodedResult, error};
use nexus_services::api::jobs::{AttemptInfo, JobInfo, JobRequest, JobResponse, JobState, Outcome};
use nexus_services::api::{Request, Response};

use super::Query;
use crate::client::{Client, unexpected};
use crate::html::{Tone, badge, card, cells, code, empty, facts, heading, line, link, table, text, time};

const JOBS_PER_PAGE: usize = 50;
/// How much of the end of an attempt's output is shown.
const MAX_OUTPUT_BYTES: usize = 64 << 10;
const NO_JOBS: &str = "No jobs. A job runs a command on a branch, which is merged if the command succeeds.";

pub(super) fn list(client: &Client, query: &Query) -> CodedResult<Html> {
    let request = JobRequest::List { state: None, before: query.before, limit: JOBS_PER_PAGE as u64 + 1 };
    let jobs = match ask(client, request)? {
        Some(JobResponse::Jobs(jobs)) => jobs,
        _ => Vec::new(),
    };
    let rows = table(
        ["Job", "State", "Command", "Runs as", "Attempts", "Submitted"],
        jobs.iter().take(JOBS_PER_PAGE).map(job_row),
    );
    let older = jobs.get(JOBS_PER_PAGE).map(|next| link("jobs", &[("before", &(next.id + 1).to_string())]));
    Ok(html! {
        (heading("Jobs", "Newest first. Open one for its attempts and output."))
        section.card {
            (rows.unwrap_or_else(|| empty(NO_JOBS, Some("job submit --write DIR -- COMMAND"))))
            @if let Some(older) = older { p.hint { a href=(older) { "Older jobs" } } }
        }
    })
}

pub(super) fn job(client: &Client, query: &Query) -> CodedResult<Html> {
    let Some(JobResponse::Job(job)) = ask(client, JobRequest::Show { id: query.job, wait_ms: 0 })? else {
        return Err(error!(NotFound, "there is no job {}", query.job));
    };
    let trigger = text(job.trigger.as_deref().unwrap_or("none"));
    let facts = facts(
        ["State", "Owner", "Runs as", "Priority", "Trigger", "Submitted"],
        cells![
            state(&job),
            text(&job.owner),
            text(&job.runs_as),
            job.priority.to_string(),
            trigger,
            time(job.submitted_ms / 1000)
        ],
    );
    let attempts = job.attempts.iter().map(|attempt| attempt_row(job.id, attempt));
    let attempts = table(["Attempt", "Outcome", "Detail", "Started", "Duration"], attempts);
    Ok(html! {
        (heading(&format!("Job {}", job.id), code(&command_line(&job.command))))
        section.card { (facts) }
        (card("Attempts", attempts.unwrap_or_else(|| empty("This job has not run.", None))))
        @if !job.attempts.is_empty() { (output(client, query)?) }
    })
}

fn output(client: &Client, query: &Query) -> CodedResult<Html> {
    let request = JobRequest::Output { id: query.job, attempt: query.attempt, offset: 0 };
    let Some(JobResponse::Output { attempt, offset, bytes, .. }) = ask(client, request)? else {
        return Err(unexpected());
    };
    let (skipped, shown) = bytes.0.split_at(bytes.0.len().saturating_sub(MAX_OUTPUT_BYTES));
    let omitted = offset + skipped.len() as u64;
    let lines: Vec<_> = shown.split(|byte| *byte == b'\n').map(line).collect();
    let content = html! {
        @if omitted > 0 { p.hint { "The first " (size(omitted)) " are not shown." } }
        @if shown.is_empty() { (empty("It has printed nothing.", None)) } @else { pre { (lines.join("\n")) } }
    };
    Ok(card(&format!("Output of attempt {attempt}"), content))
}

/// Returns `None` if the scheduler is not loaded.
fn ask(client: &Client, request: JobRequest) -> CodedResult<Option<JobResponse>> {
    if !client.is_loaded("scheduler")? {
        return Ok(None);
    }
    match client.services(Request::Jobs { ask: Box::new(request) })? {
        Response::Jobs(answer) => Ok(Some(*answer)),
        _ => Err(unexpected()),
    }
}

fn state(job: &JobInfo) -> Html {
    let tone = match job.state {
        JobState::Succeeded => Tone::Good,
        JobState::Running => Tone::Warning,
        JobState::Dead => Tone::Bad,
        JobState::Queued | JobState::Cancelled => Tone::Plain,
    };
    badge(tone, job.state)
}

fn job_row(job: &JobInfo) -> [Html; 6] {
    cells![
        html! { a href=(link("job", &[("job", &job.id.to_string())])) { "Job\u{a0}" (job.id) } },
        state(job),
        html! { code.clipped { (command_line(&job.command)) } },
        text(&job.runs_as),
        job.attempts.last().map_or(0, |attempt| attempt.number),
        time(job.submitted_ms / 1000),
    ]
}

fn attempt_row(job: u64, attempt: &AttemptInfo) -> [Html; 5] {
    let outcome = match attempt.outcome {
        None => badge(Tone::Warning, "running"),
        Some(outcome @ (Outcome::Merged | Outcome::Finished)) => badge(Tone::Good, outcome),
        Some(outcome) => badge(Tone::Bad, outcome),
    };
    let page = link("job", &[("job", &job.to_string()), ("attempt", &attempt.number.to_string())]);
    let took = attempt.ended_ms.map(|ended| duration(ended.abs_diff(attempt.started_ms).div_ceil(1000)));
    let name = html! { a href=(page) { "Attempt " (attempt.number) } };
    cells![name, outcome, text(&attempt.detail), time(attempt.started_ms / 1000), took.unwrap_or_default()]
}
