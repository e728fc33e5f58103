//! What a caller may do with principals and files, beyond its level.
//!
//! A request passes up to three checks. `dispatch.rs` has compared the caller's *level* with the request's. The other two
//! are here, and an admin passes both.
//!
//! - **Principals.** A caller acts only for its *family*: itself, its agents, and their sub-agents. It manages the agents
//!   among those except itself, so that no agent can lift its own suspension.
//! - **Files.** A path is resolved from the caller's *viewpoint*, so a hidden file is reported as missing, and then needs
//!   the right for the action. Sharing a directory needs that right on everything below it, because grants are inherited.
//!
//! For example, the operator bob may share `/app`, and owns the agent `lead`, which owns `sub`.
//!
//! | Caller | Request | Check | Result |
//! |---|---|---|---|
//! | bob | `agent rm sub` | `managed_agent` | Allowed: his family is bob, `lead` and `sub` |
//! | `sub` | `agent rm lead` | `represented` | Denied: its family is only itself |
//! | `lead` | `agent rm lead` | `managed_agent` | Denied: an agent cannot manage itself |
//! | bob | `grant eve viewer /app` | `file` | Allowed, unless something below `/app` is kept from him |
//! | bob | `grant eve viewer /payroll` | `file` | Not found, whether or not it exists |

use std::path::{Path, PathBuf};

use nexus_kernel::util::cold::ColdSort;
use nexus_rebac::{Object, User};

use super::Services;
use crate::agents::{Limits, Survey, store};
use crate::api::{Action, GrantInfo, RawPath, RightsSpec, Scope};
use crate::auth::users;
use crate::error::{Error, Result, invalid};
use crate::host::MountMap;
use crate::namespaces::Viewpoint;
use crate::principal::{Caller, Principal};
use crate::rebac::tuples::{self, file_object};

impl Services {
    /// Parses `user:NAME`, `agent:NAME`, or a name that only one of them has.
    pub(super) fn principal(&self, text: &str) -> Result<Principal> {
        if text.contains(':') {
            return Principal::parse(text);
        }
        let mut sql = self.db.read()?;
        match (users::named(&mut sql, text)?, store::named(&mut sql, text)?) {
            (Some(_), Some(_)) => {
                Err(invalid!("there is a user and an agent {text:?}")
                    .hint(format!("write user:{text} or agent:{text}")))
            }
            (None, Some(agent)) => Ok(agent.principal()),
            (None, None) if text == "owner" => Ok(Principal::Owner),
            _ => Ok(Principal::User(users::require(&mut sql, text)?.info.name)),
        }
    }

    /// The caller with its agents and their sub-agents, or `None` for an admin, who acts for everybody.
    pub(super) fn family(&self, caller: &Caller) -> Result<Option<Vec<String>>> {
        let family =
            (!caller.is_admin()).then(|| store::family(&mut self.db.read()?, &caller.identity()?)).transpose()?;
        Ok(family.map(|family| family.iter().map(Principal::to_string).collect()))
    }

    /// Parses a principal that the caller can act for: itself or one of its agents.
    pub(super) fn represented(&self, caller: &Caller, text: &str) -> Result<Principal> {
        let principal = self.principal(text)?;
        match self.family(caller)?.is_none_or(|family| family.contains(&principal.to_string())) {
            true => Ok(principal),
            false => Err(Error::Denied(format!("{principal} is neither you nor one of your agents"))),
        }
    }

    /// Parses the name of an agent that is below the caller.
    pub(super) fn managed_agent(&self, caller: &Caller, name: &str) -> Result<Principal> {
        let agent = self.represented(caller, &format!("agent:{name}"))?;
        if agent == caller.identity()? { Err(Error::Denied("an agent cannot manage itself".into())) } else { Ok(agent) }
    }

    /// The caller's rights. An admin has all.
    pub(super) fn viewpoint(&self, caller: &Caller) -> Result<Viewpoint> {
        self.namespaces.viewpoint(&if caller.is_admin() { Principal::Owner } else { caller.identity()? })
    }

    /// Resolves a path on which the caller has a right, and returns it from the volume's root.
    pub(super) fn file(
        &self,
        caller: &Caller,
        path: &RawPath,
        action: Action,
        mounts: &MountMap,
    ) -> Result<(Object, PathBuf)> {
        let (view, path) = (self.viewpoint(caller)?, mounts.to_volume(&path.0)?);
        let file = view.resolve(&path, mounts)?.node;
        if !view.rights(file)?.allows(action) {
            return Err(Error::Denied(format!("{} cannot {action} {}", view.principal(), mounts.text(&path))));
        }
        // A grant is inherited, so it must not reach what the granter is kept out of.
        if action == Action::Share {
            self.require_subtree(caller, file, action)?;
        }
        Ok((file_object(&self.tree.key(file)?), path))
    }

    pub(super) fn limits(
        &self,
        caller: &Caller,
        owner: &Principal,
        scope: &Scope,
        mounts: &MountMap,
    ) -> Result<Limits> {
        let parent = matches!(owner, Principal::Agent(_)).then(|| self.namespaces.viewpoint(owner)).transpose()?;
        Limits::new(scope, &self.viewpoint(caller)?, parent.as_ref(), mounts)
    }

    /// Adds the rules that follow from the files as they are now.
    pub(super) fn surveyed(&self, caller: &Caller, mut limits: Limits, mounts: &MountMap) -> Result<Limits> {
        let derived = Survey::new(&limits, &self.viewpoint(caller)?, mounts)?.into_rules()?;
        limits.rules.extend(derived);
        Ok(limits)
    }

    /// Answers [`Request::CheckRules`](crate::api::Request::CheckRules).
    pub(super) fn check_rules(
        &self,
        caller: &Caller,
        rights: &RightsSpec,
        on_branch: bool,
        mounts: &MountMap,
    ) -> Result<Vec<String>> {
        let agent = rights.agent.as_deref().map(|name| store::named(&mut self.db.read()?, name)).transpose()?.flatten();
        if let Some(agent) = &agent {
            self.represented(caller, &agent.principal().to_string())?;
        }
        let registered = agent.and_then(|agent| agent.record.limits);
        let mut scope = rights.scope.clone();
        if scope.read.is_empty() && scope.write.is_empty() && registered.is_none() {
            scope.write.extend(rights.dir.clone());
        }
        let viewpoint = self.viewpoint(caller)?;
        let limits = Limits::new(&scope, &viewpoint, None, mounts)?.within(registered.as_ref());
        let mut warnings = Survey::new(&limits, &viewpoint, mounts)?.warnings(&viewpoint, &*self.host, on_branch)?;
        let zones = limits.anchors.iter().filter_map(|anchor| self.tree.zone_index(&anchor.dir.zone));
        if on_branch && zones.filter_map(|index| self.tree.zone(index).ok()).any(|zone| zone.is_offline()) {
            warnings.push("its zone is offline, so a job waits until `nexus-fuse zone status` shows it online".into());
        }
        Ok(warnings)
    }

    /// The grants on a file and on the directories above it, from the top down.
    pub(super) fn grants(&self, path: &Path, mounts: &MountMap) -> Result<Vec<GrantInfo>> {
        let mut found = Vec::new();
        for path in path.ancestors() {
            let object = file_object(&self.tree.key(self.tree.resolve(path)?.node)?);
            found.extend(tuples::on(&mut self.db.read()?, &object)?.into_iter().map(|tuple| {
                GrantInfo {
                    user: match &tuple.user {
                        User::Userset(group, relation) if group.kind == "group" && relation == "member" => {
                            group.to_string()
                        }
                        user => user.to_string(),
                    },
                    relation: tuple.relation,
                    path: mounts.show(path),
                    condition: tuple
                        .condition
                        .map(|condition| (condition.name, serde_json::Value::from(condition.context).to_string())),
                }
            }));
        }
        found.cold_sort_by(|one, other| {
            (&one.path.0, &one.user, &one.relation).cmp(&(&other.path.0, &other.user, &other.relation))
        });
        Ok(found)
    }
}
