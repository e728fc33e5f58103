//! Answers `why`, and the requests that start and end runs.

use super::{NamespaceManager, Namespaces, Viewpoint};
use crate::agents::{Limits, NewRun, Survey};
use crate::api::{Request, Response, RunInfo, Scope};
use crate::error::{Error, Result};
use crate::parts::{Call, Dispatch, Route};
use crate::principal::Principal;
use crate::tracked::Tracked;

impl Dispatch for Namespaces {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let mounts = call.mounts;
        let route = match request {
            Request::Why { principal, action, path } => Route::query(move || {
                let (principal, path) = (call.represented(principal)?, mounts.to_volume(&path.0)?);
                call.viewpoint()?.resolve(&path, mounts)?;
                self.viewpoint(&principal)?.why(&self.rebac, *action, &path, mounts).map(Response::Verdict)
            }),
            _ => return None,
        };
        Some(route.needs(Namespaces::NAME))
    }
}

/// A run to start: a new generation of an agent, which is registered if it is unknown. It gets snapshots of what it can
/// write, or a branch. A registered agent keeps its own limits, and `scope` may then be empty.
pub struct RunStart<'a> {
    /// The agent's name.
    pub agent: &'a str,
    /// For whom it works, if not for the caller.
    pub owner: Option<&'a str>,
    /// The run's own limits.
    pub scope: &'a Scope,
    /// The volume's branch that it works on.
    pub branch: Option<&'a str>,
    /// For how long it can be undone.
    pub keep_sec: u64,
    /// The directory of the host that it works in.
    pub tracked: Option<&'a Tracked>,
}

/// A run that is ready for its view.
pub struct StartedRun {
    /// Its generation and snapshots.
    pub info: RunInfo,
    /// About the rules in its tracked directory.
    pub warnings: Vec<String>,
}

/// Starts a run. Below admin, it must be of one of the caller's agents, and in the volume's live files.
pub(crate) fn begin_run(call: Call<'_>, start: &RunStart<'_>) -> Result<StartedRun> {
    call.load(Namespaces::NAME)?;
    if !call.caller.is_admin() && (start.tracked.is_some() || start.branch.is_some()) {
        return Err(Error::Denied("only an admin may start such a run".into()));
    }
    let (owner, limits) = call.owner_and_limits(start.agent, start.owner)?;
    let tree = call.parts.tree.clone().with_tracked(start.tracked.cloned());
    let viewpoint = if call.caller.is_admin() { Viewpoint::unlimited(tree) } else { call.viewpoint()? };
    let parent = matches!(owner, Principal::Agent(_)) && start.tracked.is_none();
    let parent = parent.then(|| call.parts.namespaces.viewpoint(&owner)).transpose()?;
    let mut limits = Limits::new(start.scope, &viewpoint, parent.as_ref(), call.mounts)?.within(limits.as_ref());
    let survey = Survey::new(&limits, &viewpoint, call.mounts)?;
    let warnings = start.tracked.map(|_| survey.warnings(&viewpoint, &*call.parts.host, true)).transpose()?;
    let derived = survey.into_rules()?;
    limits.rules.extend(derived);
    let RunStart { agent, branch, keep_sec, .. } = *start;
    let run = NewRun { agent, owner: &owner, limits, branch, keep_sec, is_tracked: start.tracked.is_some() };
    let info = call.parts.agents.start_run(&run, call.mounts)?;
    call.parts.namespaces.track(agent, start.tracked.cloned());
    Ok(StartedRun { info, warnings: warnings.unwrap_or_default() })
}
