//! [`AgentRegistry`] and its implementation, which also starts and undoes runs.

pub(crate) mod branches;
mod dispatch;
mod lift;
mod renewal;
mod runs;
mod scope;
pub(crate) mod store;
mod survey;
pub(crate) mod tenures;
mod undo;
pub mod undo_summary;

use std::sync::Arc;

use nexus_kernel::FileId;

use crate::api::AgentInfo;
use crate::auth::{Auth, users};
use crate::clock::WallClock;
use crate::db::{Db, Revision, Sql};
use crate::error::{Result, invalid, refused};
use crate::event_log::ChangeHistory;
use crate::host::Host;
use crate::principal::{Principal, checked_name};
use crate::registry::{Context, Service};
use crate::tree::Tree;

pub(crate) use runs::NewRun;
pub(crate) use scope::{Anchor, Limits, Rule};
use store::{Agent, MAX_CHAIN, Record};
pub(crate) use survey::Survey;
pub use survey::{git_config, named_paths, user_git_paths};
pub use undo::RunPoint;
pub(crate) use undo::UndoOptions;

/// An agent counts as running for this long after a heartbeat.
const HEARTBEAT_SEC: i64 = 30;
/// The most agents, with their sub-agents, of one user.
const MAX_FAMILY: usize = 10_000;

/// The protocol of agents. Services that need an agent's record in their own transaction read it through [`store`].
///
/// Implementors guarantee that:
///
/// - a name belongs to one agent at a time, and passes to another owner only once no run of it can be undone;
/// - a change is durable, and in effect in this node's views, when it returns;
/// - a descriptor that was opened before a suspension stays unusable after it.
pub(crate) trait AgentRegistry: Send + Sync {
    /// Registers an agent. It never has more rights than its owner.
    fn add(&self, name: &str, owner: &Principal, limits: &Limits, ttl_sec: Option<u64>) -> Result<()>;
    /// Returns the directory that a branch for these limits is made of, or `None` if they allow no change.
    fn branch_dir(&self, limits: &Limits) -> Result<Option<FileId>>;
    /// Keeps the snapshots of an open run from expiring.
    fn renew_run(&self, name: &str, generation: u64);
    /// Notes that a run's command has exited, and removes the snapshots of the zones that no view has changed since.
    /// Repeating it is harmless.
    fn end_run(&self, name: &str, generation: u64) -> Result<()>;
}

/// Registers agents, and starts and undoes their runs.
pub(crate) struct Agents {
    host: Arc<dyn Host>,
    tree: Tree,
    db: Arc<Db>,
    revision: Arc<Revision>,
    log: Arc<dyn ChangeHistory>,
}

impl Agents {
    pub(crate) const NAME: &str = "agents";

    pub(crate) fn new(
        host: Arc<dyn Host>,
        db: Arc<Db>,
        revision: Arc<Revision>,
        log: Arc<dyn ChangeHistory>,
    ) -> Agents {
        Agents { tree: Tree::new(host.clone()), host, db, revision, log }
    }
}

impl AgentRegistry for Agents {
    fn add(&self, name: &str, owner: &Principal, limits: &Limits, ttl_sec: Option<u64>) -> Result<()> {
        if ttl_sec == Some(0) {
            return Err(invalid!("an agent's lifetime must be at least 1s"));
        }
        self.revision.change(|sql| {
            let mut agent = new_agent(sql, name, owner)?;
            agent.record.expires = ttl_sec.map(|ttl| sql.clock().now_sec().saturating_add_unsigned(ttl));
            agent.record.limits = Some(limits.clone());
            store::put(sql, &agent)
        })
    }

    fn branch_dir(&self, limits: &Limits) -> Result<Option<FileId>> {
        match self.writable_dirs(limits)?.first() {
            Some(dir) if !self.writes_only_in(limits, dir.zone()) => {
                Err(invalid!("the command works on a branch, so all --write paths must be in one zone"))
            }
            dir => Ok(dir.copied()),
        }
    }

    fn renew_run(&self, name: &str, generation: u64) {
        self.renew(name, generation, renewal::Phase::Open);
    }

    fn end_run(&self, name: &str, generation: u64) -> Result<()> {
        self.record_end(name, generation)
    }
}

/// Checks that an agent can be registered, and returns it without limits.
fn new_agent(sql: &mut Sql<'_>, name: &str, owner: &Principal) -> Result<Agent> {
    let name = checked_name("agent", name)?.to_owned();
    if store::named(sql, &name)?.is_some() {
        return Err(refused!(AlreadyExists, "agent {name:?} already exists"));
    }
    runs::check_name_is_free(sql, &name, owner)?;
    let top = match owner {
        Principal::Owner => Principal::Owner,
        Principal::User(user) => users::require(sql, user).map(|_| owner.clone())?,
        Principal::Agent(parent) => match store::chain(sql, parent)? {
            chain if chain.len() >= MAX_CHAIN => {
                return Err(refused!(LimitExceeded, "agents can be nested at most {MAX_CHAIN} deep"));
            }
            mut chain => chain.pop().map_or(Principal::Owner, |top| top.owner),
        },
    };
    // The owner is trusted, and counting takes time.
    if *owner != Principal::Owner && store::family(sql, &top)?.len() > MAX_FAMILY {
        return Err(refused!(LimitExceeded, "{top} has {MAX_FAMILY} agents, which is the limit").hint("remove some"));
    }
    let record = Record { id: sql.clock().now_ns(), ..Record::default() };
    Ok(Agent { name, owner: owner.clone(), record, heartbeat: 0 })
}

fn is_running(agent: &Agent, clock: WallClock<'_>) -> bool {
    let ended = agent.record.run.as_ref().and_then(|run| run.ended);
    clock.now_sec() - agent.heartbeat < HEARTBEAT_SEC && ended.is_none_or(|ended| ended < agent.heartbeat)
}

fn describe(agent: Agent, clock: WallClock<'_>) -> AgentInfo {
    let state = match agent.check_active(clock) {
        Err(_) if agent.record.is_suspended => "suspended",
        Err(_) => "expired",
        Ok(()) if is_running(&agent, clock) => "running",
        Ok(()) => "idle",
    };
    let Agent { name, owner, record, heartbeat } = agent;
    AgentInfo {
        name,
        owner: owner.to_string(),
        state: state.to_owned(),
        generation: record.generation,
        created: record.id / 1_000_000_000,
        expires: record.expires,
        heartbeat: (heartbeat != 0).then_some(heartbeat),
        scope: record.limits.map(|limits| limits.given),
        run_scope: record.run.and_then(|run| run.limits).map(|limits| limits.given),
    }
}

impl Service for Agents {
    fn name(&self) -> &str {
        Agents::NAME
    }

    fn summary(&self) -> &str {
        "agents, their scopes and their runs"
    }

    fn needs(&self) -> &[&str] {
        &[Auth::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        Ok(())
    }

    fn stop(&self) {}
}
