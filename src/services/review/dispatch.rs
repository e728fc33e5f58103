//! Answers a [`ReviewQuery`] or a [`MemberQuery`] for notices, with what its caller may know.

use super::{Sources, members, notices};
use crate::agents::store as agents;
use crate::api::{MemberQuery, Request, Response, Review, ReviewQuery};
use crate::auth::tokens;
use crate::db::{Stamp, to_json};
use crate::error::Result;
use crate::parts::{Call, Dispatch, Route};

impl Dispatch for Sources {
    fn route<'a>(&'a self, call: Call<'a>, request: &'a Request) -> Option<Route<'a>> {
        let text = |notices: Vec<String>| to_json(&notices).map(Response::Text);
        Some(match request {
            Request::Review { query } => Route::query(move || answer(self, call, query).map(Response::Text)),
            Request::ZoneMembers { query } if let MemberQuery::Notices { occasion, path } = &**query => {
                Route::query(move || text(members::notices(&self.hooks, call, *occasion, path)?))
            }
            Request::ZoneMembers { query } if let MemberQuery::OtherGrants { user, path } = &**query => {
                Route::query(move || text(members::other_grants(call, user, path)?))
            }
            _ => return None,
        })
    }
}

fn answer(sources: &Sources, call: Call<'_>, query: &ReviewQuery) -> Result<String> {
    // A volume that has used no service must not get a database for this.
    if !call.parts.host.has_records() {
        return match query {
            ReviewQuery::Rules | ReviewQuery::Tokens => to_json(&Review::default()),
            _ => to_json(&Vec::<String>::new()),
        };
    }
    let sql = &mut call.parts.db.read()?;
    let revision = Stamp::read(sql)?.revision;
    match query {
        ReviewQuery::Rules => {
            let items = sources.rules(call.identity_below_admin()?.as_ref())?;
            to_json(&Review { revision, items })
        }
        ReviewQuery::Tokens => to_json(&Review { revision, items: sources.tokens(call.family()?.as_deref())? }),
        ReviewQuery::Consequences { change } => to_json(&consequences(call, change)?),
        ReviewQuery::RemainingAccess { change } if call.caller.is_admin() => {
            to_json(&notices::remaining_access(sql, &call.parts.tree, change, call.mounts)?)
        }
        ReviewQuery::RemainingAccess { .. } => to_json(&Vec::<String>::new()),
        ReviewQuery::RestoredGrants { after_revision } => {
            let viewpoint = call.viewpoint()?;
            let may_see = |file| viewpoint.rights(file).is_ok_and(|rights| rights.read);
            to_json(&notices::restored_grants(sql, &call.parts.tree, *after_revision, &may_see, call.mounts)?)
        }
    }
}

/// A change that the caller may not make has none. The change itself is then refused.
fn consequences(call: Call<'_>, change: &Request) -> Result<Vec<String>> {
    let sql = &mut call.parts.db.read()?;
    match change {
        Request::RemoveUser { name } if call.caller.is_admin() => notices::removal(sql, name),
        Request::RemoveProvider { name } if call.caller.is_admin() => notices::provider_removal(sql, name),
        Request::RemoveAgent { name } => {
            let Ok(agent) = call.managed_agent(name) else { return Ok(Vec::new()) };
            let below = agents::family(sql, &agent)?.into_iter().filter(|member| *member != agent);
            Ok(below.map(|member| format!("{member} has ended with its owner")).collect())
        }
        Request::RevokeToken { id } => {
            let Some(token) = tokens::with_id(sql, id)? else { return Ok(Vec::new()) };
            if !call.acts_for(&token.info.principal)? {
                return Ok(Vec::new());
            }
            let mut found = notices::derived_tokens(sql, std::slice::from_ref(id))?;
            found.extend(notices::other_logins(sql, &token.info.principal)?);
            Ok(found)
        }
        _ => Ok(Vec::new()),
    }
}
