//! Stores hooks.

use std::cmp::Reverse;

use sea_query::ExprTrait;

use super::{Handler, Hook, observers};
use crate::api::Bundle;
use crate::db::migrations::{table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Result, refused};
use crate::principal::Principal;
use crate::tasks::{Identity, bundles};

const MAX_HOOKS: usize = 1000;
/// So that no user can take all.
const MAX_HOOKS_OF_USER: usize = 200;

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table("hooks", [text("name"), text("added_by"), text("record")], &["name"]))?;
    observers::create_tables(sql)
}

/// Returns all hooks, by phase and then in the order in which they run.
pub(crate) fn all(sql: &mut Sql<'_>) -> Result<Vec<Hook>> {
    let mut hooks: Vec<Hook> = sql.rows(&select("hooks", &["record"]), Fields::json)?;
    hooks.sort_by_cached_key(|hook| (hook.phase, Reverse(hook.priority), hook.name.clone()));
    Ok(hooks)
}

/// Another principal's hook gets the same error as one that does not exist.
pub(super) fn require(sql: &mut Sql<'_>, name: &str, owner: Option<&Identity>) -> Result<Hook> {
    let found: Option<Hook> = sql.row(select("hooks", &["record"]).and_where(column("name").eq(name)), Fields::json)?;
    let found = found.filter(|hook| hook.belongs_to(owner));
    found.ok_or_else(|| refused!(NotFound, "there is no hook {name:?}").hint("`nexus-fuse hook ls` lists them"))
}

pub(super) fn add(sql: &mut Sql<'_>, hook: &Hook, script: &Bundle) -> Result<()> {
    let (name, adder) = (&hook.name, &hook.added_by.name);
    let others = sql.rows(&select("hooks", &["name", "added_by"]), |row| Ok((row.text()?, row.text()?)))?;
    if others.iter().any(|(other, _)| other == name) {
        return Err(
            refused!(AlreadyExists, "there is a hook {name:?} already").hint("remove it first, or choose another name")
        );
    }
    let own = others.iter().filter(|(_, other)| other == adder).count();
    if others.len() >= MAX_HOOKS || own >= MAX_HOOKS_OF_USER && hook.added_by.principal()? != Principal::Owner {
        return Err(refused!(LimitExceeded, "there can be {MAX_HOOKS} hooks, and {MAX_HOOKS_OF_USER} of one user")
            .hint("remove one first"));
    }
    if matches!(&hook.handler, Handler::Command { program, .. } if program.script.is_some()) {
        bundles::store(sql, &hook.author(), script)?;
    }
    sql.insert("hooks", &["name", "added_by", "record"], vec![vec![name.into(), adder.into(), to_json(hook)?.into()]])
}

pub(super) fn remove(sql: &mut Sql<'_>, hook: &Hook) -> Result<()> {
    sql.delete("hooks", column("name").eq(&hook.name))?;
    bundles::release(sql, &hook.author())
}

/// Replaces the record of a hook.
pub(crate) fn update(sql: &mut Sql<'_>, hook: &Hook) -> Result<()> {
    let row = vec![hook.name.as_str().into(), hook.added_by.name.as_str().into(), to_json(hook)?.into()];
    sql.put("hooks", &["name", "added_by", "record"], 1, vec![row])
}

/// Sets [`Hook::is_left_by_admin`] on the hooks of an admin.
pub(crate) fn mark_left(sql: &mut Sql<'_>, admin: &Identity) -> Result<()> {
    for hook in all(sql)?.into_iter().filter(|hook| hook.added_by == *admin) {
        update(sql, &Hook { is_left_by_admin: true, ..hook })?;
    }
    Ok(())
}
