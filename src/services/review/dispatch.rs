//! Answers a [`ReviewQuery`], with what its caller may know.

use super::Services;
use crate::agents::store as agents;
use crate::api::{Request, Review, ReviewQuery};
use crate::auth::tokens;
use crate::db::{Stamp, to_json};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::Caller;
use crate::review::notices;
use crate::tasks::Identity;

pub(super) fn answer(services: &Services, caller: &Caller, query: &ReviewQuery, mounts: &MountMap) -> Result<String> {
    // A volume that has used no service must not get a database for this.
    if !services.host.has_records() {
        return match query {
            ReviewQuery::Rules | ReviewQuery::Tokens => to_json(&Review::default()),
            _ => to_json(&Vec::<String>::new()),
        };
    }
    let sources = &services.reviewer.sources;
    let sql = &mut services.db.read()?;
    let revision = Stamp::read(sql)?.revision;
    match query {
        ReviewQuery::Rules => {
            let own = if caller.is_admin() { None } else { Some(Identity::of(sql, &caller.identity()?)?) };
            to_json(&Review { revision, items: sources.rules(own.as_ref())? })
        }
        ReviewQuery::Tokens => {
            to_json(&Review { revision, items: sources.tokens(services.family(caller)?.as_deref())? })
        }
        ReviewQuery::Consequences { change } => to_json(&consequences(services, caller, change)?),
        ReviewQuery::RemainingAccess { change } if caller.is_admin() => {
            to_json(&notices::remaining_access(sql, &services.tree, change, mounts)?)
        }
        ReviewQuery::RemainingAccess { .. } => to_json(&Vec::<String>::new()),
        ReviewQuery::RestoredGrants { after_revision } => {
            let viewpoint = services.viewpoint(caller)?;
            let may_see = |file| viewpoint.rights(file).is_ok_and(|rights| rights.read);
            to_json(&notices::restored_grants(sql, &services.tree, *after_revision, &may_see, mounts)?)
        }
    }
}

/// A change that the caller may not make has none. The change itself is then refused.
fn consequences(services: &Services, caller: &Caller, change: &Request) -> Result<Vec<String>> {
    let sql = &mut services.db.read()?;
    match change {
        Request::RemoveUser { name } if caller.is_admin() => notices::removal(sql, name),
        Request::RemoveProvider { name } if caller.is_admin() => notices::provider_removal(sql, name),
        Request::RemoveAgent { name } => {
            let Ok(agent) = services.managed_agent(caller, name) else { return Ok(Vec::new()) };
            let below = agents::family(sql, &agent)?.into_iter().filter(|member| *member != agent);
            Ok(below.map(|member| format!("{member} has ended with its owner")).collect())
        }
        Request::RevokeToken { id } => {
            let Some(token) = tokens::with_id(sql, id)? else { return Ok(Vec::new()) };
            if !services.acts_for(caller, &token.info.principal)? {
                return Ok(Vec::new());
            }
            let mut found = notices::derived_tokens(sql, std::slice::from_ref(id))?;
            found.extend(notices::other_logins(sql, &token.info.principal)?);
            Ok(found)
        }
        _ => Ok(Vec::new()),
    }
}
