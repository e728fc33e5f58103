//! [`HeldRules`]: which of a preset's guards hold a change instead of refusing it.

use std::collections::BTreeMap;

use nexus_services::api::RuleRole;
use serde::Deserialize;

use super::Rules;

/// The keys of a preset that hold.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct HoldKeys {
    hold: Vec<String>,
    hold_git: bool,
    agent_settings: Vec<String>,
    secrets: Vec<String>,
    inspect: Vec<String>,
}

/// Each of these is also among the rules that refuse, which apply wherever nothing can be held.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HeldRules {
    /// The patterns that no flag or file has asked to refuse, and those that inspect or have been lifted.
    pub(crate) roles: BTreeMap<String, RuleRole>,
    pub(crate) git: bool,
}

impl HoldKeys {
    pub(crate) const NAMES: [&str; 5] = ["hold", "hold_git", "agent_settings", "secrets", "inspect"];

    pub(crate) fn add_to(self, rules: &mut Rules) {
        let lists = [
            (&self.inspect, RuleRole::Inspected),
            (&self.hold, RuleRole::Held),
            (&self.secrets, RuleRole::Held),
            (&self.agent_settings, RuleRole::AgentSetting),
        ];
        for (patterns, role) in lists {
            for pattern in patterns {
                if !rules.refuses(pattern) {
                    rules.held.roles.insert(pattern.clone(), role);
                }
            }
        }
        rules.held.git = self.hold_git && !rules.protect_git;
        rules.protect_git |= self.hold_git;
        rules.hide.extend(self.secrets);
        rules.read_only.extend(self.hold.into_iter().chain(self.agent_settings));
    }
}

impl Rules {
    fn has_pattern(&self, pattern: &String) -> bool {
        self.hide.contains(pattern) || self.read_only.contains(pattern)
    }

    fn refuses(&self, pattern: &String) -> bool {
        self.has_pattern(pattern) && !self.held.roles.get(pattern).is_some_and(|role| role.holds())
    }

    pub(crate) fn inspected(&self) -> impl Iterator<Item = &String> {
        self.held.roles.iter().filter(|(_, role)| **role == RuleRole::Inspected).map(|(pattern, _)| pattern)
    }

    /// Drops patterns. What one of them has hidden is then not inspected either.
    pub(super) fn lift_patterns(&mut self, lifted: &[String]) {
        for pattern in lifted {
            self.held.roles.retain(|other, role| other != pattern || *role == RuleRole::Uninspected);
            if self.hide.contains(pattern) {
                self.held.roles.insert(pattern.clone(), RuleRole::Uninspected);
            }
        }
        self.hide.retain(|pattern| !lifted.contains(pattern));
        self.read_only.retain(|pattern| !lifted.contains(pattern));
    }

    /// What two levels hold together. Where one of them refuses, that wins.
    pub(super) fn held_with(&self, below: &Rules) -> HeldRules {
        let mut roles = below.held.roles.clone();
        for (pattern, role) in &self.held.roles {
            if role.holds() || !below.has_pattern(pattern) {
                roles.insert(pattern.clone(), *role);
            }
        }
        roles.retain(|pattern, _| !self.refuses(pattern) && !below.refuses(pattern));
        let mut guards = [self, below].into_iter().filter(|rules| rules.protect_git).peekable();
        HeldRules { roles, git: guards.peek().is_some() && guards.all(|rules| rules.held.git) }
    }
}
