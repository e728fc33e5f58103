//! Answers the requests about users, groups, tokens and providers.

use super::tokens::{self, MAX_DELEGATED_TTL, MAX_TTL_SEC, TokenSpec};
use super::{Auth, oidc, users};
use crate::api::{Request, Response, UserInfo};
use crate::error::{Error, Result, refused};
use crate::host::MountMap;
use crate::namespaces::Namespaces;
use crate::parts::{Call, Dispatch, Route, done};

impl Dispatch for Auth {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let route = match request {
            Request::AddUser { name, level, uid, oidc } => Route::change(move || {
                self.add_user(UserInfo { name: name.clone(), level: *level, uid: *uid, oidc: oidc.clone() }).map(done)
            }),
            Request::ChangeUser { name, level, uid, oidc } => {
                Route::change(move || self.change_user(name, *level, *uid, oidc.clone()).map(done))
            }
            Request::RemoveUser { name } => Route::change(|| self.remove_user(name).map(done)),
            Request::ListUsers => Route::query(|| {
                Ok(Response::Users(users::all(&mut self.db.read()?)?.into_iter().map(|user| user.info).collect()))
            }),
            Request::AddMembers { group, members } => Route::change(|| self.add_members(group, members).map(done)),
            Request::RemoveMembers { group, members } => {
                Route::change(|| self.remove_members(group, members).map(done))
            }
            Request::RemoveGroup { group } => Route::change(|| self.remove_group(group).map(done)),
            Request::ListGroups => Route::query(|| self.groups().map(Response::Groups)),
            Request::CreateToken { principal, ttl_sec, label } => {
                Route::change(move || create_token(self, call, principal, *ttl_sec, label, None))
            }
            Request::CreateBranchToken { principal, ttl_sec, label, branch } => {
                let create = move || create_token(self, call, principal, *ttl_sec, label, Some(branch));
                return Some(Route::change(create).needs(Namespaces::NAME));
            }
            Request::LimitTokens { max_ttl_sec } => Route::new(max_ttl_sec.is_some(), || {
                if let Some(sec) = *max_ttl_sec {
                    self.db.transact(|sql| sql.set_counter(MAX_DELEGATED_TTL, sec.min(MAX_TTL_SEC)))?;
                }
                Ok(Response::TokenLimit(tokens::max_delegated_ttl_sec(&mut self.db.read()?)?.unwrap_or(0)))
            }),
            Request::ListTokens { principal } => Route::query(move || {
                let only = principal.as_ref().map(|text| call.represented(text).map(|one| vec![one.to_string()]));
                let (wanted, mut tokens) = (only.transpose()?.or(call.family()?), self.tokens()?);
                tokens.retain(|token| wanted.as_ref().is_none_or(|wanted| wanted.contains(&token.principal)));
                Ok(Response::Tokens(tokens))
            }),
            Request::RevokeToken { id } => Route::change(move || {
                let (family, found) = (call.family()?, self.tokens()?.into_iter().find(|token| token.id == *id));
                // The id is not repeated, in case the whole token was given.
                let found = found.filter(|token| family.is_none_or(|family| family.contains(&token.principal)));
                let found = found.ok_or_else(|| {
                    refused!(NotFound, "there is no token with that id").hint("`nexus-fuse token ls` lists them")
                })?;
                self.revision.change(|sql| tokens::revoke(sql, std::slice::from_ref(&found.id))).map(done)
            }),
            Request::AddProvider { provider } => Route::change(|| self.add_provider(provider).map(done)),
            Request::RemoveProvider { name } => Route::change(|| self.remove_provider(name).map(done)),
            Request::MapGroups { provider, new } => Route::new(new.is_some(), || {
                self.provider_groups().mapping(provider, new.as_ref()).map(Response::GroupMapping)
            }),
            Request::ListProviders => Route::query(|| oidc::providers(&mut self.db.read()?).map(Response::Providers)),
            _ => return None,
        };
        Some(route.needs(Auth::NAME))
    }
}

fn create_token(
    auth: &Auth,
    call: Call<'_>,
    principal: &str,
    ttl_sec: u64,
    label: &str,
    branch: Option<&str>,
) -> Result<Response> {
    let principal = call.represented(principal)?;
    // Otherwise a token could outlive its expiry and its revocation in another.
    if !call.caller.is_admin() && principal == call.caller.identity()? {
        return Err(Error::Denied("only an admin can create a token for you".into()));
    }
    // A token is of no use without a view, and an agent cannot load the service for that.
    if call.caller.is_admin() {
        [Auth::NAME, Namespaces::NAME].into_iter().try_for_each(|name| call.loader.ensure_loaded(name))?;
    }
    let limit = if call.caller.is_admin() { None } else { tokens::max_delegated_ttl_sec(&mut auth.db.read()?)? };
    let ttl_sec = limit.map_or(ttl_sec, |limit| limit.min(ttl_sec));
    let made_with = call.caller.token_id.as_deref();
    let spec = TokenSpec { principal: &principal, ttl_sec, label, branch: None, made_with };
    let new_token = |(secret, token)| Response::NewToken { secret, token };
    let Some(branch) = branch else { return auth.create_token(spec).map(new_token) };

    let path = call.parts.tree.path(call.readable_branch(branch)?)?;
    if call.parts.namespaces.viewpoint(&principal)?.resolve(&path, &MountMap::identity()).is_err() {
        return Err(refused!(PermissionDenied, "{principal} may see nothing of the directory of branch {branch:?}")
            .hint("a branch's token adds no rights: give it some there first with `nexus-fuse grant`, or name a new agent"));
    }
    let found = call.parts.host.branch_ids()?.into_iter().find(|(name, _)| name == branch);
    let (_, id) = found.ok_or_else(|| refused!(NotFound, "branch {branch:?} has been removed"))?;
    let label = if label.is_empty() { format!("branch {branch}") } else { format!("branch {branch}: {label}") };
    auth.create_token(TokenSpec { label: &label, branch: Some(id), ..spec }).map(new_token)
}
