//! [`Hook`]: the stored form of a hook.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Phase, Rule, Standing, Webhook};
use crate::api::RawPath;
use crate::api::hooks::HandlerInfo;
use crate::pattern::PathPattern;
use crate::tasks::{Confinement, Identity, Program};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Hook {
    pub name: String,
    /// Tells it from an earlier hook of the same name.
    pub id: i64,
    pub phase: Phase,
    pub pattern: PathPattern,
    /// Empty for everybody.
    pub principals: Vec<String>,
    pub priority: i32,
    pub timeout: Duration,
    pub handler: Handler,
    pub added_by: Identity,
    /// Whether its adder has been removed or demoted while an admin.
    #[serde(default)]
    pub is_left_by_admin: bool,
    /// The part of the pattern before the first wildcard, as its adder wrote it.
    pub shown_base: RawPath,
    /// The mount point in that path, and the directory that it showed.
    pub mount: (RawPath, RawPath),
    #[serde(skip)]
    pub local: Arc<Local>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "there are few hooks, and they are not moved")]
pub(crate) enum Handler {
    Rule(Rule),
    Command { program: Program, rights: Confinement },
    Webhook(Webhook),
}

/// What a [`Table`](super::Table) knows about a hook, on this node and at its revision.
#[derive(Default)]
pub(crate) struct Local {
    /// The part of the pattern before the first wildcard, from the volume's root.
    pub(super) base: PathBuf,
    /// All that the filter covers.
    pub(super) principals: HashSet<String>,
    pub(super) standing: Mutex<Option<(Instant, Standing)>>,
}

impl Hook {
    /// Whether the filter covers a principal: one that it names, an agent below one, or the command of a hook that acts as
    /// any of these.
    pub(crate) fn applies_to(&self, principal: &str) -> bool {
        self.principals.is_empty() || self.local.principals.contains(principal)
    }

    /// What the audit log calls its command.
    pub(super) fn author(&self) -> String {
        format!("hook:{}", self.name)
    }

    pub(crate) fn belongs_to(&self, owner: Option<&Identity>) -> bool {
        owner.is_none_or(|owner| *owner == self.added_by)
    }
}

impl Handler {
    pub(super) fn describe(&self) -> HandlerInfo {
        match self {
            Handler::Rule(rule) => HandlerInfo::Rule { deny_if: rule.text.clone() },
            Handler::Command { program, rights } => HandlerInfo::Command {
                argv: program.argv.clone(),
                runs_as: rights.runs_as.name.clone(),
                script_sha256: program.script.as_ref().map(|script| script.sha256.clone()),
            },
            Handler::Webhook(webhook) => HandlerInfo::Webhook { origin: webhook.origin() },
        }
    }
}
