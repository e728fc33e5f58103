//! Stores agents.

use sea_query::{Expr, ExprTrait, Query};
use serde::{Deserialize, Serialize};

use super::scope::Limits;
use super::tenures;
use crate::auth::{derived_tokens, tokens};
use crate::clock::WallClock;
use crate::db::{Fields, Sql, column, select, to_json};
use crate::error::{Error, Result, refused};
use crate::principal::{Principal, checked_name};
use crate::tree::FileKey;

const COLUMNS: [&str; 4] = ["name", "owner", "record", "heartbeat"];
/// The longest chain of agents and sub-agents.
pub(super) const MAX_CHAIN: usize = 8;

/// A stored agent.
pub(crate) struct Agent {
    pub name: String,
    pub owner: Principal,
    pub record: Record,
    /// In seconds since 1970, or 0.
    pub heartbeat: i64,
}

/// The fields that no query selects by.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// When it was registered, in nanoseconds since 1970. It tells the agent from an earlier one of the same name.
    pub id: i64,
    pub generation: u64,
    /// Grows with each run and each suspension. A descriptor works only under the value that it was opened under.
    pub fence: u64,
    pub is_suspended: bool,
    pub expires: Option<i64>,
    /// The limits that it was registered with, unless a run registered it.
    pub limits: Option<Limits>,
    pub run: Option<Run>,
}

/// An agent's latest run.
#[derive(Serialize, Deserialize)]
pub(crate) struct Run {
    pub limits: Option<Limits>,
    /// The branch that it works on. Outside that, the agent and its sub-agents can only read.
    pub branch: Option<String>,
    /// When it ended, in seconds since 1970.
    pub ended: Option<i64>,
}

impl Agent {
    pub(crate) fn principal(&self) -> Principal {
        Principal::Agent(self.name.clone())
    }

    /// All limits that the agent itself has.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &Limits> {
        self.record.limits.iter().chain(self.record.run.iter().flat_map(|run| &run.limits))
    }

    /// Leaves out the agent's runs, which neither narrow nor fence its jobs. An agent that a run registered keeps the
    /// limits of its last run, since it has no others.
    pub(crate) fn ignore_runs(&mut self) {
        let run = self.record.run.take();
        self.record.limits = self.record.limits.take().or(run.and_then(|run| run.limits));
        self.record.fence = self.record.fence.saturating_sub(self.record.generation);
    }

    pub(crate) fn check_active(&self, clock: WallClock<'_>) -> Result<()> {
        match &self.record {
            Record { is_suspended: true, .. } => Err(Error::Denied(format!("{} is suspended", self.principal()))),
            record if record.expires.is_some_and(|expires| expires <= clock.now_sec()) => {
                Err(Error::Denied(format!("{} has expired", self.principal())))
            }
            _ => Ok(()),
        }
    }
}

fn parse(row: &mut Fields) -> Result<Agent> {
    Ok(Agent { name: row.text()?, owner: Principal::parse(&row.text()?)?, record: row.json()?, heartbeat: row.int()? })
}

fn matching(sql: &mut Sql<'_>, condition: Option<Expr>) -> Result<Vec<Agent>> {
    sql.rows(select("agents", &COLUMNS).and_where_option(condition), parse)
}

pub(crate) fn all(sql: &mut Sql<'_>) -> Result<Vec<Agent>> {
    matching(sql, None)
}

pub(crate) fn named(sql: &mut Sql<'_>, name: &str) -> Result<Option<Agent>> {
    Ok(matching(sql, Some(column("name").eq(checked_name("agent", name)?)))?.pop())
}

pub(crate) fn unknown(name: &str) -> Error {
    refused!(NotFound, "there is no agent {name:?}").hint("`nexus-fuse agent ls` lists them")
}

pub(crate) fn require(sql: &mut Sql<'_>, name: &str) -> Result<Agent> {
    named(sql, name)?.ok_or_else(|| unknown(name))
}

/// Returns an agent, followed by the agents above it.
pub(crate) fn chain(sql: &mut Sql<'_>, name: &str) -> Result<Vec<Agent>> {
    let mut chain = vec![require(sql, name)?];
    while let Some(Principal::Agent(owner)) = chain.last().map(|agent| &agent.owner) {
        if chain.len() >= MAX_CHAIN {
            return Err(refused!(LimitExceeded, "agent {name:?} is nested more than {MAX_CHAIN} deep"));
        }
        chain.push(require(sql, owner)?);
    }
    Ok(chain)
}

/// A number that changes when any agent of a chain starts a new generation.
pub(crate) fn generations(chain: &[Agent]) -> u64 {
    chain.iter().map(|agent| agent.record.generation).sum()
}

pub(super) fn owned_by(sql: &mut Sql<'_>, owner: &str) -> Result<Vec<Agent>> {
    matching(sql, Some(column("owner").eq(owner)))
}

/// Returns a principal, followed by its agents and all their sub-agents.
pub(crate) fn family(sql: &mut Sql<'_>, principal: &Principal) -> Result<Vec<Principal>> {
    let (mut found, mut next) = (vec![principal.clone()], 0);
    while let Some(owner) = found.get(next) {
        let owned = owned_by(sql, &owner.to_string())?;
        found.extend(owned.iter().map(Agent::principal).filter(|agent| agent != principal));
        next += 1;
    }
    Ok(found)
}

pub(super) fn put(sql: &mut Sql<'_>, agent: &Agent) -> Result<()> {
    let texts = [agent.name.clone(), agent.owner.to_string(), to_json(&agent.record)?].map(sea_query::Value::from);
    sql.put("agents", &COLUMNS, 1, vec![texts.into_iter().chain([agent.heartbeat.into()]).collect()])
}

pub(crate) fn set_heartbeat(sql: &mut Sql<'_>, name: &str) -> Result<()> {
    let now_sec = sql.clock().now_sec();
    sql.run(Query::update().table("agents").value("heartbeat", now_sec).and_where(column("name").eq(name))).map(drop)
}

/// Removes a principal's tokens, and its agents with theirs. The tokens that were made with any of those end too.
pub(crate) fn remove_dependents(sql: &mut Sql<'_>, principal: &Principal) -> Result<()> {
    for member in family(sql, principal)? {
        let own = tokens::ids_of(sql, &member)?;
        let derived = derived_tokens::of(sql, &own)?;
        tokens::revoke(sql, &derived)?;
        sql.delete("tokens", column("principal").eq(member.to_string()))?;
        for agent in owned_by(sql, &member.to_string())? {
            remove(sql, &agent)?;
        }
    }
    Ok(())
}

pub(super) fn remove(sql: &mut Sql<'_>, agent: &Agent) -> Result<()> {
    tenures::end(sql, agent)?;
    sql.delete("agents", column("name").eq(&agent.name)).map(drop)
}

/// Makes the agents' limits follow files that have got new keys.
pub(crate) fn move_anchors(sql: &mut Sql<'_>, moved: &dyn Fn(&FileKey) -> Option<FileKey>) -> Result<()> {
    all(sql)?.into_iter().try_for_each(|mut agent| {
        let Record { limits, run, .. } = &mut agent.record;
        let keys = limits.iter_mut().chain(run.iter_mut().flat_map(|run| &mut run.limits)).flat_map(Limits::keys_mut);
        let changed = keys.filter_map(|key| moved(key).map(|new| *key = new)).count();
        if changed > 0 { put(sql, &agent) } else { Ok(()) }
    })
}
