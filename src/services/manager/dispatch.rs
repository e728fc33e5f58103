//! Answers requests: checks the caller's level, loads the service, carries the request out, and records it.

use std::path::Path;
use std::time::Duration;

use nexus_rebac::Tuple;

use super::{RunStart, Services, context, hooks, jobs, members, review, search, skills, triggers};
use crate::agents::{AgentRegistry, Agents, UndoOptions, store, tenures};
use crate::api::{Action, EventPage, LogFilter, Request, Response, TupleText, UserInfo};
use crate::auth::tokens::{self, TokenSpec};
use crate::auth::{Auth, users};
use crate::error::{Error, Result, invalid, refused};
use crate::event_log::FOLD_READS;
use crate::event_log::{AuditLog, Selection};
use crate::host::MountMap;
use crate::namespaces::Namespaces;
use crate::principal::{Caller, Principal, checked_name};
use crate::rebac::{Rebac, parse_condition, parse_grantee};
use crate::tree::FileKey;

/// The service that a request needs, and whether the request changes anything that the log should show.
fn classify(request: &Request) -> (Option<&'static str>, bool) {
    use Request::*;
    match request {
        ListServices | WhoAmI | ZoneMembers { .. } | Review { .. } => (None, false),
        Load { .. } | Unload { .. } | Call { .. } => (None, true),
        ListUsers | ListGroups | ListTokens { .. } | ListProviders => (Some(Auth::NAME), false),
        LimitTokens { max_ttl_sec } => (Some(Auth::NAME), max_ttl_sec.is_some()),
        MapGroups { new, .. } => (Some(Auth::NAME), new.is_some()),
        AddUser { .. } | ChangeUser { .. } | RemoveUser { .. } | CreateToken { .. } | RevokeToken { .. } => {
            (Some(Auth::NAME), true)
        }
        AddMembers { .. } | RemoveMembers { .. } | RemoveGroup { .. } | AddProvider { .. } | RemoveProvider { .. } => {
            (Some(Auth::NAME), true)
        }
        ListGrants { .. } | GetModel | Check { .. } | ListObjects { .. } | ListRelated { .. } => {
            (Some(Rebac::NAME), false)
        }
        Grant { .. } | Revoke { .. } | SetModel { .. } | WriteTuples { .. } => (Some(Rebac::NAME), true),
        ListAgents { .. } | Heartbeat { .. } | CheckRules { .. } => (Some(Agents::NAME), false),
        AddAgent { .. } | SetSuspended { .. } | RemoveAgent { .. } => (Some(Agents::NAME), true),
        Undo { dry_run, .. } | UndoPaths { dry_run, .. } => (Some(Agents::NAME), !dry_run),
        Why { .. } | RunWarnings { .. } | EndRun { .. } => (Some(Namespaces::NAME), false),
        StartRun { .. } | CreateBranchToken { .. } => (Some(Namespaces::NAME), true),
        Hooks { ask } => (Some(crate::hooks::NAME), ask.describe().1),
        Jobs { ask } => (Some(crate::scheduler::NAME), ask.describe().1),
        Triggers { ask } => (Some(crate::scheduler::NAME), ask.describe().1),
        Context { ask } => (Some(crate::context::NAME), ask.describe().1),
        Search { ask } => (Some(crate::search::NAME), ask.describe().1),
        // An agent, which cannot load a service, gets its skills on every node that shares the record store.
        Skills { ask } if !ask.describe().1 => (Some(Namespaces::NAME), false),
        Skills { .. } => (Some(crate::skills::NAME), true),
        ReadLog { .. } | LogEnd | VerifyLog => (Some(AuditLog::NAME), false),
        FoldReads { window_sec } => (Some(AuditLog::NAME), window_sec.is_some()),
        ConfigureLog { retention_sec, spool_events } => {
            (Some(AuditLog::NAME), retention_sec.or(*spool_events).is_some())
        }
    }
}

/// Describes a request for the log, as its operation and its arguments. None of them is secret.
fn describe(request: &Request) -> String {
    match request {
        Request::Hooks { ask } => return ask.describe().0,
        Request::Jobs { ask } => return ask.describe().0,
        Request::Triggers { ask } => return ask.describe().0,
        Request::Context { ask } => return ask.describe().0,
        Request::Search { ask } => return ask.describe().0,
        Request::Skills { ask } => return ask.describe().0,
        _ => {}
    }
    let serde_json::Value::Object(mut fields) = serde_json::to_value(request).unwrap_or_default() else {
        return String::new();
    };
    let op = fields.remove("op").and_then(|op| op.as_str().map(str::to_owned));
    let arguments = fields.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| format!("{name}={value}"));
    op.into_iter().chain(arguments).collect::<Vec<_>>().join(" ")
}

impl Services {
    /// Answers a request of `caller`, whose paths `mounts` translates.
    pub fn handle(&self, caller: &Caller, request: &Request, mounts: &MountMap) -> Result<Response> {
        self.handle_with_token(caller, None, request, mounts)
    }

    /// Answers as [`Services::handle`] does. `token` is the one that the caller was identified by. The tokens that the
    /// request makes for agents end when that one is revoked.
    pub fn handle_with_token(
        &self,
        caller: &Caller,
        token: Option<&str>,
        request: &Request,
        mounts: &MountMap,
    ) -> Result<Response> {
        let (service, is_change) = classify(request);
        let is_unload = matches!(request, Request::Unload { .. });
        let result = if caller.level < request.level() {
            Err(Error::Denied(format!("this needs the level {}, and you have {}", request.level(), caller.level)))
        } else {
            // Afterwards there may be no log.
            is_unload.then(|| self.record_command(caller, &describe(request), None));
            service
                .map_or(Ok(()), |name| self.load_for(caller, name))
                .and_then(|()| self.dispatch(caller, token.and_then(tokens::id_of), request, mounts))
        };
        match &result {
            Err(Error::Denied(reason)) => self.record_command(caller, &describe(request), Some(reason)),
            Ok(_) if is_change && !is_unload => self.record_command(caller, &describe(request), None),
            _ => {}
        }
        result
    }

    fn dispatch(
        &self,
        caller: &Caller,
        token_id: Option<&str>,
        request: &Request,
        mounts: &MountMap,
    ) -> Result<Response> {
        let (auth, rebac, agents, done) = (&self.auth, &self.rebac, &self.agents, |()| Response::Done);
        let owner_or_caller = |owner: &Option<String>| {
            owner.as_ref().map_or_else(|| caller.identity(), |text| self.represented(caller, text))
        };
        match request {
            Request::ListServices => Ok(Response::Services(self.list())),
            Request::Load { name } => self.load(name).map(Response::Names),
            Request::Unload { name } => self.unload(name).map(Response::Names),
            Request::ZoneMembers { query } => members::answer(self, caller, query, mounts).map(Response::Text),
            Request::Review { query } => review::answer(self, caller, query, mounts).map(Response::Text),
            Request::Call { name, command } => {
                let service = self
                    .registry
                    .get(name)
                    .ok_or_else(|| refused!(InvalidState, "the service {name:?} is not loaded"))?;
                service.command(command).map(Response::Text).map_err(|error| Error::from(error).context(name))
            }

            Request::WhoAmI => {
                Ok(Response::Identity { principal: caller.identity()?.to_string(), level: caller.level })
            }
            Request::AddUser { name, level, uid, oidc } => {
                auth.add_user(UserInfo { name: name.clone(), level: *level, uid: *uid, oidc: oidc.clone() }).map(done)
            }
            Request::ChangeUser { name, level, uid, oidc } => {
                auth.change_user(name, *level, *uid, oidc.clone()).map(done)
            }
            Request::RemoveUser { name } => auth.remove_user(name).map(done),
            Request::ListUsers => auth.users().map(Response::Users),
            Request::AddMembers { group, members } => auth.add_members(group, members).map(done),
            Request::RemoveMembers { group, members } => auth.remove_members(group, members).map(done),
            Request::RemoveGroup { group } => auth.remove_group(group).map(done),
            Request::ListGroups => auth.groups().map(Response::Groups),
            Request::CreateToken { principal, ttl_sec, label }
            | Request::CreateBranchToken { principal, ttl_sec, label, .. } => {
                let principal = self.represented(caller, principal)?;
                // Otherwise a token could outlive its expiry and its revocation in another.
                if !caller.is_admin() && principal == caller.identity()? {
                    return Err(Error::Denied("only an admin can create a token for you".into()));
                }
                // A token is of no use without a view, and an agent cannot load the service for that.
                if caller.is_admin() {
                    self.load_for_clients()?;
                }
                let limit = if caller.is_admin() { None } else { tokens::max_delegated_ttl_sec(&mut self.db.read()?)? };
                let ttl_sec = limit.map_or(*ttl_sec, |limit| limit.min(*ttl_sec));
                let spec = TokenSpec { principal: &principal, ttl_sec, label, branch: None, made_with: token_id };
                if let Request::CreateBranchToken { branch, .. } = request {
                    return self.create_branch_token(caller, branch, spec);
                }
                let (secret, token) = auth.create_token(spec)?;
                Ok(Response::NewToken { secret, token })
            }
            Request::LimitTokens { max_ttl_sec } => auth.limit_tokens(*max_ttl_sec).map(Response::TokenLimit),
            Request::ListTokens { principal } => {
                let only =
                    principal.as_ref().map(|text| self.represented(caller, text).map(|one| vec![one.to_string()]));
                let (wanted, mut tokens) = (only.transpose()?.or(self.family(caller)?), auth.tokens()?);
                tokens.retain(|token| wanted.as_ref().is_none_or(|wanted| wanted.contains(&token.principal)));
                Ok(Response::Tokens(tokens))
            }
            Request::RevokeToken { id } => {
                let (family, found) = (self.family(caller)?, auth.tokens()?.into_iter().find(|token| token.id == *id));
                // The id is not repeated, in case the whole token was given.
                let found = found.filter(|token| family.is_none_or(|family| family.contains(&token.principal)));
                let found = found.ok_or_else(|| {
                    refused!(NotFound, "there is no token with that id").hint("`nexus-fuse token ls` lists them")
                })?;
                auth.revoke_token(&found.id).map(done)
            }
            Request::AddProvider { provider } => auth.add_provider(provider).map(done),
            Request::RemoveProvider { name } => auth.remove_provider(name).map(done),
            Request::MapGroups { provider, new } => {
                auth.provider_groups().mapping(provider, new.as_ref()).map(Response::GroupMapping)
            }
            Request::ListProviders => auth.providers().map(Response::Providers),

            Request::Grant { user, relation, path, condition } => {
                let (object, _) = self.file(caller, path, Action::Share, mounts)?;
                let (user, condition) = (parse_grantee(user)?, parse_condition(condition.as_ref())?);
                rebac.write(vec![Tuple { object, relation: relation.clone(), user, condition }], &[]).map(done)
            }
            Request::Revoke { user, relation, path } => {
                let (object, _) = self.file(caller, path, Action::Share, mounts)?;
                rebac.write(Vec::new(), &[(object, relation.clone(), parse_grantee(user)?)]).map(done)
            }
            Request::ListGrants { path } => {
                self.grants(&self.file(caller, path, Action::Read, mounts)?.1, mounts).map(Response::Grants)
            }
            Request::Why { principal, action, path } => {
                let (principal, path) = (self.represented(caller, principal)?, mounts.to_volume(&path.0)?);
                self.viewpoint(caller)?.resolve(&path, mounts)?;
                self.namespaces.viewpoint(&principal)?.why(rebac, *action, &path, mounts).map(Response::Verdict)
            }
            Request::GetModel => rebac.model_text(&mut self.db.read()?).map(Response::Text),
            Request::SetModel { text } => rebac.set_model(text.as_deref()).map(done),
            Request::WriteTuples { add, remove } => {
                let parse =
                    |texts: &[TupleText]| texts.iter().map(|text| self.tuple(text, mounts)).collect::<Result<Vec<_>>>();
                let remove = parse(remove)?.into_iter().map(|tuple| (tuple.object, Some(tuple.relation), tuple.user));
                rebac.write(parse(add)?, &remove.collect::<Vec<_>>()).map(done)
            }
            Request::Check { user, relation, object, context } => {
                let user = user.parse()?;
                let object = rebac.parse_object(object, mounts)?;
                rebac.check(&user, relation, &object, context.as_deref(), mounts).map(Response::Verdict)
            }
            Request::ListObjects { user, relation, kind, context } => {
                rebac.list_objects(&user.parse()?, relation, kind, context.as_deref(), mounts).map(Response::Names)
            }
            Request::ListRelated { object, relation, filter, context } => rebac
                .list_users(&rebac.parse_object(object, mounts)?, relation, filter, context.as_deref())
                .map(Response::Names),

            Request::AddAgent { name, owner, scope, ttl_sec } => {
                let owner = owner_or_caller(owner)?;
                let limits = self.surveyed(caller, self.limits(caller, &owner, scope, mounts)?, mounts)?;
                agents.add(name, &owner, &limits, *ttl_sec).map(done)
            }
            Request::CheckRules { rights, on_branch } => {
                self.check_rules(caller, rights, *on_branch, mounts).map(Response::Names)
            }
            Request::ListAgents { name } => {
                let (family, mut found) = (self.family(caller)?, agents.list()?);
                found.retain(|agent| {
                    family.as_ref().is_none_or(|family| family.contains(&format!("agent:{}", agent.name)))
                });
                let Some(name) = name.as_deref().map(|name| checked_name("agent", name)).transpose()? else {
                    return Ok(Response::Agents(found));
                };
                let found = found.into_iter().find(|agent| agent.name == name).ok_or_else(|| store::unknown(name))?;
                Ok(Response::Agents(vec![found]))
            }
            Request::SetSuspended { name, suspended } => {
                self.managed_agent(caller, name).and_then(|_| agents.set_suspended(name, *suspended)).map(done)
            }
            Request::RemoveAgent { name } => {
                self.managed_agent(caller, name).and_then(|_| agents.remove(name)).map(done)
            }
            Request::Heartbeat { name } => match name
                .as_ref()
                .map_or_else(|| caller.identity(), |name| self.represented(caller, &format!("agent:{name}")))?
            {
                Principal::Agent(name) => self
                    .db
                    .transact(|sql| store::require(sql, &name).and_then(|_| store::set_heartbeat(sql, &name)))
                    .map(done),
                _ => Err(invalid!("only an agent has a heartbeat").hint("name one")),
            },
            Request::StartRun { agent, owner, scope, branch, keep_sec } => {
                let (owner, branch) = (owner.as_deref(), branch.as_deref());
                let start = RunStart { agent, owner, scope, branch, keep_sec: *keep_sec, tracked: None };
                self.begin_run(caller, &start, mounts).map(|started| Response::Run(started.info))
            }
            Request::RunWarnings { agent, generation } => {
                agents.run_warnings(agent, *generation, mounts).map(Response::Names)
            }
            Request::EndRun { agent, generation } => self.namespaces.end_run(agent, *generation).map(done),
            Request::Undo { agent, last, dry_run } | Request::UndoPaths { agent, last, dry_run, .. } => {
                self.managed_agent(caller, agent)?;
                let paths = if let Request::UndoPaths { paths, .. } = request { Some(&paths[..]) } else { None };
                let options =
                    UndoOptions { agent, last: *last, point: None, dry_run: *dry_run, force: false, paths, part: None };
                let authorize = |dir| self.require_subtree(caller, dir, Action::Write);
                agents.undo(&options, &authorize, mounts).map(Response::Undone)
            }

            Request::ReadLog { filter, after, wait_ms } => self
                .read_log(caller, filter, *after, u64::MAX, Duration::from_millis(*wait_ms), mounts)
                .map(Response::Events),
            Request::Hooks { ask } => hooks::answer(self, caller, ask, mounts).map(Box::new).map(Response::Hooks),
            Request::Jobs { ask } => jobs::answer(self, caller, ask, mounts).map(Box::new).map(Response::Jobs),
            Request::Triggers { ask } => {
                triggers::answer(self, caller, ask, mounts).map(Box::new).map(Response::Triggers)
            }
            Request::Context { ask } => context::answer(self, caller, ask, mounts).map(Box::new).map(Response::Context),
            Request::Search { ask } => search::answer(self, caller, ask, mounts).map(Box::new).map(Response::Search),
            Request::Skills { ask } => skills::answer(self, caller, ask, mounts).map(Box::new).map(Response::Skills),
            Request::LogEnd => Ok(Response::Events(EventPage { next: self.log.end()?, ..EventPage::default() })),
            Request::FoldReads { window_sec } => {
                window_sec
                    .iter()
                    .try_for_each(|sec| self.parts.revision.change(|sql| sql.set_counter(FOLD_READS, *sec)))?;
                Ok(Response::FoldReads(self.db.read()?.counter(FOLD_READS)?.unwrap_or(0)))
            }
            Request::VerifyLog => self.log.verify().map(Response::Verified),
            Request::ConfigureLog { retention_sec, spool_events } => {
                self.log.configure(*retention_sec, *spool_events).map(Response::LogSettings)
            }
        }
    }

    fn tuple(&self, text: &TupleText, mounts: &MountMap) -> Result<Tuple> {
        let (object, condition) =
            (self.rebac.parse_object(&text.object, mounts)?, parse_condition(text.condition.as_ref())?);
        Ok(Tuple { object, relation: text.relation.clone(), user: parse_grantee(&text.user)?, condition })
    }

    /// Returns a page as [`Request::ReadLog`] does, which any caller may send, but reads nothing beyond `last_event`.
    pub fn read_log_until(
        &self,
        caller: &Caller,
        filter: &LogFilter,
        after: u64,
        last_event: u64,
        mounts: &MountMap,
    ) -> Result<EventPage> {
        self.load_for(caller, AuditLog::NAME)?;
        self.read_log(caller, filter, Some(after), last_event, Duration::ZERO, mounts)
    }

    pub(super) fn read_log(
        &self,
        caller: &Caller,
        filter: &LogFilter,
        after: Option<u64>,
        last_event: u64,
        wait: Duration,
        mounts: &MountMap,
    ) -> Result<EventPage> {
        let principal = filter.principal.as_deref().map(Principal::parse).transpose()?;
        // A misspelt name must not look like a clean record. A subscriber may be waiting for a new one.
        if let Some(principal) = principal.as_ref().filter(|_| after.is_none() && wait.is_zero())
            && !self.log.mentions(principal)?
            && (!filter.related || tenures::below(&mut self.db.read()?, principal)?.is_empty())
        {
            match principal {
                Principal::User(name) => drop(users::require(&mut self.db.read()?, name)?),
                Principal::Agent(name) => drop(store::require(&mut self.db.read()?, name)?),
                Principal::Owner => {}
            }
        }
        let agents = match &principal {
            Some(principal) if filter.related => tenures::below(&mut self.db.read()?, principal)?,
            _ => Vec::new(),
        };
        let principals = match principal {
            Some(agent @ Principal::Agent(_)) => store::family(&mut self.db.read()?, &agent)?,
            other => Vec::from_iter(other),
        };
        let view = (!caller.is_admin()).then(|| self.viewpoint(caller)).transpose()?;
        let shows =
            |key: &FileKey, path: &Path| view.as_ref().is_some_and(|view| view.could_read(key, path) == Ok(true));
        let selection = Selection {
            principals: principals.iter().map(Principal::to_string).collect(),
            agents,
            is_related_wanted: filter.related,
            ops: &filter.ops,
            since_sec: filter.since_sec,
            last_event,
            below: filter.path.as_ref().map(|path| mounts.to_volume(&path.0)).transpose()?,
            is_visible: view.is_some().then_some(&shows),
        };
        // A viewpoint does not follow revocations, so it must not outlive one for long.
        self.log.read(
            &selection,
            after,
            if view.is_some() { wait.min(Duration::from_millis(500)) } else { wait },
            mounts,
        )
    }
}
