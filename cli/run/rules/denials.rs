//! [`Liftable`]: finds the narrowest flag that would allow a denied path.

use std::path::Path;

use super::{GIT_RULE, covers};

/// What the command has tried at a denied path. A later variant needs more rights.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Attempt {
    /// It has read the file, and got it without its secrets.
    FilteredRead,
    Lookup,
    Change,
}

impl Attempt {
    /// `op` is the operation of a `denied` event.
    pub(crate) fn of(op: &str) -> Attempt {
        match op {
            "substituted" => Attempt::FilteredRead,
            "lookup" | "stat" | "read" | "readlink" | "list" | "getxattr" | "listxattr" => Attempt::Lookup,
            _ => Attempt::Change,
        }
    }
}

/// The rules of a run that `--lift` would drop.
#[derive(Clone, Default)]
pub struct Liftable {
    pub(crate) rules: Vec<String>,
    /// The patterns from which a single file can be exempted.
    pub(crate) of_preset: Vec<String>,
}

/// The rule that has denied a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DenyingRule<'a> {
    /// As `--lift` takes it.
    pub text: &'a str,
    /// Whether `--read` and `--lift` also take the path itself.
    pub has_exemptions: bool,
}

impl Liftable {
    pub(crate) fn rule_for(&self, absolute: &Path, attempt: Attempt) -> Option<DenyingRule<'_>> {
        // Git's guard refuses only changes. Lifting it would not show a credential in git's configuration.
        let denies = |rule: &&String| match rule.as_str() {
            GIT_RULE => attempt == Attempt::Change && covers(".git", absolute),
            pattern => covers(pattern, absolute),
        };
        let text = self.rules.iter().find(denies)?;
        Some(DenyingRule { text, has_exemptions: self.of_preset.contains(text) })
    }
}
