//! Remembers whose a removed agent was, for as long as the audit log has its events. Its name may be somebody else's since.

use sea_query::ExprTrait;

use super::store::{self, Agent};
use crate::db::migrations::{number, table, text};
use crate::db::{Fields, Sql, column, select};
use crate::error::Result;
use crate::principal::Principal;

const TABLE: &str = "removed_agents";
const COLUMNS: [&str; 4] = ["owner", "principal", "from_ns", "until_ns"];

/// The time in which one agent had a name.
pub(crate) struct Tenure {
    pub principal: String,
    pub from_ns: i64,
    pub until_ns: i64,
}

impl Tenure {
    pub(crate) fn covers(&self, principal: &str, time_ns: i64) -> bool {
        self.principal == principal && (self.from_ns..=self.until_ns).contains(&time_ns)
    }

    fn overlaps(&self, other: &Tenure) -> bool {
        self.from_ns <= other.until_ns && other.from_ns <= self.until_ns
    }
}

pub(crate) fn create_tables(sql: &mut Sql<'_>) -> Result<()> {
    let columns = [text("owner"), text("principal"), number("from_ns"), number("until_ns")];
    sql.define(table(TABLE, columns, &["owner", "principal", "from_ns"]).if_not_exists())
}

/// Notes that an agent is being removed.
pub(super) fn end(sql: &mut Sql<'_>, agent: &Agent) -> Result<()> {
    let (owner, principal) = (agent.owner.to_string(), agent.principal().to_string());
    let row = vec![owner.into(), principal.into(), agent.record.id.into(), sql.clock().now_ns().into()];
    sql.put(TABLE, &COLUMNS, 3, vec![row])
}

/// Forgets the agents that were removed before a time.
pub(crate) fn remove_old(sql: &mut Sql<'_>, before_ns: i64) -> Result<()> {
    sql.delete(TABLE, column("until_ns").lt(before_ns)).map(drop)
}

/// Returns the present and the removed agents of all who have had the name of a principal, with their sub-agents.
pub(crate) fn below(sql: &mut Sql<'_>, principal: &Principal) -> Result<Vec<Tenure>> {
    let parse = |row: &mut Fields| Ok(Tenure { principal: row.text()?, from_ns: row.int()?, until_ns: row.int()? });
    let mut level = vec![Tenure { principal: principal.to_string(), from_ns: i64::MIN, until_ns: i64::MAX }];
    let mut found = Vec::new();
    for depth in 0..=store::MAX_CHAIN {
        let mut next = Vec::new();
        for owner in &level {
            let mut query = select(TABLE, &["principal", "from_ns", "until_ns"]);
            let mut owned = sql.rows(query.and_where(column("owner").eq(&owner.principal)), parse)?;
            for agent in store::owned_by(sql, &owner.principal)? {
                let principal = agent.principal().to_string();
                owned.push(Tenure { principal, from_ns: agent.record.id, until_ns: i64::MAX });
            }
            next.extend(owned.into_iter().filter(|tenure| tenure.overlaps(owner)));
        }
        let finished = std::mem::replace(&mut level, next);
        if depth > 0 {
            found.extend(finished);
        }
    }
    Ok(found)
}
