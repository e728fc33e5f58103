//! Answers the requests about context manifests.

use super::{ContextResolver, Contexts, Manifest, NAME};
use crate::agents::store;
use crate::api::context::{ContextRequest, ContextResponse, ManifestSource, Reader};
use crate::api::{RawPath, Request, Response, Scope};
use crate::error::Result;
use crate::parts::{Call, Dispatch, Route};
use crate::principal::Principal;
use crate::tasks::{Confinement, DEFAULT_MOUNT_POINT, Identity, Task};

impl Dispatch for Contexts {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let Request::Context { ask } = request else { return None };
        let answer = move || answer(self, call, ask).map(Box::new).map(Response::Context);
        Some(Route::new(ask.describe().1, answer).needs(NAME))
    }
}

fn answer(contexts: &Contexts, call: Call<'_>, request: &ContextRequest) -> Result<ContextResponse> {
    match request {
        ContextRequest::Check { manifest, variables } => {
            let names: Vec<_> = variables.iter().map(String::as_str).collect();
            contexts.pin(manifest, &names, call.mounts).map(|_| ContextResponse::Valid)
        }
        ContextRequest::Resolve { manifest: source, reader, snapshot, variables } => {
            let names: Vec<_> = variables.keys().map(String::as_str).collect();
            let manifest = Manifest::new(source, &names, call.mounts)?;
            let task = reading_task(call, reader)?;
            let rights = reading_rights(call, &task, source)?;
            let resolved = contexts.resolve_at(&manifest, &rights, &task, variables, snapshot.as_deref(), &|| true);
            resolved.map(ContextResponse::Resolved)
        }
    }
}

fn reading_task(call: Call<'_>, reader: &Reader) -> Result<Task> {
    let task_of = |principal: &Principal| Identity::of(&mut call.parts.db.read()?, principal).map(Task::new);
    let (name, owner, scope) = match reader {
        Reader::Caller => return task_of(&call.caller.identity()?),
        Reader::Agent(name) => return task_of(&call.represented(&format!("agent:{name}"))?),
        Reader::Run { agent, owner, scope } => (agent, owner, scope),
    };
    let (owner, registered) = call.owner_and_limits(name, owner.as_deref())?;
    let limits = call.surveyed(call.limits(&owner, scope)?.within(registered.as_ref()))?;
    let (agent, known) = (Principal::Agent(name.clone()), store::named(&mut call.parts.db.read()?, name)?);
    if let Some(known) = &known {
        known.check_active(call.parts.db.clock())?;
    }
    // The run has not started, so that a failure fences nobody. Until then, an agent that is not registered does
    // not exist, or has the limits of its last run. Its owner with the new limits has the rights that it will have.
    let is_registered = known.is_some_and(|known| known.record.limits.is_some());
    let mut task = task_of(if is_registered { &agent } else { &owner })?;
    if let (false, Principal::Agent(owner)) = (is_registered, &owner) {
        task.limits.extend(store::require(&mut call.parts.db.read()?, owner)?.limits().cloned());
    }
    task.limits.push(limits);
    Ok(Task { author: Some(agent.to_string()), ..task })
}

/// Commands see the volume where the caller does, as those of a job do.
fn reading_rights(call: Call<'_>, task: &Task, source: &ManifestSource) -> Result<Confinement> {
    let root = RawPath("/".into());
    let written = source.sources.iter().flat_map(|source| &source.paths).map(|path| path.value.as_ref());
    let mut paths = written.chain(source.base.iter().map(|base| &*base.0));
    let home = paths.find_map(|path| call.mounts.to_volume(path).ok()).unwrap_or_else(|| root.0.clone());
    let mount = call.mounts.mount_of(&home).filter(|(point, _)| *point != root.0).cloned();
    let (point, dir) = mount.unwrap_or_else(|| (DEFAULT_MOUNT_POINT.into(), root.0.clone()));
    Ok(Confinement {
        added_by: call.identity()?,
        runs_as: task.identity.clone(),
        scope: Scope::default(),
        derived: Vec::new(),
        dir: root.clone(),
        zone: call.parts.tree.key(call.parts.tree.root())?.zone,
        zone_path: root,
        mount_point: RawPath(point),
        subdir: RawPath(dir),
    })
}
