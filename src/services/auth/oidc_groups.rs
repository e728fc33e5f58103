//! Makes the memberships of a provider's users follow a claim of their tokens.

use std::collections::BTreeSet;

use nexus_kernel::util::cold::ColdCollect;
use nexus_rebac::{Object, Tuple, User as Subject};
use sea_query::ExprTrait;
use serde_json::Value;

use super::groups::MEMBER;
use super::users::{self, User};
use super::{Auth, oidc, require_group};
use crate::api::{GroupMapping, OidcIdentity};
use crate::db::migrations::{table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Result, invalid};
use crate::rebac::tuples;

const TABLE: &str = "provider_groups";
const MISSING_CLAIM: &str = "groups_claim_missing:";

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(table(TABLE, [text("provider"), text("record")], &["provider"]).if_not_exists())
}

pub(crate) fn load(sql: &mut Sql<'_>, provider: &str) -> Result<GroupMapping> {
    Ok(sql
        .row(select(TABLE, &["record"]).and_where(column("provider").eq(provider)), Fields::json)?
        .unwrap_or_default())
}

/// The providers whose mappings name a group.
pub(crate) fn providers_of(sql: &mut Sql<'_>, group: &str) -> Result<Vec<String>> {
    let parse = |row: &mut Fields| Ok((row.text()?, row.json::<GroupMapping>()?));
    let mut all = sql.rows(&select(TABLE, &["provider", "record"]), parse)?;
    all.retain(|(_, mapping)| mapping.groups.values().any(|mapped| mapped == group));
    Ok(all.into_iter().map(|(provider, _)| provider).collect())
}

/// Replaces a mapping. The provider's users leave the groups that are no longer in it, since no token would take them out.
pub(super) fn store(sql: &mut Sql<'_>, provider: &str, mapping: &GroupMapping) -> Result<()> {
    let old = load(sql, provider)?;
    let dropped: Vec<_> = old.groups.values().filter(|old| !mapping.groups.values().any(|new| new == *old)).collect();
    for user in users::all(sql)? {
        if user.info.oidc.as_ref().is_some_and(|identity| identity.provider == provider) {
            dropped.iter().try_for_each(|group| set_member(sql, group, &user, false))?;
            forget_missing_claim(sql, &user)?;
        }
    }
    sql.put(TABLE, &["provider", "record"], 1, vec![vec![provider.into(), to_json(mapping)?.into()]])
}

fn set_member(sql: &mut Sql<'_>, group: &str, user: &User, is_member: bool) -> Result<()> {
    let object = Object::new("group", group);
    let user = Subject::Object(Object::new("user", &user.info.name));
    if is_member {
        tuples::put(sql, &[Tuple { object, relation: MEMBER.into(), user, condition: None }])
    } else {
        tuples::remove(sql, &object, Some(MEMBER), &user).map(drop)
    }
}

/// The counter that is set while the last token of a user, which took her out of groups, has lacked their claim.
fn missing_claim(user: &User) -> String {
    format!("{MISSING_CLAIM}{}", user.id)
}

pub(super) fn forget_missing_claim(sql: &mut Sql<'_>, user: &User) -> Result<()> {
    sql.remove_counter(&missing_claim(user))
}

/// Returns a warning for each user who has left groups because her tokens lack the claim.
pub(crate) fn missing_claim_warnings(sql: &mut Sql<'_>) -> Result<Vec<String>> {
    let is_mark = column("name").like(format!("{MISSING_CLAIM}%"));
    let marks = sql.rows(select("counters", &["name"]).and_where(is_mark), Fields::text)?;
    let mut warnings = Vec::new();
    if marks.is_empty() {
        return Ok(warnings);
    }
    for user in users::all(sql)?.iter().filter(|user| marks.contains(&missing_claim(user))) {
        let Some(OidcIdentity { provider, .. }) = &user.info.oidc else { continue };
        warnings.push(format!(
            "user:{} has left the mapped groups, because the last token of {provider} lacks the claim {:?}: have the provider \
             send it. If that is meant, repeat `nexus-fuse oidc groups {provider} ...` to end this warning",
            user.info.name,
            load(sql, provider)?.claim
        ));
    }
    Ok(warnings)
}

/// A name that the token does not have is tried as a path, such as `realm_access.roles`.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    claims.get(name).or_else(|| name.split('.').try_fold(claims, |value, key| value.get(key)))
}

fn values<'a>(claims: &'a Value, name: &str) -> Vec<&'a str> {
    match claim(claims, name) {
        Some(Value::Array(values)) => values.iter().filter_map(Value::as_str).collect(),
        other => other.and_then(Value::as_str).into_iter().collect(),
    }
}

/// Returns the existing groups that the user must join (`true`) or leave to agree with the claims.
fn differences(sql: &mut Sql<'_>, mapping: &GroupMapping, user: &User, claims: &Value) -> Result<Vec<(String, bool)>> {
    let wanted: BTreeSet<_> =
        values(claims, &mapping.claim).iter().filter_map(|value| mapping.groups.get(*value)).cold_collect();
    let held = tuples::naming(sql, &[Object::new("user", &user.info.name).to_string()])?;
    let is_member =
        |group: &str| held.iter().any(|tuple| tuple.relation == MEMBER && tuple.object == Object::new("group", group));
    let mut groups = sql.rows(&select("user_groups", &["name"]), Fields::text)?;
    groups.retain(|group| {
        mapping.groups.values().any(|mapped| mapped == group) && is_member(group) != wanted.contains(group)
    });
    Ok(groups.into_iter().map(|group| (group.clone(), wanted.contains(&group))).collect())
}

/// The mappings of the providers' groups.
pub(crate) struct ProviderGroups<'a>(pub(super) &'a Auth);

impl ProviderGroups<'_> {
    /// Returns a provider's mapping, after replacing it with `new`.
    pub(super) fn mapping(&self, provider: &str, new: Option<&GroupMapping>) -> Result<GroupMapping> {
        oidc::require_provider(&mut self.0.db.read()?, provider)?;
        if let Some(new) = new {
            if new.claim.is_empty() && !new.groups.is_empty() {
                return Err(invalid!("a mapping of groups needs the name of a claim"));
            }
            self.0.revision.change(|sql| {
                let mut new = new.clone();
                for group in new.groups.values_mut() {
                    *group = require_group(sql, group)?.id;
                }
                store(sql, provider, &new)
            })?;
        }
        load(&mut self.0.db.read()?, provider)
    }

    /// Sets the user's memberships in the mapped groups as the claims of a verified token say. Only the newest token that
    /// was seen counts, so that an older one cannot bring a membership back.
    pub(super) fn follow(&self, provider: &str, user: &User, claims: &Value) -> Result<()> {
        let mapping = load(&mut self.0.db.read()?, provider)?;
        if mapping.groups.is_empty() {
            return Ok(());
        }
        let issued = ["iat", "exp"].iter().find_map(|name| claims.get(name)?.as_f64()).unwrap_or_default() as u64;
        let counter = format!("groups_claimed:{}", user.id);
        let newest = self.0.db.read()?.counter(&counter)?.unwrap_or(0);
        if issued < newest {
            return Ok(());
        }
        let update = |sql: &mut Sql<'_>| {
            if sql.counter(&counter)?.is_some_and(|newest| issued < newest) {
                return Ok(Vec::new());
            }
            sql.set_counter(&counter, issued)?;
            let mapping = load(sql, provider)?;
            let changes = differences(sql, &mapping, user, claims)?;
            if claim(claims, &mapping.claim).is_some() {
                forget_missing_claim(sql, user)?;
            } else if !changes.is_empty() {
                // Providers also leave the claim out for users who have never had a group.
                sql.set_counter(&missing_claim(user), 1)?;
            }
            Ok(changes)
        };
        if differences(&mut self.0.db.read()?, &mapping, user, claims)?.is_empty() {
            return if issued > newest { self.0.db.transact(update).map(drop) } else { Ok(()) };
        }
        let changed = self.0.revision.change(|sql| {
            let changed = update(sql)?;
            changed.iter().try_for_each(|(group, joins)| set_member(sql, group, user, *joins)).map(|()| changed)
        })?;
        for (group, joins) in changed {
            let change = if joins { "joins" } else { "leaves" };
            let detail = format!("{change} group:{group}, as the token of {provider} says");
            self.0.log.note_action(&format!("user:{}", user.info.name), "admin", detail);
        }
        Ok(())
    }
}
