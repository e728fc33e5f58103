//! What a caller may do with principals and files, beyond its level.
//!
//! A request passes up to three checks. The manager has compared the caller's *level* with the request's. The other two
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

use std::path::PathBuf;

use nexus_kernel::FileId;
use nexus_rebac::Object;

use super::{Call, Parts};
use crate::agents::{Limits, Survey, store};
use crate::api::{Action, RawPath, Scope};
use crate::auth::users;
use crate::error::{Error, Result, invalid, refused};
use crate::namespaces::{Namespaces, Viewpoint};
use crate::principal::Principal;
use crate::rebac::tuples::file_object;
use crate::tasks::is_temporary_branch;

impl Parts {
    /// Parses `user:NAME`, `agent:NAME`, or a name that only one of them has.
    pub(crate) fn principal(&self, text: &str) -> Result<Principal> {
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

    /// The directory that a branch was made of, if a client can open that branch.
    pub(crate) fn branch_directory(&self, name: &str) -> Result<FileId> {
        let dir = self.host.branch_directory(name)?;
        if self.host.fs().router().is_view(dir.zone()) {
            return Err(refused!(Unsupported, "branch {name:?} is of another branch, which a client cannot open"));
        }
        Ok(dir)
    }
}

impl Call<'_> {
    /// The caller with its agents and their sub-agents, or `None` for an admin, who acts for everybody.
    pub(crate) fn family(self) -> Result<Option<Vec<String>>> {
        if self.caller.is_admin() {
            return Ok(None);
        }
        let family = store::family(&mut self.parts.db.read()?, &self.caller.identity()?)?;
        Ok(Some(family.iter().map(Principal::to_string).collect()))
    }

    /// Whether the caller is an admin, or `principal` is the caller or one of its agents.
    pub(crate) fn acts_for(self, principal: &str) -> Result<bool> {
        Ok(self.family()?.is_none_or(|family| family.iter().any(|member| member == principal)))
    }

    /// Parses a principal that the caller can act for: itself or one of its agents.
    pub(crate) fn represented(self, text: &str) -> Result<Principal> {
        let principal = self.parts.principal(text)?;
        if !self.acts_for(&principal.to_string())? {
            return Err(Error::Denied(format!("{principal} is neither you nor one of your agents")));
        }
        Ok(principal)
    }

    /// Parses the name of an agent that is below the caller.
    pub(crate) fn managed_agent(self, name: &str) -> Result<Principal> {
        let agent = self.represented(&format!("agent:{name}"))?;
        if agent == self.caller.identity()? {
            return Err(Error::Denied("an agent cannot manage itself".into()));
        }
        Ok(agent)
    }

    /// The caller's rights. An admin has all.
    pub(crate) fn viewpoint(self) -> Result<Viewpoint> {
        let principal = if self.caller.is_admin() { Principal::Owner } else { self.caller.identity()? };
        self.parts.namespaces.viewpoint(&principal)
    }

    /// Resolves a path on which the caller has a right, and returns it from the volume's root.
    pub(crate) fn file(self, path: &RawPath, action: Action) -> Result<(Object, PathBuf)> {
        let (view, path) = (self.viewpoint()?, self.mounts.to_volume(&path.0)?);
        let file = view.resolve(&path, self.mounts)?.node;
        if !view.rights(file)?.allows(action) {
            return Err(Error::Denied(format!("{} cannot {action} {}", view.principal(), self.mounts.text(&path))));
        }
        // A grant is inherited, so it must not reach what the granter is kept out of.
        if action == Action::Share {
            self.require_subtree(file, action)?;
        }
        Ok((file_object(&self.parts.tree.key(file)?), path))
    }

    /// Fails unless the caller is an admin, or has a right on a file and on everything below it.
    pub(crate) fn require_subtree(self, dir: FileId, action: Action) -> Result<()> {
        if self.caller.is_admin() {
            return Ok(());
        }
        self.load(Namespaces::NAME)?;
        match self.parts.namespaces.viewpoint(&self.caller.identity()?)?.allows_everywhere(dir, action) {
            Ok(true) => Ok(()),
            Ok(false) | Err(Error::Volume(_)) => {
                Err(Error::Denied(format!("this needs the right to {action} the directory and everything below it")))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the directory of a branch. One that is hidden from the caller gets the same error as a missing one.
    pub(crate) fn readable_branch(self, name: &str) -> Result<FileId> {
        let missing = || refused!(NotFound, "there is no branch {name:?} of a directory that you may read all of");
        match self.parts.branch_directory(name) {
            _ if is_temporary_branch(name) => Err(missing()),
            Ok(dir) if self.may_read_all(dir)? => Ok(dir),
            Err(error) if self.caller.is_admin() => Err(error),
            Ok(_) | Err(Error::Refused(_)) => Err(missing()),
            Err(error) => Err(error),
        }
    }

    /// A branch or snapshot can have a file that has since moved to a hidden path, so a part is not enough.
    pub(crate) fn may_read_all(self, dir: FileId) -> Result<bool> {
        match self.require_subtree(dir, Action::Read) {
            Err(Error::Denied(_)) => Ok(false),
            checked => checked.map(|()| true),
        }
    }

    /// Resolves a scope for an agent of `owner`.
    pub(crate) fn limits(self, owner: &Principal, scope: &Scope) -> Result<Limits> {
        let parent =
            matches!(owner, Principal::Agent(_)).then(|| self.parts.namespaces.viewpoint(owner)).transpose()?;
        Limits::new(scope, &self.viewpoint()?, parent.as_ref(), self.mounts)
    }

    /// Adds the rules that follow from the files as they are now.
    pub(crate) fn surveyed(self, mut limits: Limits) -> Result<Limits> {
        let derived = Survey::new(&limits, &self.viewpoint()?, self.mounts)?.into_rules()?;
        limits.rules.extend(derived);
        Ok(limits)
    }

    /// Returns the owner of the agent that is to run, and the limits that it was registered with.
    pub(crate) fn owner_and_limits(self, name: &str, owner: Option<&str>) -> Result<(Principal, Option<Limits>)> {
        let owner = owner.map(|text| self.represented(text)).transpose()?;
        match store::named(&mut self.parts.db.read()?, name)? {
            None => Ok((owner.map_or_else(|| self.caller.identity(), Ok)?, None)),
            Some(_) if self.managed_agent(name).is_err() && !self.caller.is_admin() => {
                Err(refused!(AlreadyExists, "agent {name:?} is not one of yours").hint("choose another name"))
            }
            Some(agent) if owner.is_none_or(|owner| owner == agent.owner) => Ok((agent.owner, agent.record.limits)),
            Some(agent) => Err(refused!(AlreadyExists, "agent {name:?} belongs to {}", agent.owner)
                .hint("leave --for out, or choose another name")),
        }
    }
}
