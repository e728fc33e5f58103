//! Stores users.

use nexus_kernel::util::cold::ColdSort;
use sea_query::{Expr, ExprTrait};

use super::{Auth, oidc, oidc_groups};
use crate::agents::store as agents;
use crate::api::{Level, OidcIdentity, UserInfo};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Error, Result, invalid, refused};
use crate::hooks;
use crate::principal::{Principal, checked_name};
use crate::tasks::Identity;

const COLUMNS: [&str; 5] = ["name", "level", "uid", "oidc", "id"];

/// A stored user.
pub(crate) struct User {
    pub info: UserInfo,
    /// Tells the user from an earlier one of the same name.
    pub id: i64,
}

fn parse(row: &mut Fields) -> Result<User> {
    let (name, level) = (row.text()?, row.text()?.parse().map_err(Error::Invalid)?);
    let uid = row.optional(Fields::count)?.and_then(|uid| uid.try_into().ok());
    Ok(User { info: UserInfo { name, level, uid, oidc: row.optional(Fields::json)? }, id: row.int()? })
}

fn find(sql: &mut Sql<'_>, condition: Expr) -> Result<Option<User>> {
    sql.row(select("users", &COLUMNS).and_where(condition), parse)
}

pub(crate) fn named(sql: &mut Sql<'_>, name: &str) -> Result<Option<User>> {
    find(sql, column("name").eq(checked_name("user", name)?))
}

pub(crate) fn require(sql: &mut Sql<'_>, name: &str) -> Result<User> {
    named(sql, name)?.ok_or_else(|| match super::require_group(sql, name) {
        Ok(group) => refused!(NotFound, "there is no user {name:?}").hint(format!("for the group, write {group}")),
        Err(_) => refused!(NotFound, "there is no user {name:?}").hint("`nexus-fuse user add` adds one"),
    })
}

pub(super) fn with_uid(sql: &mut Sql<'_>, uid: u32) -> Result<Option<User>> {
    find(sql, column("uid").eq(uid))
}

pub(super) fn with_identity(sql: &mut Sql<'_>, identity: &OidcIdentity) -> Result<Option<User>> {
    find(sql, column("oidc").eq(to_json(identity)?))
}

pub(crate) fn all(sql: &mut Sql<'_>) -> Result<Vec<User>> {
    let mut users = sql.rows(&select("users", &COLUMNS), parse)?;
    users.cold_sort_by(|one, other| one.info.name.cmp(&other.info.name));
    Ok(users)
}

pub(super) fn put(sql: &mut Sql<'_>, User { info, id }: &User) -> Result<()> {
    let mut others = Vec::from_iter(info.uid.map(|uid| with_uid(sql, uid)).transpose()?.flatten());
    if let Some(identity) = &info.oidc {
        oidc::require_provider(sql, &identity.provider)?;
        others.extend(with_identity(sql, identity)?);
    }
    if let Some(other) = others.iter().find(|other| other.info.name != info.name) {
        return Err(refused!(AlreadyExists, "user {:?} has that uid or OIDC identity already", other.info.name));
    }
    let oidc = info.oidc.as_ref().map(to_json).transpose()?;
    let row =
        vec![info.name.as_str().into(), info.level.to_string().into(), info.uid.into(), oidc.into(), (*id).into()];
    sql.put("users", &COLUMNS, 1, vec![row])
}

/// Notes on the hooks of an admin who is about to leave, or to be demoted, that they must not lapse with her rights.
fn keep_guards(sql: &mut Sql<'_>, user: &User) -> Result<()> {
    if user.info.level != Level::Admin {
        return Ok(());
    }
    hooks::store::mark_left(sql, &Identity { name: Principal::User(user.info.name.clone()).to_string(), id: user.id })
}

impl Auth {
    pub(super) fn add_user(&self, info: UserInfo) -> Result<()> {
        let id = self.db.clock().now_ns();
        let user = User { info: UserInfo { name: checked_name("user", &info.name)?.to_owned(), ..info }, id };
        if user.info.name == Principal::Owner.to_string() {
            return Err(invalid!("the name \"owner\" stands for the volume's owner").hint("choose another"));
        }
        self.revision.change(|sql| match named(sql, &user.info.name)? {
            Some(_) => Err(refused!(AlreadyExists, "user {:?} already exists", user.info.name)),
            None => put(sql, &user),
        })
    }

    pub(super) fn change_user(
        &self,
        name: &str,
        level: Option<Level>,
        uid: Option<u32>,
        oidc: Option<OidcIdentity>,
    ) -> Result<()> {
        self.revision.change(|sql| {
            let user = require(sql, name)?;
            if level.is_some_and(|level| level < Level::Admin) {
                keep_guards(sql, &user)?;
            }
            let User { info, id } = user;
            let (level, uid, oidc) = (level.unwrap_or(info.level), uid.or(info.uid), oidc.clone().or(info.oidc));
            put(sql, &User { info: UserInfo { name: info.name, level, uid, oidc }, id })
        })
    }

    /// Removes a user with all that refers to it, so that a later user of that name starts with nothing.
    pub(super) fn remove_user(&self, name: &str) -> Result<()> {
        self.revision.change(|sql| {
            let user = require(sql, name)?;
            keep_guards(sql, &user)?;
            oidc_groups::forget_missing_claim(sql, &user)?;
            let name = user.info.name;
            sql.delete("users", column("name").eq(&name))?;
            let principal = Principal::User(name);
            sql.delete("tuples", column("subject_object").eq(principal.to_string()))?;
            agents::remove_dependents(sql, &principal)
        })
    }
}
