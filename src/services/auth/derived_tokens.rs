//! Records with which token each token of an agent was made, so that revoking the one ends the other.
//!
//! An expiry is not passed on: an agent may be meant to outlast the login that set it up. The expired parent stays
//! listed, so that it can still be revoked.

use sea_query::{Expr, ExprTrait};

use crate::db::migrations::{table, text};
use crate::db::{Fields, Sql, column, select};
use crate::error::Result;

const TABLE: &str = "token_parents";

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(table(TABLE, [text("parent"), text("id")], &["parent", "id"]).if_not_exists())
}

pub(super) fn record(sql: &mut Sql<'_>, id: &str, parent: &str) -> Result<()> {
    sql.insert(TABLE, &["parent", "id"], vec![vec![parent.into(), id.into()]])
}

/// Returns the ids of the tokens that were made with any of these, directly or through others.
pub(crate) fn of(sql: &mut Sql<'_>, parents: &[String]) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let mut pending = parents.to_vec();
    while let Some(parent) = pending.pop() {
        let children = sql.rows(select(TABLE, &["id"]).and_where(column("parent").eq(parent)), Fields::text)?;
        pending.extend_from_slice(&children);
        found.extend(children);
    }
    Ok(found)
}

/// Forgets the tokens that are gone.
pub(super) fn prune(sql: &mut Sql<'_>) -> Result<()> {
    sql.delete(TABLE, column("id").not_in_subquery(select("tokens", &["id"]))).map(drop)
}

/// Selects the tokens with which no other was made.
pub(super) fn is_childless() -> Expr {
    column("id").not_in_subquery(select(TABLE, &["parent"]))
}
