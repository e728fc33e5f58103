//! Explains a decision.

use std::path::Path;

use nexus_kernel::util::text::printable;

use super::Viewpoint;
use crate::api::{Action, Verdict};
use crate::error::Result;
use crate::host::MountMap;
use crate::principal::Principal;
use crate::rebac::Rebac;
use crate::rebac::tuples::file_key;

impl Viewpoint {
    /// Says whether the principal has a right on a file, and lists the steps that give it, or the first that denies it.
    pub(super) fn why(&self, rebac: &Rebac, action: Action, path: &Path, mounts: &MountMap) -> Result<Verdict> {
        let place = self.locate(self.tree().resolve(path)?.node)?;
        let (policy, standing, shown) = (&self.policy, &place.standing, mounts.text(path));
        let denied = |reason: String| Ok(Verdict { allowed: false, reasons: vec![reason] });
        let (mut reasons, mut reach) = (Vec::new(), standing.reach.iter());
        for agent in &policy.agents {
            if let Err(error) = agent.check_active(self.tree().clock()) {
                return denied(error.to_string().replace("permission denied: ", ""));
            }
            let name = agent.principal();
            if reach.by_ref().take(agent.limits().count()).any(|scope| !scope.allows(action)) {
                return denied(format!("the scope of {name} does not let it {action} {shown}"));
            }
            reasons.push(format!("{name} acts for {}, and its scope lets it {action} {shown}", agent.owner));
        }
        let user = policy.agents.last().map_or(&policy.principal, |top| &top.owner);
        if let Some(rule) = standing.rules.hidden_by {
            return denied(format!("the pattern {:?} hides {shown}", policy.rules.pattern(rule)));
        }
        if let Some(rule) = standing.rules.read_only_by.filter(|_| action != Action::Read) {
            return denied(format!("the pattern {:?} makes {shown} read-only", policy.rules.pattern(rule)));
        }
        if action != Action::Read && standing.rules.git.is_read_only() {
            return denied(format!("--protect-git makes {shown} read-only"));
        }
        if let Some(Err(error)) =
            policy.relations.as_ref().map(|relations| relations.explain(&standing.lineage, action))
        {
            return denied(printable(&error.to_string()).to_string());
        }
        if !standing.rights.allows(action) {
            return denied(match policy.branch() {
                _ if !standing.user.allows(action) => format!("no relation lets {user} {action} {shown}"),
                Some(branch) if action == Action::Write => format!("its run can change only the branch {branch:?}"),
                _ => format!("a pattern matches another name of {shown}"),
            });
        }
        let Some(relations) = policy.relations.as_ref().filter(|_| *user != Principal::Owner) else {
            reasons.push("the volume's owner has all rights".into());
            return Ok(Verdict { allowed: true, reasons });
        };
        let proof = relations.explain(&standing.lineage, action)?;
        reasons.extend(proof.iter().map(|tuple| rebac.show_tuple(tuple, mounts)));
        let inherited = proof.iter().filter(|tuple| file_key(&tuple.object).is_some_and(|key| Some(key) != place.key));
        let dirs = inherited.filter_map(|tuple| rebac.show_object(&tuple.object, mounts));
        reasons.extend(dirs.map(|dir| format!("{shown} inherits from {dir}")));
        Ok(Verdict { allowed: true, reasons })
    }
}
