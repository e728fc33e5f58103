//! Answers the requests about triggers.

use nexus_kernel::util::cold::ColdSort;

use super::Services;
use crate::api::Bundle;
use crate::api::jobs::JobSpec;
use crate::api::triggers::{TriggerOptions, TriggerRequest, TriggerResponse, When};
use crate::error::{Result, invalid, refused};
use crate::host::MountMap;
use crate::pattern::PathPattern;
use crate::principal::{Caller, Principal, checked_name};
use crate::scheduler::Definition;
use crate::tasks::Identity;
use crate::triggers::{CRON_VARIABLES, FILE_VARIABLES, FileFilter, Schedule, Source, TriggerRegistry};

pub(super) fn answer(
    services: &Services,
    caller: &Caller,
    request: &TriggerRequest,
    mounts: &MountMap,
) -> Result<TriggerResponse> {
    let own = (!caller.is_admin()).then(|| Identity::of(&mut services.db.read()?, &caller.identity()?)).transpose()?;
    let (triggers, owner): (&dyn TriggerRegistry, _) = (&*services.scheduler.triggers, own.as_ref());
    let add = |name: &str, when, spec, options: &TriggerOptions| {
        // First, because checking the job can register its agent.
        triggers.check_room(checked_name("trigger", name)?, owner)?;
        let filter = FileFilter::new(options)?;
        let (mut source, (mut definition, files)) = trigger_parts(services, caller, when, spec, mounts)?;
        match &mut source {
            Source::Files { filter: stored, .. } => *stored = filter,
            Source::Cron(_) if filter == FileFilter::default() => {}
            Source::Cron(_) => return Err(invalid!("a schedule has no files to exclude or to wait for")),
        }
        definition.conflict_retries = options.conflict_retries;
        definition.concurrency = options.concurrency;
        let added = triggers.add(checked_name("trigger", name)?, owner, source, definition, &files, mounts);
        added.map(Box::new).map(TriggerResponse::Trigger)
    };
    match request {
        TriggerRequest::Add { name, when, spec } => add(name, when, spec, &TriggerOptions::default()),
        TriggerRequest::AddWith { name, when, spec, options } => add(name, when, spec, options),
        TriggerRequest::List => triggers.list(owner, mounts).map(TriggerResponse::Triggers),
        TriggerRequest::Remove { name } => {
            triggers.remove(checked_name("trigger", name)?, owner).map(|()| TriggerResponse::Done)
        }
    }
}

/// Checks what a trigger waits for, and its job.
fn trigger_parts(
    services: &Services,
    caller: &Caller,
    when: &When,
    spec: &JobSpec,
    mounts: &MountMap,
) -> Result<(Source, (Definition, Vec<Bundle>))> {
    let (mut on, path) = match when {
        When::Files { on, .. } if on.is_empty() => return Err(invalid!("a trigger needs at least one event")),
        When::Files { on, path } => (on.clone(), path),
        When::Cron(cron) => {
            let source = Source::Cron(Schedule::checked(cron, services.parts.clock().now_sec())?);
            let dir = spec.rights.dir.as_ref().map(|dir| mounts.to_volume(&dir.0)).transpose()?;
            return Ok((
                source,
                super::jobs::job_definition(services, caller, spec, dir.as_deref(), &CRON_VARIABLES, mounts)?,
            ));
        }
    };
    on.cold_sort();
    on.dedup();
    let pattern = PathPattern::new(path, &services.tree, mounts)?;
    let base = pattern.matcher(&services.tree)?.ok_or(nexus_kernel::Error::Stale)?.base;
    let adder = if caller.is_admin() { Principal::Owner } else { caller.identity()? };
    let found = services.namespaces.viewpoint(&adder)?.resolve(&base, mounts).ok();
    let dir = base.parent().filter(|_| found.as_ref().is_some_and(|found| !found.inode.is_dir())).unwrap_or(&base);
    let job = super::jobs::job_definition(services, caller, spec, Some(dir), &FILE_VARIABLES, mounts)?;
    let viewpoint = services.namespaces.task_viewpoint(&services.parts.tasks.task(&job.0.rights)?)?;
    if found.is_some() && viewpoint.resolve(&base, mounts).is_err() {
        let base = mounts.text(&base);
        return Err(refused!(PermissionDenied, "the trigger would never fire, because its job may not read {base}")
            .hint("give it that right"));
    }
    Ok((Source::Files { on, pattern, filter: FileFilter::default() }, job))
}
