//! Answers the requests about triggers.

use nexus_kernel::util::cold::ColdSort;

use super::{FileFilter, Schedule, Source, check_room, cron, files};
use crate::api::Bundle;
use crate::api::jobs::JobSpec;
use crate::api::triggers::{TriggerOptions, TriggerRequest, TriggerResponse, When};
use crate::error::{Result, invalid, refused};
use crate::parts::Call;
use crate::pattern::PathPattern;
use crate::principal::checked_name;
use crate::scheduler::{Definition, Scheduler, job_definition};

pub(crate) fn answer(scheduler: &Scheduler, call: Call<'_>, request: &TriggerRequest) -> Result<TriggerResponse> {
    let own = call.identity_below_admin()?;
    let (triggers, owner) = (&scheduler.triggers, own.as_ref());
    let add = |name: &str, when, spec, options: &TriggerOptions| {
        let name = checked_name("trigger", name)?;
        // First, because checking the job can register its agent.
        check_room(&mut call.parts.db.read()?, name, owner)?;
        let filter = FileFilter::new(options)?;
        let (mut source, (mut definition, files)) = trigger_parts(scheduler, call, when, spec)?;
        match &mut source {
            Source::Files { filter: stored, .. } => *stored = filter,
            Source::Cron(_) if filter == FileFilter::default() => {}
            Source::Cron(_) => return Err(invalid!("a schedule has no files to exclude or to wait for")),
        }
        definition.conflict_retries = options.conflict_retries;
        definition.concurrency = options.concurrency;
        triggers.add(name, owner, source, definition, &files, call.mounts).map(Box::new).map(TriggerResponse::Trigger)
    };
    match request {
        TriggerRequest::Add { name, when, spec } => add(name, when, spec, &TriggerOptions::default()),
        TriggerRequest::AddWith { name, when, spec, options } => add(name, when, spec, options),
        TriggerRequest::List => triggers.list(owner, call.mounts).map(TriggerResponse::Triggers),
        TriggerRequest::Remove { name } => {
            triggers.remove(checked_name("trigger", name)?, owner).map(|()| TriggerResponse::Done)
        }
    }
}

/// Checks what a trigger waits for, and its job.
fn trigger_parts(
    scheduler: &Scheduler,
    call: Call<'_>,
    when: &When,
    spec: &JobSpec,
) -> Result<(Source, (Definition, Vec<Bundle>))> {
    let (mut on, path) = match when {
        When::Files { on, .. } if on.is_empty() => return Err(invalid!("a trigger needs at least one event")),
        When::Files { on, path } => (on.clone(), path),
        When::Cron(cron) => {
            let source = Source::Cron(Schedule::checked(cron, call.parts.clock().now_sec())?);
            let dir = spec.rights.dir.as_ref().map(|dir| call.mounts.to_volume(&dir.0)).transpose()?;
            return Ok((source, job_definition(scheduler, call, spec, dir.as_deref(), &cron::VARIABLES)?));
        }
    };
    on.cold_sort();
    on.dedup();
    let pattern = PathPattern::new(path, &call.parts.tree, call.mounts)?;
    let base = pattern.matcher(&call.parts.tree)?.ok_or(nexus_kernel::Error::Stale)?.base;
    let found = call.viewpoint()?.resolve(&base, call.mounts).ok();
    let dir = base.parent().filter(|_| found.as_ref().is_some_and(|found| !found.inode.is_dir())).unwrap_or(&base);
    let job = job_definition(scheduler, call, spec, Some(dir), &files::VARIABLES)?;
    let viewpoint = call.parts.namespaces.task_viewpoint(&call.parts.tasks.task(&job.0.rights)?)?;
    if found.is_some() && viewpoint.resolve(&base, call.mounts).is_err() {
        let base = call.mounts.text(&base);
        return Err(refused!(PermissionDenied, "the trigger would never fire, because its job may not read {base}")
            .hint("give it that right"));
    }
    Ok((Source::Files { on, pattern, filter: FileFilter::default() }, job))
}
