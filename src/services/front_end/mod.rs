//! What a front end needs to admit the clients of a server, to guard the owner's operations, and to run the commands of hooks
//! and jobs.

use std::path::Path;
use std::sync::Arc;

use nexus_kernel::fs::Attr;
use nexus_kernel::vfs::Layer;

use super::Services;
use crate::api::HostUser;
use crate::auth::{Auth, Credential, Login, refuse_branch_token};
use crate::error::Result;
use crate::event_bus::Topic;
use crate::hooks::{HookEngine, Restored};
use crate::host::MountMap;
use crate::namespaces::{Namespaces, View};
use crate::principal::Caller;
use crate::tasks::Runner;

impl Services {
    /// Loads the services that admit clients and give them their views.
    pub fn load_for_clients(&self) -> Result<()> {
        [Auth::NAME, Namespaces::NAME].into_iter().try_for_each(|name| self.load(name).map(drop))
    }

    /// Returns the server's own TLS key, which `generate` makes at the first call.
    pub fn server_key(&self, generate: &dyn Fn() -> std::io::Result<Vec<u8>>) -> Result<Vec<u8>> {
        self.auth.server_key(generate)
    }

    /// Admits a client: the holder of `credential`, or without one the volume's owner. An admin may act as another
    /// principal. `source`, such as an IP address, is what failed attempts are logged by.
    pub fn log_in(&self, credential: Option<Credential<'_>>, acts_as: Option<&str>, source: &str) -> Result<Login> {
        match credential {
            None => self.load_for_clients()?,
            Some(_) => self.require_auth()?,
        }
        let log_in =
            |acts_as| Login::new(self.auth.clone(), self.registry.watch(Auth::NAME), credential, acts_as, source);
        match acts_as {
            None => log_in(None),
            // Resolving a name tells whether it exists, so the credential comes first.
            Some(name) => log_in(None).and_then(|_| log_in(Some(self.principal(name)?))),
        }
        .and_then(|login| refuse_branch_token(login.branch()).map(|()| login))
    }

    /// Admits the holder of a token, which may be a branch's. The caller must then keep it to [`Login::branch`].
    pub fn log_in_with_any_token(&self, token: &str, source: &str) -> Result<Login> {
        self.require_auth()?;
        Login::new(self.auth.clone(), self.registry.watch(Auth::NAME), Some(Credential::Token(token)), None, source)
    }

    /// Returns a number that changes whenever anybody's rights may have changed.
    pub fn rights_revision(&self) -> Result<u64> {
        self.parts.revision.current()
    }

    /// Opens the caller's own view.
    pub fn open_own_view(&self, caller: &Caller) -> Result<View> {
        self.load_for(caller, Namespaces::NAME)?;
        self.namespaces.open(caller.identity()?, None, &self.registry)
    }

    /// Resolves a path from the volume's root. What is hidden from the caller is reported like what does not exist.
    pub fn resolve(&self, caller: &Caller, path: &Path) -> Result<Attr> {
        self.load_for(caller, Namespaces::NAME)?;
        let mounts = MountMap::identity();
        self.viewpoint(caller)?.resolve(&mounts.to_volume(path)?, &mounts)
    }

    /// The layer that applies guards to the volume's owner. Until the volume has used services, it only passes calls on.
    pub fn owner_guards(&self) -> Arc<dyn Layer + Send + Sync> {
        self.hooks.owner_layer()
    }

    /// Fails if a guard vetoes a part of a restore. `plan` is called only if there are guards.
    pub fn check_restore(&self, caller: &Caller, plan: &dyn Fn() -> Result<Restored>) -> Result<()> {
        self.hooks.check_restore(&caller.identity()?.to_string(), plan)
    }

    /// Returns the principal and the Unix user of the command that a worker's ticket stands for, while that may run.
    pub fn ticket_holder(&self, ticket: &str) -> Result<(String, HostUser)> {
        self.scheduler.ticket_holder(ticket)
    }

    /// Opens the view of that command, which closes when its attempt ends.
    pub fn open_ticket_view(&self, ticket: &str) -> Result<View> {
        self.scheduler.open_view(ticket)
    }

    /// Lets the services start commands, or stops them from starting more.
    pub fn set_runner(&self, runner: Option<Arc<dyn Runner>>) {
        self.parts.tasks.set_runner(runner);
        self.parts.bus.wake(Topic::Jobs);
    }
}
