//! Checks that a hook's adder could still add it.

use std::path::Path;
use std::time::{Duration, Instant};

use super::{Handler, Hook, Hooks};
use crate::api::{Action, Level};
use crate::error::{Error, Result};
use crate::principal::Principal;

/// How long an answer is used. Renames and conditions change rights without a new revision.
const LIFETIME: Duration = Duration::from_millis(500);

/// The rights that a hook's adder has today.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Standing {
    Admin,
    /// It may share the hook's subtree, and the hook must learn of nothing outside that.
    Sharer,
    /// The hook is inactive, for this reason: it neither runs nor vetoes.
    Lapsed(String),
}

impl Standing {
    pub fn lapse(self) -> Option<String> {
        if let Standing::Lapsed(reason) = self { Some(reason) } else { None }
    }
}

impl Hooks {
    /// Returns the standing of a hook from the table.
    pub fn standing(&self, hook: &Hook) -> Result<Standing> {
        let mut cached = hook.local.standing.lock();
        if let Some((_, standing)) = cached.as_ref().filter(|(at, _)| at.elapsed() < LIFETIME) {
            return Ok(standing.clone());
        }
        let (asked, standing) = (Instant::now(), self.find_standing(hook, &hook.local.base)?);
        Ok(cached.insert((asked, standing)).1.clone())
    }

    pub(super) fn find_standing(&self, hook: &Hook, base: &Path) -> Result<Standing> {
        let (level, name) = match self.parts.tasks.adder(&hook.added_by) {
            Err(Error::Denied(reason)) => return Ok(Standing::Lapsed(reason)),
            adder => (adder?.0.level, &hook.added_by.name),
        };
        let needed = if matches!(hook.handler, Handler::Webhook(_)) { Level::Admin } else { Level::Operator };
        Ok(match level {
            Level::Admin => Standing::Admin,
            _ if level < needed => Standing::Lapsed(format!("{name} no longer has the level {needed}")),
            _ if self.may_share(&hook.added_by.principal()?, base)? => Standing::Sharer,
            _ => Standing::Lapsed(format!("{name} may no longer share everything below its path")),
        })
    }

    /// Whether a principal may read and share all that is or can be at a path and below it.
    pub fn may_share(&self, principal: &Principal, path: &Path) -> Result<bool> {
        let viewpoint = self.parts.namespaces.viewpoint(principal)?;
        let Some(top) = path.ancestors().find_map(|path| self.parts.tree.resolve(path).ok()) else { return Ok(false) };
        Ok(viewpoint.allows_everywhere(top.node, Action::Share)?
            && viewpoint.allows_everywhere(top.node, Action::Read)?)
    }
}
