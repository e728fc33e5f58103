//! Turns the rights that a caller asks for a command into their stored form.

use std::path::{Path, PathBuf};

use super::{Confinement, Identity, Task};
use crate::agents::{AgentRegistry, store};
use crate::api::{Action, RawPath, RightsSpec, Scope};
use crate::error::{Result, invalid, refused};
use crate::parts::{Call, Parts};
use crate::principal::{Principal, checked_name};

/// Where a command sees the volume if it was added by a client, whose paths start at the volume's root.
pub(crate) const DEFAULT_MOUNT_POINT: &str = "/mnt/nexus";

/// Checks the rights of a new command. Unless they name paths or a known agent, the command gets `default`: a right
/// on one directory, given from the volume's root. An unknown agent is registered with the command's scope.
pub(crate) fn confinement(call: Call<'_>, spec: &RightsSpec, default: Option<(Action, &Path)>) -> Result<Confinement> {
    let Call { parts, mounts, .. } = call;
    let agent = spec.agent.as_deref().map(|name| store::named(&mut parts.db.read()?, name).map(|found| (name, found)));
    let (agent, mut given) = (agent.transpose()?, spec.scope.clone());
    let registered = agent.as_ref().and_then(|(_, found)| found.as_ref());
    if given.read.is_empty() && given.write.is_empty() && registered.is_none() {
        let (action, dir) = default.ok_or_else(|| {
            invalid!("the command has no files")
                .hint("give --write, --read or a registered --agent, or start in the volume")
        })?;
        if action == Action::Read { &mut given.read } else { &mut given.write }.push(mounts.show(dir));
    }
    let adder = call.caller.identity()?;
    let limits = call.limits(&adder, &given)?;
    let limits = call.surveyed(limits.within(registered.and_then(|agent| agent.record.limits.as_ref())))?;
    let runs_as = match &agent {
        None => adder.clone(),
        Some((name, Some(_))) => call.represented(&format!("agent:{name}"))?,
        Some((name, None)) => {
            parts.agents.branch_dir(&limits)?;
            if parts.host.has_snapshots(&format!("agent:{}:", checked_name("agent", name)?))? {
                return Err(
                    refused!(AlreadyExists, "an agent {name:?} still has snapshots").hint("choose another name")
                );
            }
            // Another request may have registered it meanwhile.
            let added = parts.agents.add(name, &adder, &limits, None);
            call.represented(&format!("agent:{name}")).map_err(|error| added.err().unwrap_or(error))?
        }
    };

    let rooted =
        |paths: &[RawPath]| paths.iter().map(|path| mounts.to_volume(&path.0).map(RawPath)).collect::<Result<Vec<_>>>();
    let pattern = |text: &String| match text.starts_with('/') {
        true => mounts.to_volume(Path::new(text)).map(|path| path.display().to_string()),
        false => Ok(text.clone()),
    };
    let scope = Scope {
        read: rooted(&given.read)?,
        write: rooted(&given.write)?,
        hide: given.hide.iter().map(pattern).collect::<Result<_>>()?,
        read_only: given.read_only.iter().map(pattern).collect::<Result<_>>()?,
        ..given
    };
    let (root, mut sql) = (RawPath("/".into()), parts.db.read()?);
    let mut rights = Confinement {
        added_by: Identity::of(&mut sql, &adder)?,
        runs_as: Identity::of(&mut sql, &runs_as)?,
        scope,
        derived: limits.rules.into_iter().filter(|rule| rule.origin.is_some()).collect(),
        dir: root.clone(),
        zone: parts.tree.key(parts.tree.root())?.zone,
        zone_path: root.clone(),
        mount_point: RawPath(DEFAULT_MOUNT_POINT.into()),
        subdir: root,
    };
    let task = parts.tasks.task(&rights)?;
    let home = parts.tasks.writable_dir(&rights, &task)?.map(|dir| parts.tree.path(dir)).transpose()?;
    let first = || first_path(parts, &rights.scope, &runs_as).or(default.map(|(_, dir)| dir.to_owned()));
    let home = home.or_else(first).unwrap_or_else(|| "/".into());
    let own = parts.namespaces.task_viewpoint(&Task::new(rights.runs_as.clone()))?;
    if let Some(path) =
        rights.scope.read.iter().chain(&rights.scope.write).find(|path| own.resolve(&path.0, mounts).is_err())
    {
        let path = mounts.text(&path.0);
        return Err(refused!(PermissionDenied, "{runs_as} cannot see {path}, and flags only narrow its scope")
            .hint("see `nexus-fuse agent show`"));
    }
    // A working directory that the command cannot see is no error: it starts in its own files then.
    let viewpoint = parts.namespaces.task_viewpoint(&task)?;
    let dir = spec.dir.as_ref().and_then(|dir| mounts.to_volume(&dir.0).ok());
    rights.dir.0 = dir.filter(|dir| viewpoint.resolve(dir, mounts).is_ok()).unwrap_or_else(|| home.clone());
    let sites = Vec::from_iter(parts.tree.zone_sites()?.into_values());
    let site_of = |path: &Path| {
        sites.iter().filter(|site| path.starts_with(&site.path)).max_by_key(|site| site.path.as_os_str().len())
    };
    // On another node, a path outside the zone would name other files.
    let mut paths = rights.scope.read.iter().chain(&rights.scope.write);
    if let Some(site) = site_of(&home).filter(|site| paths.all(|path| path.0.starts_with(&site.path))) {
        (rights.zone, rights.zone_path.0) = (site.id, site.path.clone());
    }
    if let Some((point, dir)) = mounts.mount_of(&home).filter(|(point, _)| point != Path::new("/")) {
        (rights.mount_point.0, rights.subdir.0) = (point.clone(), dir.clone());
    }
    Ok(rights)
}

/// The first readable path of a scope, or else of the agent's own.
fn first_path(parts: &Parts, scope: &Scope, runs_as: &Principal) -> Option<PathBuf> {
    scope.read.first().map(|path| path.0.clone()).or_else(|| {
        let Principal::Agent(name) = runs_as else { return None };
        let agent = store::require(&mut parts.db.read().ok()?, name).ok()?;
        let anchor = agent.limits().next()?.anchors.first()?;
        parts.tree.path(parts.tree.candidates(&anchor.dir).pop()?).ok()
    })
}
