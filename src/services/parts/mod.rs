//! [`Parts`]: what the services are built on, and [`Dispatch`]: how a request reaches one of them.

mod access;
mod call;

use std::sync::Arc;

use crate::agents::Agents;
use crate::clock::WallClock;
use crate::db::{Db, Revision};
use crate::event_bus::EventBus;
use crate::event_log::{ChangeHistory, EventLog};
use crate::host::Host;
use crate::namespaces::NamespaceManager;
use crate::tasks::Tasks;
use crate::tree::Tree;

pub(crate) use call::{Call, Dispatch, Loader, Route, done};

#[derive(Clone)]
pub(crate) struct Parts {
    pub host: Arc<dyn Host>,
    pub tree: Tree,
    pub db: Arc<Db>,
    pub bus: Arc<EventBus>,
    pub revision: Arc<Revision>,
    pub log: Arc<dyn EventLog>,
    pub history: Arc<dyn ChangeHistory>,
    pub agents: Arc<Agents>,
    pub namespaces: Arc<dyn NamespaceManager>,
    pub tasks: Arc<Tasks>,
}

impl Parts {
    pub(crate) fn clock(&self) -> WallClock<'_> {
        WallClock(self.host.clock())
    }
}
