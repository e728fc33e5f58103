//! The methods of [`Services`] that a front end calls without a request: to admit the clients of a server, to guard the
//! owner's operations, and to run the commands of hooks and jobs.

mod runs;
mod workspaces;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nexus_errors::{CodedResult, error};
use nexus_kernel::fs::Attr;
use nexus_kernel::vfs::Layer;
use nexus_kernel::{FileId, Ino};

use crate::api::{Action, EventPage, HostUser, LogFilter};
use crate::auth::{Auth, Credential, Login};
use crate::error::{Error, Result};
use crate::event_bus::Topic;
use crate::event_log::{self, AuditLog};
use crate::hooks::{HookEngine, Restored};
use crate::host::MountMap;
use crate::manager::Services;
use crate::namespaces::{Namespaces, View};
use crate::parts::Call;
use crate::principal::Caller;
use crate::tasks::Runner;

pub use runs::UndoExtent;
pub use workspaces::{DelegatedRights, WorkspaceSource, WorkspaceView, WriteRights};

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
    ///
    /// A token may be a branch's. Keep the client to [`Login::branch`], or else call [`Login::refuse_branch_token`].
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
            Some(name) => log_in(None).and_then(|_| log_in(Some(self.parts.principal(name)?))),
        }
    }

    /// Returns a number that changes whenever anybody's rights may have changed.
    pub fn rights_revision(&self) -> Result<u64> {
        self.parts.revision.current()
    }

    /// Opens the caller's own view.
    pub fn open_own_view(&self, caller: &Caller) -> Result<View> {
        self.call(caller).open_own_view()
    }

    /// Resolves a path from the volume's root. What is hidden from the caller is reported like what does not exist.
    pub fn resolve(&self, caller: &Caller, path: &Path) -> Result<Attr> {
        let call = self.call(caller);
        call.load(Namespaces::NAME)?;
        call.viewpoint()?.resolve(&call.mounts.to_volume(path)?, call.mounts)
    }

    /// Fails unless the caller is an admin, or has a right on a file and on everything below it.
    pub fn require_subtree(&self, caller: &Caller, dir: FileId, action: Action) -> Result<()> {
        self.call(caller).require_subtree(dir, action)
    }

    /// Returns a page as `Request::ReadLog` does, which any caller may send, but reads nothing beyond `last_event`.
    pub fn read_log_until(
        &self,
        caller: &Caller,
        filter: &LogFilter,
        after: u64,
        last_event: u64,
        mounts: &MountMap,
    ) -> Result<EventPage> {
        let call = Call { mounts, ..self.call(caller) };
        call.load(AuditLog::NAME)?;
        event_log::read_for(&self.log, call, filter, Some(after), last_event, Duration::ZERO)
    }

    /// Sets who knows the writers of a front end that does not report its opens.
    pub fn set_writer_probe(&self, probe: Arc<dyn crate::WriterProbe>) {
        self.log.closes.set_probe(probe);
    }

    /// Opens the view of a user or agent, or that of one `run` of an agent. It is for admins only.
    pub fn open_view(&self, principal: &str, run: Option<u64>) -> Result<View> {
        self.load(Namespaces::NAME)?;
        self.parts.namespaces.open(self.parts.principal(principal)?, run, &self.registry)
    }

    /// Runs `share`, which turns the directory `dir` into a zone, and carries grants and scopes over to that zone.
    pub fn carrying_over<T>(&self, dir: FileId, share: impl FnOnce() -> CodedResult<T>) -> CodedResult<T> {
        if !self.parts.host.has_records() {
            return share();
        }
        let before = || -> Result<_> {
            self.parts.db.read()?.counter("schema")?;
            let (parent, name) = self.parts.host.fs().parent_and_name(dir)?;
            Ok((self.parts.tree.key(dir)?, parent, name))
        };
        let (top, parent, name) = match before() {
            Err(error @ Error::Store(_)) => {
                return Err(error!(Unavailable, "cannot carry the directory's grants over: {error}"));
            }
            Err(_) => return share(),
            Ok(found) => found,
        };
        let shared = share()?;
        let carried = self.parts.tree.child(parent, &name).and_then(|root| {
            let first_new = self.parts.tree.zone(dir.zone())?.usage()?.next_ino;
            if root.node.ino() == Ino::ROOT { self.rebac.carry_over(top, first_new, root.node.zone()) } else { Ok(()) }
        });
        if let Err(error) = carried {
            return Err(error!(
                Unavailable,
                "the directory is a zone now, but its grants must be given again: {error}"
            ));
        }
        Ok(shared)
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
