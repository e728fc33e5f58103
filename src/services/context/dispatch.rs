//! Answers the requests about context manifests.

use super::Services;
use super::tasks::DEFAULT_MOUNT_POINT;
use crate::agents::store;
use crate::api::context::{ContextRequest, ContextResponse, ManifestSource, Reader};
use crate::api::{RawPath, Scope};
use crate::context::{ContextResolver, Manifest};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::{Caller, Principal};
use crate::tasks::{Confinement, Identity, Task};

pub(super) fn answer(
    services: &Services,
    caller: &Caller,
    request: &ContextRequest,
    mounts: &MountMap,
) -> Result<ContextResponse> {
    match request {
        ContextRequest::Check { manifest, variables } => {
            let names: Vec<_> = variables.iter().map(String::as_str).collect();
            services.contexts.pin(manifest, &names, mounts).map(|_| ContextResponse::Valid)
        }
        ContextRequest::Resolve { manifest: source, reader, snapshot, variables } => {
            let names: Vec<_> = variables.keys().map(String::as_str).collect();
            let manifest = Manifest::new(source, &names, mounts)?;
            let task = reading_task(services, caller, reader, mounts)?;
            let rights = reading_rights(services, caller, &task, source, mounts)?;
            let resolved =
                services.contexts.resolve_at(&manifest, &rights, &task, variables, snapshot.as_deref(), &|| true);
            resolved.map(ContextResponse::Resolved)
        }
    }
}

fn reading_task(services: &Services, caller: &Caller, reader: &Reader, mounts: &MountMap) -> Result<Task> {
    let task_of = |principal: &Principal| Identity::of(&mut services.db.read()?, principal).map(Task::new);
    let (name, owner, scope) = match reader {
        Reader::Caller => return task_of(&caller.identity()?),
        Reader::Agent(name) => return task_of(&services.represented(caller, &format!("agent:{name}"))?),
        Reader::Run { agent, owner, scope } => (agent, owner, scope),
    };
    let owner = owner.as_ref().map(|text| services.represented(caller, text)).transpose()?;
    let (owner, limits) = services.run_limits(caller, name, owner, scope, mounts)?;
    let (agent, known) = (Principal::Agent(name.clone()), store::named(&mut services.db.read()?, name)?);
    if let Some(known) = &known {
        known.check_active(services.db.clock())?;
    }
    // The run has not started, so that a failure fences nobody. Until then, an agent that is not registered does
    // not exist, or has the limits of its last run. Its owner with the new limits has the rights that it will have.
    let is_registered = known.is_some_and(|known| known.record.limits.is_some());
    let mut task = task_of(if is_registered { &agent } else { &owner })?;
    if let (false, Principal::Agent(owner)) = (is_registered, &owner) {
        task.limits.extend(store::require(&mut services.db.read()?, owner)?.limits().cloned());
    }
    task.limits.push(limits);
    Ok(Task { author: Some(agent.to_string()), ..task })
}

/// Commands see the volume where the caller does, as those of a job do.
fn reading_rights(
    services: &Services,
    caller: &Caller,
    task: &Task,
    source: &ManifestSource,
    mounts: &MountMap,
) -> Result<Confinement> {
    let root = RawPath("/".into());
    let written = source.sources.iter().flat_map(|source| &source.paths).map(|path| path.value.as_ref());
    let mut paths = written.chain(source.base.iter().map(|base| &*base.0));
    let home = paths.find_map(|path| mounts.to_volume(path).ok()).unwrap_or_else(|| root.0.clone());
    let mount = mounts.mount_of(&home).filter(|(point, _)| *point != root.0).cloned();
    let (point, dir) = mount.unwrap_or_else(|| (DEFAULT_MOUNT_POINT.into(), root.0.clone()));
    Ok(Confinement {
        added_by: Identity::of(&mut services.db.read()?, &caller.identity()?)?,
        runs_as: task.identity.clone(),
        scope: Scope::default(),
        derived: Vec::new(),
        dir: root.clone(),
        zone: services.tree.key(services.tree.root())?.zone,
        zone_path: root,
        mount_point: RawPath(point),
        subdir: RawPath(dir),
    })
}
