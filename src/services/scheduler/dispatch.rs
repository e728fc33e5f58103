//! Answers the requests about jobs, and passes on those about triggers.

use std::path::Path;
use std::time::Duration;

use super::{Definition, NAME, NewJob, Scheduler};
use crate::api::jobs::{JobRequest, JobResponse, JobSpec};
use crate::api::{Action, Blob, Bundle, Request, Response};
use crate::error::{Result, invalid, refused};
use crate::parts::{Call, Dispatch, Route};
use crate::tasks::{Program, confinement};
use crate::triggers;

const MAX_RETRIES: u64 = 100;
const MAX_TIMEOUT_SEC: u64 = 30 * 24 * 3600;

impl Dispatch for Scheduler {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let route = match request {
            Request::Jobs { ask } => {
                Route::new(ask.describe().1, move || answer(self, call, ask).map(Box::new).map(Response::Jobs))
            }
            Request::Triggers { ask } => Route::new(ask.describe().1, move || {
                triggers::answer(self, call, ask).map(Box::new).map(Response::Triggers)
            }),
            _ => return None,
        };
        Some(route.needs(NAME))
    }
}

fn answer(scheduler: &Scheduler, call: Call<'_>, request: &JobRequest) -> Result<JobResponse> {
    let own = call.identity_below_admin()?;
    let owner = own.as_ref();
    let submitted = |(id, is_new)| JobResponse::Submitted { id, is_new };
    let job = |job| JobResponse::Job(Box::new(job));
    match request {
        JobRequest::Submit { spec, key } => {
            let dir = spec.rights.dir.as_ref().map(|dir| call.mounts.to_volume(&dir.0)).transpose()?;
            let (definition, files) = job_definition(scheduler, call, spec, dir.as_deref(), &[])?;
            scheduler.submit(&NewJob { key: key.clone(), ..NewJob::of(definition) }, &files).map(submitted)
        }
        JobRequest::List { state, before, limit } => {
            scheduler.list(owner, *state, *before, *limit).map(JobResponse::Jobs)
        }
        JobRequest::Show { id, wait_ms } => scheduler.show(*id, owner, Duration::from_millis(*wait_ms)).map(job),
        JobRequest::Output { id, attempt, offset } => {
            let job = scheduler.show(*id, owner, Duration::ZERO)?;
            let found = job.attempts.iter().rfind(|found| attempt.is_none_or(|number| found.number == number));
            let Some(found) = found else {
                return match attempt {
                    Some(number) => Err(refused!(NotFound, "job {id} has no attempt {number}")),
                    None => Ok(JobResponse::Output {
                        attempt: 0,
                        offset: 0,
                        bytes: Blob::default(),
                        is_complete: job.state.has_ended(),
                    }),
                };
            };
            let (offset, bytes) = scheduler.output(*id, found.number, *offset)?;
            Ok(JobResponse::Output {
                attempt: found.number,
                offset,
                bytes: Blob(bytes),
                is_complete: found.outcome.is_some(),
            })
        }
        JobRequest::Cancel { id } => scheduler.cancel(*id, owner).map(job),
        JobRequest::Retry { id } => scheduler.retry(*id, owner).map(job),
        JobRequest::Rerun { id, same_context } => scheduler.rerun(*id, owner, *same_context).map(submitted),
        JobRequest::Configure { change } => scheduler.configure(change).map(JobResponse::Settings),
        JobRequest::Take { worker, wait_ms } => {
            scheduler.take(worker, Duration::from_millis(*wait_ms)).map(JobResponse::Taken)
        }
        JobRequest::Prepare { ticket } => Ok(scheduler.prepared(ticket)),
        JobRequest::ReportUse { ticket, connections, limits_hit } => {
            Ok(JobResponse::MayContinue(scheduler.report_use(ticket, connections, limits_hit)))
        }
        JobRequest::Report { ticket, output, exit } => {
            Ok(JobResponse::MayContinue(scheduler.report(ticket, &output.0, exit.clone())))
        }
    }
}

/// Checks a job, and returns it with the bundles to store for it. Without other rights it may change `default_dir`,
/// a path from the volume's root. `variables` are those that its manifest can use.
pub(crate) fn job_definition(
    scheduler: &Scheduler,
    call: Call<'_>,
    spec: &JobSpec,
    default_dir: Option<&Path>,
    variables: &[&str],
) -> Result<(Definition, Vec<Bundle>)> {
    let JobSpec { priority, timeout_sec, retries, backoff_sec, .. } = *spec;
    if retries > MAX_RETRIES || !(1..=MAX_TIMEOUT_SEC).contains(&timeout_sec) || backoff_sec > MAX_TIMEOUT_SEC {
        return Err(invalid!("a job has at most {MAX_RETRIES} retries, and a timeout and a backoff of at most 30d"));
    }
    let (program, script) = Program::new(&spec.command)?;
    let pinned =
        spec.context.as_ref().map(|source| scheduler.contexts.pin(source, variables, call.mounts)).transpose()?;
    let rights = confinement(call, &spec.rights, default_dir.map(|dir| (Action::Write, dir)))?;
    let manifest = pinned.as_ref().map(Bundle::digest).transpose()?;
    let files = program.script.is_some().then_some(script).into_iter().chain(pinned).collect();
    let definition = Definition {
        program,
        rights,
        manifest,
        priority,
        timeout_sec,
        retries,
        backoff_sec,
        conflict_retries: 0,
        concurrency: None,
    };
    Ok((definition, files))
}
