//! Finds out whether the command of a hook or trigger can still start, and still see the path that it is about.
//!
//! Grants and scopes follow a directory when it moves, and the path of a rule stays. After `mv inbox old; mkdir inbox`, a
//! trigger watches the new directory while its agent sees only the old one.

use std::path::Path;

use super::{Confinement, Identity, Task};
use crate::agents::store as agents;
use crate::api::Level;
use crate::error::{Error, Result};
use crate::host::MountMap;
use crate::namespaces::Viewpoint;
use crate::parts::Parts;
use crate::principal::Principal;

/// The reason of a rule whose files are on other nodes only.
pub(crate) const ZONE_NOT_SHOWN: &str = "this node does not show its zone";

/// The reason of a rule whose path is outside what `whose` may see.
pub(crate) fn outside(whose: &str) -> String {
    format!(
        "its path is outside the scope of {whose}. Scopes and grants follow a directory that is moved or deleted, and the \
         paths of rules do not. Bring the directory back, or grant access to this one and add the rule again"
    )
}

/// Says what keeps a command from starting, or from seeing `path`.
pub(crate) fn obstacle(parts: &Parts, rights: &Confinement, path: Option<&Path>) -> Result<Option<String>> {
    let check = || {
        if parts.tasks.adder(&rights.added_by)?.0.level < Level::Operator {
            return Ok(Some(format!("{} no longer has the level operator", rights.added_by.name)));
        }
        // Names the agent if it has been removed, suspended or has expired.
        parts.tasks.adder(&rights.runs_as)?;
        let viewpoint = parts.namespaces.task_viewpoint(&parts.tasks.task(rights)?)?;
        match path {
            Some(path) if !sees(parts, &viewpoint, path)? => Ok(Some(outside(&rights.runs_as.name))),
            _ => Ok(None),
        }
    };
    match check() {
        Err(error @ Error::Store(_)) => Err(error),
        Err(Error::Denied(reason)) => Ok(Some(reason)),
        Err(error) => Ok(Some(format!("its command cannot start: {error}"))),
        found => found,
    }
}

/// Whether a principal is an agent with a scope of its own, and that does not have `path`.
pub(crate) fn has_left_scope(parts: &Parts, principal: &str, path: &Path) -> Result<bool> {
    let Ok(Principal::Agent(name)) = Principal::parse(principal) else { return Ok(false) };
    // An agent that runs have registered gets another scope with each.
    let found = agents::named(&mut parts.db.read()?, &name)?.filter(|agent| agent.record.limits.is_some());
    let Some(agent) = found else { return Ok(false) };
    let task = Task::new(Identity { name: principal.to_owned(), id: agent.record.id });
    match parts.namespaces.task_viewpoint(&task) {
        Ok(viewpoint) => Ok(!sees(parts, &viewpoint, path)?),
        Err(error @ Error::Store(_)) => Err(error),
        // An agent that cannot act needs no guard.
        Err(_) => Ok(false),
    }
}

/// Whether a viewpoint shows a path, or would once that is created.
fn sees(parts: &Parts, viewpoint: &Viewpoint, path: &Path) -> Result<bool> {
    let existing = path.ancestors().find(|path| parts.tree.resolve(path).is_ok()).unwrap_or(path);
    match viewpoint.resolve(existing, &MountMap::identity()) {
        Ok(found) => Ok(existing == path || viewpoint.rights(found.node)?.read),
        Err(error @ Error::Store(_)) => Err(error),
        Err(_) => Ok(false),
    }
}
