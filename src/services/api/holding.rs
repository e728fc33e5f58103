//! [`Holding`]: which of a run's rules hold a change instead of refusing it, and which can be lifted.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::RawPath;

/// Refines the patterns of a scope. A view that has no overlay for held changes refuses them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Holding {
    /// The roles of the scope's patterns, and further patterns that neither hide nor protect.
    pub roles: BTreeMap<String, RuleRole>,
    /// What `--protect-git` would refuse is held.
    pub git: bool,
    /// The paths outside the view at which a run may have prepared a repository.
    pub untrusted: Vec<RawPath>,
    /// The hidden dotenv files that are shown with stand-ins, at the paths where the run sees them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub masked: Vec<RawPath>,
    /// The values of `--unmask`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unmasked: Vec<String>,
    /// The names of `--secret`, whose values no unmasked variable may repeat.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// The masked files and the sources of secrets, written like the scope's paths.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unliftable: Vec<RawPath>,
    /// For the masked file that is named [`Redaction::FILE`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redaction: Option<Redaction>,
}

/// Where one version of a file has the values of secrets. It is stored with the run, so it has no value and no hash of one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Redaction {
    /// By the name of the secret.
    pub byte_ranges: BTreeMap<String, Vec<Range<usize>>>,
    /// Of the text with its stand-ins.
    pub checksum: u32,
}

impl Redaction {
    pub const FILE: &str = ".mcp.json";
}

/// What a pattern does to the paths that it matches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RuleRole {
    /// Refuses, without exception.
    #[default]
    Firm,
    /// Refuses, except at a lifted path.
    Liftable,
    /// Holds changes, which later runs see.
    Held,
    /// Holds changes, which later runs do not see.
    AgentSetting,
    /// Holds changes to what git's configuration names, which later runs do not see.
    GitProgram,
    /// Has the content searched for secrets.
    Inspected,
    /// Exempts from that search. A lifted pattern has this role, so that a wider one does not take its place.
    Uninspected,
    /// Exempts from all patterns that are not firm.
    Lifted,
    /// Does nothing any more.
    Dropped,
}

impl RuleRole {
    /// Whether the pattern is one of those that hide or protect.
    pub(crate) fn restricts(self) -> bool {
        !matches!(self, RuleRole::Inspected | RuleRole::Uninspected | RuleRole::Lifted | RuleRole::Dropped)
    }

    pub fn holds(self) -> bool {
        matches!(self, RuleRole::Held | RuleRole::AgentSetting | RuleRole::GitProgram)
    }

    pub(crate) fn is_firm(&self) -> bool {
        *self == RuleRole::Firm
    }
}

impl Holding {
    /// The operation in the log.
    pub(crate) const OP: &str = "hold";
    /// The name of a held file while it is put in place. No run that holds can write to it.
    pub const TEMPORARY_NAME: &str = ".nexus-held";
    /// The value of `--lift` that stands for `--protect-git`.
    pub const GIT_RULE: &str = "protect-git";

    pub fn needs_overlay(&self) -> bool {
        self.git || self.roles.values().any(|role| role.holds() || *role == RuleRole::Inspected)
    }

    pub fn role(&self, pattern: &str) -> RuleRole {
        self.roles.get(pattern).copied().unwrap_or_default()
    }
}
