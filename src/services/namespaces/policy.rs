//! [`Policy`]: what decides a principal's rights at one revision, and how they follow from a directory's to its entries'.

use std::collections::HashMap;
use std::sync::Arc;

use super::rules::{RuleState, Rules};
use crate::agents::Anchor;
use crate::agents::store::{self, Agent};
use crate::api::Containment;
use crate::db::Sql;
use crate::error::Result;
use crate::principal::Principal;
use crate::rebac::{Lineage, Rebac, Relations, Rights};
use crate::tasks::Task;
use crate::tree::FileKey;

/// A user's relations, intersected with the limits of each agent from the user down to the principal.
pub(crate) struct Policy {
    pub principal: Principal,
    /// Tells the principal from an earlier one of the same name.
    pub id: i64,
    /// The principal if it is an agent, and the agents above it.
    pub agents: Vec<Agent>,
    /// `None` if the chain ends at the volume's owner, who may do everything.
    pub relations: Option<Relations>,
    /// The anchors of each set of limits, by directory.
    pub scopes: Vec<HashMap<FileKey, Vec<Anchor>>>,
    pub rules: Rules,
    /// The network rules and resource limits, which all apply.
    pub containment: Vec<Containment>,
    /// Whether nothing may be changed outside the view's own branch.
    pub is_confined: bool,
    pub is_read_only: bool,
    /// For how long after an open for reading further ones of the same file are not recorded.
    pub fold_reads: std::time::Duration,
}

/// Everything that a policy knows about one path.
#[derive(Clone, Default)]
pub(crate) struct Standing {
    pub lineage: Lineage,
    /// What each scope allows.
    pub reach: Arc<[Rights]>,
    pub rules: RuleState,
    /// The rights of the user at the top of the chain.
    pub user: Rights,
    /// What the principal's rights would be without its patterns and `--protect-git`.
    pub granted: Rights,
    /// The principal's rights.
    pub rights: Rights,
}

impl Standing {
    /// Whether it is hidden in such a way that another version may be shown in its place.
    pub(super) fn allows_substitute(&self) -> bool {
        self.granted.read && self.rules.hidden_by.is_some() && !self.rules.marks.has_no_substitute
    }
}

impl Policy {
    pub(super) fn load(sql: &mut Sql<'_>, rebac: &Rebac, principal: &Principal, task: Option<&Task>) -> Result<Policy> {
        let mut agents = match principal {
            Principal::Agent(name) => store::chain(sql, name)?,
            _ => Vec::new(),
        };
        if let Some((agent, task)) = agents.first_mut().zip(task) {
            agent.record.limits = agent.record.limits.take().or_else(|| task.run.clone());
            agent.ignore_runs();
        }
        let of_task = || task.into_iter().flat_map(|task| task.limits.iter().chain(&task.run));
        let limits = || agents.iter().flat_map(Agent::limits).chain(of_task());
        let relations = match agents.last().map_or(principal, |top| &top.owner) {
            Principal::User(name) => Some(rebac.relations(name)?),
            _ => None,
        };
        let by_dir = |anchors: &[Anchor]| {
            let mut found = HashMap::<_, Vec<_>>::new();
            anchors.iter().for_each(|anchor| found.entry(anchor.dir).or_default().push(anchor.clone()));
            found
        };
        let mut scopes: Vec<_> = limits().map(|limits| by_dir(&limits.anchors)).collect();
        scopes.extend(agents.iter().filter(|agent| agent.limits().next().is_none()).map(|_| HashMap::new()));
        let without_secrets = |one: &Containment| Containment { secrets: None, ..one.clone() };
        let rules = Rules::of(&limits().collect::<Vec<_>>())?;
        Ok(Policy {
            principal: principal.clone(),
            fold_reads: std::time::Duration::from_secs(sql.counter(crate::event_log::FOLD_READS)?.unwrap_or(0)),
            id: agents
                .first()
                .map(|agent| agent.record.id)
                .or(relations.as_ref().map(|user| user.user_id))
                .unwrap_or(0),
            relations,
            rules,
            containment: limits().flat_map(|limits| &limits.containment).map(without_secrets).collect(),
            is_confined: task.is_some_and(|task| task.branch.is_some()) || branch_of(&agents).is_some(),
            is_read_only: task.is_some_and(|task| task.is_read_only),
            scopes,
            agents,
        })
    }

    /// The policy of the volume's owner.
    pub(super) fn unlimited() -> Policy {
        let (principal, rules) = (Principal::Owner, Rules::default());
        Policy {
            principal,
            id: 0,
            agents: Vec::new(),
            relations: None,
            scopes: Vec::new(),
            rules,
            containment: Vec::new(),
            is_confined: false,
            is_read_only: false,
            fold_reads: std::time::Duration::ZERO,
        }
    }

    /// Changes whenever the descriptors that are open have to stop working.
    pub(super) fn fence(&self) -> u64 {
        self.agents.iter().map(|agent| agent.record.fence).sum()
    }

    pub(super) fn has_conditions(&self) -> bool {
        self.relations.as_ref().is_some_and(|relations| relations.has_conditions)
    }

    /// The branch outside which nothing may be changed.
    pub(super) fn branch(&self) -> Option<&str> {
        branch_of(&self.agents)
    }

    /// Returns the standing of the volume's root, where the rules are in the state `rules`.
    pub(super) fn root(&self, key: FileKey, rules: RuleState) -> Standing {
        let above = Standing { reach: vec![Rights::NONE; self.scopes.len()].into(), ..Standing::default() };
        self.derive(&above, None, Some(key), rules)
    }

    /// Returns the standing of a name in a directory. `link` is the directory's key with the name, `key` is that of
    /// the file that has or is to get the name, and `rules` is their state there.
    pub(super) fn derive(
        &self,
        dir: &Standing,
        link: Option<(FileKey, &[u8])>,
        key: Option<FileKey>,
        rules: RuleState,
    ) -> Standing {
        let (lineage, user) = match &self.relations {
            Some(relations) => {
                let lineage = relations.descend(&dir.lineage, key);
                (lineage.clone(), relations.rights(&lineage))
            }
            None => (dir.lineage.clone(), Rights::ALL),
        };
        let reach = self.scopes.iter().zip(&*dir.reach).map(|(scope, inherited)| {
            let named = |key: FileKey, name: Option<&[u8]>| {
                scope
                    .get(&key)
                    .into_iter()
                    .flatten()
                    .filter(move |anchor| anchor.name.as_deref() == name)
                    .collect::<Vec<_>>()
            };
            let anchors =
                key.map(|key| named(key, None)).into_iter().chain(link.map(|(dir, name)| named(dir, Some(name))));
            let own = anchors.flatten().map(|anchor| if anchor.is_writable { Rights::WRITE } else { Rights::READ });
            own.reduce(Rights::or).unwrap_or(*inherited)
        });
        let reach = if reach.clone().eq(dir.reach.iter().copied()) { dir.reach.clone() } else { reach.collect() };
        let granted = reach.iter().copied().fold(user, Rights::and);
        let rights = granted.and(allowed_by(&rules));
        Standing { lineage, reach, rules, user, granted, rights }
    }
}

fn branch_of(agents: &[Agent]) -> Option<&str> {
    agents.iter().find_map(|agent| agent.record.run.as_ref()?.branch.as_deref())
}

/// The most that the rules leave of any rights.
pub(super) fn allowed_by(rules: &RuleState) -> Rights {
    match rules {
        RuleState { hidden_by: Some(_), .. } => Rights::NONE,
        RuleState { read_only_by: Some(_), .. } => Rights::READ,
        _ if rules.git.is_read_only() => Rights::READ,
        _ => Rights::ALL,
    }
}
