//! Lifts rules of a run in progress. Those that its agent was registered with stay.

use std::path::Path;

use super::{Agents, Limits, Rule, store};
use crate::api::{Holding, RuleRole};
use crate::error::{Result, refused};
use crate::host::MountMap;
use crate::namespaces::{Rules, escape};

impl Agents {
    /// Lifts patterns, `protect-git`, and single files, which are given by their absolute paths.
    pub(crate) fn lift(&self, name: &str, generation: u64, rules: &[String], mounts: &MountMap) -> Result<()> {
        self.revision.change(|sql| {
            let mut agent = store::require(sql, name)?;
            let must_protect_git = agent.record.limits.as_ref().is_some_and(|limits| limits.protects_git);
            let is_current = agent.record.generation == generation;
            let limits = match &mut agent.record.run {
                Some(store::Run { limits: Some(limits), ended: None, .. }) if is_current => limits,
                _ => return Err(refused!(InvalidState, "the run has ended")),
            };
            for text in rules {
                if text == Holding::GIT_RULE && must_protect_git {
                    return Err(refused!(InvalidState, "agent {name} was registered with --protect-git"));
                }
                let in_volume = |path: &Path| mounts.to_volume(path).unwrap_or_else(|_| path.to_owned());
                let is_meant = |path: &Path| escape(path) == *text || in_volume(path) == in_volume(text.as_ref());
                if limits.holding.unliftable.iter().any(|path| is_meant(&path.0)) {
                    return Err(refused!(
                        InvalidState,
                        "cannot lift {text:?}: it is masked, or the source of a secret"
                    ));
                }
                if lift_pattern(limits, text) {
                    continue;
                }
                if !text.starts_with('/') || limits.holding.roles.is_empty() {
                    return Err(refused!(NotFound, "the run has no pattern {text:?} to lift"));
                }
                let rule = Rule::new(&escape(Path::new(text)), true, &[], &self.tree, mounts)?;
                limits.rules.push(Rule { role: RuleRole::Lifted, ..rule });
            }
            Rules::of(&[limits])?;
            store::put(sql, &agent)
        })
    }
}

/// Returns whether there was such a pattern. Its rules keep their places, by which they are matched with the given ones.
fn lift_pattern(limits: &mut Limits, text: &str) -> bool {
    if text == Holding::GIT_RULE {
        limits.protects_git = false;
    }
    let mut is_found = text == Holding::GIT_RULE;
    for (index, rule) in limits.rules.iter_mut().enumerate() {
        let Some(given) = rule.origin.as_ref().or(limits.given_patterns.get(index)) else { continue };
        let is_of_git = given == Rule::OF_GIT || rule.role == RuleRole::GitProgram;
        if without_exceptions(given) == text || is_of_git && text == Holding::GIT_RULE {
            rule.role = if rule.hides { RuleRole::Uninspected } else { RuleRole::Dropped };
            is_found = true;
        }
    }
    is_found
}

/// A pattern as its preset has it: `**/.env` for `**!node_modules/.env`.
fn without_exceptions(pattern: &str) -> String {
    match pattern.strip_prefix("**!").and_then(|rest| rest.split_once('/')) {
        Some((_, rest)) => format!("**/{rest}"),
        None => pattern.to_owned(),
    }
}
