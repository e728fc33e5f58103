//! What a front end needs to guard the owner's operations, and to run the commands of hooks and jobs.

use std::sync::Arc;

use nexus_kernel::vfs::Layer;

use super::Services;
use crate::api::HostUser;
use crate::error::Result;
use crate::event_bus::Topic;
use crate::hooks::{HookEngine, Restored};
use crate::namespaces::View;
use crate::principal::Caller;
use crate::tasks::Runner;

impl Services {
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
