//! Checks that a hook's adder could still add it, and that the hook still does what it was added for.

use std::path::Path;
use std::time::{Duration, Instant};

use super::{Handler, Hook, Hooks, Phase, store};
use crate::api::{Action, Level};
use crate::db::Sql;
use crate::error::{Error, Result, refused};
use crate::principal::Principal;
use crate::tasks::{Identity, reach};

/// How long an answer is used. Renames and conditions change rights without a new revision.
const LIFETIME: Duration = Duration::from_millis(500);

/// The rights that a hook's adder has today.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    Admin,
    /// It may share the hook's subtree, and the hook must learn of nothing outside that.
    Sharer,
    /// The hook is inactive, for this reason: it neither runs nor vetoes.
    Lapsed(String),
    /// An admin has added this command or webhook, and has left. It was hers, so it is never called again. An admin's
    /// guard must not end in silence either, so it refuses everything with this message. An observer keeps its events.
    Orphaned(String),
}

/// Why a hook does not do what it was added for.
pub(crate) enum Lapse {
    /// Its handler is not called, for this reason.
    Stopped(String),
    /// Its command is called, and still decides, but cannot see its directory, for this reason.
    Blind(String),
}

impl Standing {
    /// Whether events pass the hook by.
    pub(super) fn is_lapsed(&self) -> bool {
        matches!(self, Standing::Lapsed(_))
    }

    /// Whether its handler may be called.
    pub(super) fn is_callable(&self) -> bool {
        matches!(self, Standing::Admin | Standing::Sharer)
    }
}

impl Hooks {
    /// Returns the standing of a hook from the table.
    pub(super) fn standing(&self, hook: &Hook) -> Result<Standing> {
        let mut cached = hook.local.standing.lock();
        if let Some((_, standing)) = cached.as_ref().filter(|(at, _)| at.elapsed() < LIFETIME) {
            return Ok(standing.clone());
        }
        let (asked, standing) = (Instant::now(), self.find_standing(hook, &hook.local.base)?);
        Ok(cached.insert((asked, standing)).1.clone())
    }

    /// Says why a hook does not do what it was added for, if it does not. `base` is its path on this node.
    pub(crate) fn lapse(&self, hook: &Hook, base: &Path) -> Result<Option<Lapse>> {
        if let Standing::Lapsed(reason) | Standing::Orphaned(reason) = self.find_standing(hook, base)? {
            return Ok(Some(Lapse::Stopped(reason)));
        }
        // A pre-merge command has the rights of whoever made the branch.
        if let Handler::Command { rights, .. } = &hook.handler
            && hook.phase != Phase::PreMerge
        {
            if let Some(reason) = reach::obstacle(&self.parts, rights, None)? {
                return Ok(Some(Lapse::Stopped(reason)));
            }
            // A command that could not see the hook's directory when it was added starts elsewhere, and may not need to.
            let start = rights.paths(&self.parts.tree).and_then(|paths| paths.to_volume(&rights.dir.0));
            let needed = Some(base).filter(|base| start.is_ok_and(|start| base.starts_with(start)));
            if let Some(reason) = reach::obstacle(&self.parts, rights, needed)? {
                return Ok(Some(Lapse::Blind(reason)));
            }
        }
        for principal in &hook.principals {
            if !reach::has_left_scope(&self.parts, principal, base)? {
                return Ok(None);
            }
        }
        Ok((!hook.principals.is_empty()).then(|| Lapse::Stopped(reach::outside(&hook.principals.join(" and ")))))
    }

    fn find_standing(&self, hook: &Hook, base: &Path) -> Result<Standing> {
        let reason = match self.standing_of_adder(hook, base)? {
            Standing::Lapsed(reason) if hook.is_left_by_admin => reason,
            standing => return Ok(standing),
        };
        // A rule calls nothing of hers, and tells her nothing.
        if matches!(hook.handler, Handler::Rule(_)) {
            return Ok(Standing::Admin);
        }
        let effect = if hook.phase.is_guard() { "it refuses every operation" } else { "its events wait" };
        Ok(Standing::Orphaned(format!(
            "{reason}, so {effect} until an admin runs `nexus-fuse hook adopt {name}` or `nexus-fuse hook rm {name}`",
            name = hook.name
        )))
    }

    /// Makes a hook an admin's. A command that had its adder's rights gets that admin's, and must still see its directory.
    pub(super) fn adopt(&self, name: &str, admin: &Identity) -> Result<()> {
        let hook = adopted(&mut self.parts.db.read()?, name, admin)?;
        if let Some(matcher) = hook.pattern.matcher(&self.parts.tree)?
            && let Some(Lapse::Blind(reason)) = self.lapse(&hook, &matcher.base)?
        {
            return Err(refused!(PermissionDenied, "its command could not see its directory: {reason}"));
        }
        self.parts.revision.change(|sql| {
            let hook = adopted(sql, name, admin)?;
            store::update(sql, &hook)
        })
    }

    fn standing_of_adder(&self, hook: &Hook, base: &Path) -> Result<Standing> {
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
    pub(crate) fn may_share(&self, principal: &Principal, path: &Path) -> Result<bool> {
        let viewpoint = self.parts.namespaces.viewpoint(principal)?;
        let Some(top) = path.ancestors().find_map(|path| self.parts.tree.resolve(path).ok()) else { return Ok(false) };
        Ok(viewpoint.allows_everywhere(top.node, Action::Share)?
            && viewpoint.allows_everywhere(top.node, Action::Read)?)
    }
}

/// Returns a hook as it is once an admin has adopted it.
fn adopted(sql: &mut Sql<'_>, name: &str, admin: &Identity) -> Result<Hook> {
    let mut hook = store::require(sql, name, None)?;
    if let Handler::Command { rights, .. } = &mut hook.handler {
        if rights.runs_as == rights.added_by {
            rights.runs_as = admin.clone();
        } else if !rights.runs_as.exists(sql)? {
            return Err(refused!(InvalidState, "it runs as {}, which has been removed", rights.runs_as.name)
                .hint("remove the hook, and add it again with another agent"));
        }
        rights.added_by = admin.clone();
    }
    Ok(Hook { added_by: admin.clone(), is_left_by_admin: false, ..hook })
}
