//! Decides whether `--plain-builds` can apply to a run, and where the user's own rules keep it out.
//!
//! The daemon decides on each directory, by what is in it. A pattern of the user's must also hold for files that do not
//! exist yet, so it excludes every place where it could match.

use std::path::{Path, PathBuf};

use nexus_client::notice::shell_word;
use nexus_services::api::Scope;

use super::Inputs;
use super::paths::{Pattern, classify};

/// Why no directory of a run is plain.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("it applies only to tracked directories")]
    NotTracked,
    #[error("it would bypass {0}")]
    Flag(&'static str),
    #[error("it would bypass the rules that the agent was added with")]
    AgentRules,
    #[error("the pattern {} could match in any build directory: give a path that starts with /", shell_word(.0))]
    Pattern(String),
}

impl Inputs {
    /// Returns the paths at, above and below which no directory may be plain.
    pub(super) fn excluded_from_plain_builds(&self, scope: &Scope) -> Result<Vec<PathBuf>, Obstacle> {
        let rules = &self.policy.rules;
        let top = self.site.top();
        if !self.site.is_tracked() {
            return Err(Obstacle::NotTracked);
        }
        // Without an overlay, the daemon does not compare a preset's guards with the files.
        let has_overlay = scope.holding.needs_overlay();
        for (flag, applies) in [
            ("--branch", rules.branch.is_some()),
            ("--quota", rules.quota.is_some_and(|quota| quota.finite().is_some())),
            ("--for", rules.owner.is_some()),
            ("--protect-git", rules.protect_git && !scope.holding.git),
            ("--read", scope.read.iter().any(|path| path.0 == top)),
        ] {
            if applies {
                return Err(Obstacle::Flag(flag));
            }
        }
        let registered = &self.answers.registered;
        if !registered.write.is_empty()
            || !registered.read.is_empty()
            || !registered.hide.is_empty()
            || !registered.read_only.is_empty()
            || registered.protects_git
        {
            return Err(Obstacle::AgentRules);
        }
        let mut excluded: Vec<_> = scope.read.iter().map(|path| path.0.clone()).collect();
        for typed in rules.hide.iter().chain(&rules.read_only) {
            if has_overlay && self.policy.preset_patterns.contains(typed) {
                continue;
            }
            let Ok(Pattern::View(pattern)) = classify(typed, top, &self.machine) else { continue };
            let start = literal_start(&pattern);
            if !start.starts_with(top) || start == top {
                return Err(Obstacle::Pattern(typed.clone()));
            }
            excluded.extend(self.machine.canonical(&start));
            excluded.push(start);
        }
        Ok(excluded)
    }
}

/// Returns the names with which a pattern starts, before the first that has a wildcard.
fn literal_start(pattern: &str) -> PathBuf {
    let is_literal = |name: &&std::ffi::OsStr| !name.to_string_lossy().contains(['*', '?', '[', '{', '\\']);
    Path::new(pattern).iter().take_while(is_literal).collect()
}
