//! Remembers which run a branch was made for, for as long as the branch exists.

use sea_query::ExprTrait;
use serde::{Deserialize, Serialize};

use super::Limits;
use crate::db::migrations::{table, text};
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Result, refused};
use crate::host::Host;
use crate::tasks::{Identity, Task};

const TABLE: &str = "run_branches";

#[derive(Serialize, Deserialize)]
struct Record {
    agent: Identity,
    limits: Limits,
}

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    sql.define(&table(TABLE, [text("node"), text("branch"), text("record")], &["node", "branch"]))
}

/// Records the run of a new branch, and forgets the branches that have been removed.
pub(super) fn record(sql: &mut Sql<'_>, host: &dyn Host, branch: &str, agent: Identity, limits: &Limits) -> Result<()> {
    let is_here = || column("node").eq(host.node());
    // In this order, every recorded branch that still exists is among the listed ones.
    let recorded = sql.rows(select(TABLE, &["branch"]).and_where(is_here()), Fields::text)?;
    let existing = host.branch_ids()?;
    for gone in recorded.iter().filter(|key| !existing.iter().any(|(_, id)| id.to_string() == **key)) {
        sql.delete(TABLE, is_here().and(column("branch").eq(gone)))?;
    }
    let (_, id) =
        existing.iter().find(|(name, _)| name == branch).ok_or_else(|| refused!(NotFound, "the branch is gone"))?;
    let row = [host.node(), id.to_string(), to_json(&Record { agent, limits: limits.clone() })?];
    sql.put(TABLE, &["node", "branch", "record"], 2, vec![row.map(Into::into).to_vec()])
}

/// Returns a task with the rights of the run that a branch was made for, if any.
pub(crate) fn author(sql: &mut Sql<'_>, host: &dyn Host, branch_id: u64) -> Result<Option<Task>> {
    let wanted = column("node").eq(host.node()).and(column("branch").eq(branch_id.to_string()));
    let found: Option<Record> = sql.row(select(TABLE, &["record"]).and_where(wanted), Fields::json)?;
    Ok(found.map(|Record { agent, limits }| Task { run: Some(limits), ..Task::new(agent) }))
}
