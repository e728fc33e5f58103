//! Answers the requests about agents, their rules and the undo of their runs.

use nexus_kernel::util::cold::ColdSort;

use super::{AgentRegistry, Agents, Limits, Survey, UndoOptions, describe, store};
use crate::api::{Action, Request, Response, RightsSpec};
use crate::error::{Result, invalid};
use crate::parts::{Call, Dispatch, Route, done};
use crate::principal::{Principal, checked_name};

impl Dispatch for Agents {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let route = match request {
            Request::AddAgent { name, owner, scope, ttl_sec } => Route::change(move || {
                let owner = owner.as_ref().map_or_else(|| call.caller.identity(), |text| call.represented(text))?;
                self.add(name, &owner, &call.surveyed(call.limits(&owner, scope)?)?, *ttl_sec).map(done)
            }),
            Request::CheckRules { rights, on_branch } => {
                Route::query(move || check_rules(self, call, rights, *on_branch).map(Response::Names))
            }
            Request::ListAgents { name } => Route::query(move || {
                let (family, mut found) = (call.family()?, store::all(&mut self.db.read()?)?);
                found.cold_sort_by(|one, other| one.name.cmp(&other.name));
                if let Some(family) = family {
                    found.retain(|agent| family.contains(&format!("agent:{}", agent.name)));
                }
                if let Some(name) = name.as_deref().map(|name| checked_name("agent", name)).transpose()? {
                    found =
                        vec![found.into_iter().find(|agent| agent.name == name).ok_or_else(|| store::unknown(name))?];
                }
                Ok(Response::Agents(found.into_iter().map(|agent| describe(agent, self.db.clock())).collect()))
            }),
            Request::SetSuspended { name, suspended } => Route::change(move || {
                call.managed_agent(name)?;
                self.revision.change(|sql| {
                    let mut agent = store::require(sql, name)?;
                    agent.record.fence += u64::from(*suspended);
                    agent.record.is_suspended = *suspended;
                    store::put(sql, &agent).map(done)
                })
            }),
            Request::RemoveAgent { name } => Route::change(move || {
                call.managed_agent(name)?;
                self.revision.change(|sql| {
                    let agent = store::require(sql, name)?;
                    store::remove_dependents(sql, &agent.principal())?;
                    store::remove(sql, &agent).map(done)
                })
            }),
            Request::Heartbeat { name } => Route::query(move || {
                let named = name.as_ref().map(|name| call.represented(&format!("agent:{name}")));
                let Principal::Agent(name) = named.unwrap_or_else(|| call.caller.identity())? else {
                    return Err(invalid!("only an agent has a heartbeat").hint("name one"));
                };
                self.db.transact(|sql| store::require(sql, &name).and_then(|_| store::set_heartbeat(sql, &name)))?;
                Ok(Response::Done)
            }),
            Request::Undo { agent, last, dry_run } | Request::UndoPaths { agent, last, dry_run, .. } => {
                let paths = if let Request::UndoPaths { paths, .. } = request { Some(&paths[..]) } else { None };
                let options =
                    UndoOptions { agent, last: *last, point: None, dry_run: *dry_run, force: false, paths, part: None };
                Route::new(!dry_run, move || {
                    call.managed_agent(agent)?;
                    self.undo(&options, &|dir| call.require_subtree(dir, Action::Write), call.mounts)
                        .map(Response::Undone)
                })
            }
            _ => return None,
        };
        Some(route.needs(Agents::NAME))
    }
}

fn check_rules(agents: &Agents, call: Call<'_>, rights: &RightsSpec, on_branch: bool) -> Result<Vec<String>> {
    let Agents { host, tree, db, .. } = agents;
    let agent = rights.agent.as_deref().map(|name| store::named(&mut db.read()?, name)).transpose()?.flatten();
    if let Some(agent) = &agent {
        call.represented(&agent.principal().to_string())?;
    }
    let registered = agent.and_then(|agent| agent.record.limits);
    let mut scope = rights.scope.clone();
    if scope.read.is_empty() && scope.write.is_empty() && registered.is_none() {
        scope.write.extend(rights.dir.clone());
    }
    let viewpoint = call.viewpoint()?;
    let limits = Limits::new(&scope, &viewpoint, None, call.mounts)?.within(registered.as_ref());
    let mut warnings = Survey::new(&limits, &viewpoint, call.mounts)?.warnings(&viewpoint, &**host, on_branch)?;
    let zones = limits.anchors.iter().filter_map(|anchor| tree.zone_index(&anchor.dir.zone));
    if on_branch && zones.filter_map(|index| tree.zone(index).ok()).any(|zone| zone.is_offline()) {
        warnings.push("its zone is offline, so a job waits until `nexus-fuse zone status` shows it online".into());
    }
    Ok(warnings)
}
