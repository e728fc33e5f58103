//! Stores groups. Their members are ordinary tuples, `group:NAME#member@...`.

use std::collections::BTreeSet;

use nexus_rebac::{Object, Tuple, User};
use sea_query::ExprTrait;

use super::{Auth, users};
use crate::api::GroupInfo;
use crate::db::{Fields, Sql, column, select};
use crate::error::{Result, refused};
use crate::principal::checked_name;
use crate::rebac::tuples;

/// The longest chain of groups within groups.
const MAX_NESTING: usize = 16;
pub(super) const MEMBER: &str = "member";

/// Returns an existing group as an object.
pub(crate) fn require_group(sql: &mut Sql<'_>, name: &str) -> Result<Object> {
    let name = checked_name("group", name)?;
    let found = sql.row(select("user_groups", &["name"]).and_where(column("name").eq(name)), Fields::text)?;
    found.ok_or_else(|| refused!(NotFound, "there is no group {name:?}").hint("`nexus-fuse group add` adds one"))?;
    Ok(Object::new("group", name))
}

fn membership(sql: &mut Sql<'_>, group: &Object, member: &str) -> Result<Tuple> {
    let user = match member.starts_with("group:") {
        true => User::Userset(require_group(sql, member)?, MEMBER.into()),
        false => User::Object(Object::new("user", &users::require(sql, member)?.info.name)),
    };
    Ok(Tuple { object: group.clone(), relation: MEMBER.into(), user, condition: None })
}

/// Returns the groups at each distance from `group`: those within it, or with `upward`, those around it.
fn levels(sql: &mut Sql<'_>, group: &Object, upward: bool) -> Result<Vec<BTreeSet<Object>>> {
    let mut levels = vec![BTreeSet::from([group.clone()])];
    while let Some(level) = levels.last().filter(|level| !level.is_empty() && levels.len() <= MAX_NESTING + 1) {
        let mut next = BTreeSet::new();
        for group in level {
            let found = if upward { tuples::naming(sql, &[group.to_string()])? } else { tuples::on(sql, group)? };
            next.extend(found.into_iter().filter_map(|tuple| match tuple.user {
                User::Userset(inner, _) if tuple.object.kind == "group" => {
                    Some(if upward { tuple.object } else { inner })
                }
                _ => None,
            }));
        }
        levels.push(next);
    }
    levels.retain(|level| !level.is_empty());
    Ok(levels)
}

fn check_nesting(sql: &mut Sql<'_>, outer: &Object, inner: &Object) -> Result<()> {
    let below = levels(sql, inner, false)?;
    if below.iter().any(|level| level.contains(outer)) {
        return Err(refused!(
            InvalidState,
            "cannot add {inner} to {outer}: that would be a cycle, because {inner} includes {outer}"
        ));
    }
    if below.len() + levels(sql, outer, true)?.len() > MAX_NESTING {
        return Err(refused!(
            LimitExceeded,
            "cannot add {inner} to {outer}: groups can be nested at most {MAX_NESTING} deep"
        ));
    }
    Ok(())
}

impl Auth {
    pub(super) fn groups(&self) -> Result<Vec<GroupInfo>> {
        let mut sql = self.db.read()?;
        let names = BTreeSet::from_iter(sql.rows(&select("user_groups", &["name"]), Fields::text)?);
        let describe = |name: String| {
            let tuples = tuples::on(&mut sql, &Object::new("group", &name))?;
            let members =
                tuples.iter().filter(|tuple| tuple.relation == MEMBER).map(|tuple| tuples::subject_object(&tuple.user));
            Ok(GroupInfo { name, members: Vec::from_iter(BTreeSet::from_iter(members)) })
        };
        names.into_iter().map(describe).collect()
    }

    pub(super) fn add_members(&self, group: &str, members: &[String]) -> Result<()> {
        let group = Object::new("group", checked_name("group", group)?);
        self.revision.change(|sql| {
            sql.delete("user_groups", column("name").eq(&group.id))?;
            sql.insert("user_groups", &["name"], vec![vec![group.id.as_str().into()]])?;
            members.iter().try_for_each(|member| {
                let tuple = membership(sql, &group, member)?;
                if let User::Userset(inner, _) = &tuple.user {
                    check_nesting(sql, &group, inner)?;
                }
                tuples::put(sql, &[tuple])
            })
        })
    }

    pub(super) fn remove_members(&self, group: &str, members: &[String]) -> Result<()> {
        self.revision.change(|sql| {
            let group = require_group(sql, group)?;
            members.iter().try_for_each(|member| {
                let tuple = membership(sql, &group, member)?;
                let removed = tuples::remove(sql, &group, Some(MEMBER), &tuple.user)?;
                if removed > 0 {
                    Ok(())
                } else {
                    Err(refused!(NotFound, "{member:?} is not a direct member of {group}"))
                }
            })
        })
    }

    pub(super) fn remove_group(&self, group: &str) -> Result<()> {
        self.revision.change(|sql| {
            let group = require_group(sql, group)?;
            sql.delete("user_groups", column("name").eq(&group.id))?;
            sql.delete("tuples", column("object").eq(group.to_string()))?;
            sql.delete("tuples", column("subject_object").eq(group.to_string())).map(drop)
        })
    }
}
