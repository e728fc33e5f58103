//! [`Hooks`]: guards before operations, and observers after them.

mod adder;
mod dispatch;
mod guard;
mod hook;
mod invoke;
mod merges;
pub(crate) mod observers;
mod rule;
pub(crate) mod store;
mod table;
mod webhook;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use nexus_kernel::vfs::Layer;
use parking_lot::{Mutex, RwLock};

use crate::api::hooks::{HookEvent, HookInfo, Phase};
use crate::error::Result;
use crate::host::MountMap;
use crate::namespaces::{Namespaces, ViewExtension};
use crate::parts::Parts;
use crate::registry::{Context, Metric, Service};
use crate::tasks::reach::ZONE_NOT_SHOWN;
use crate::util::Worker;

pub(crate) use adder::Lapse;
use adder::Standing;
pub use guard::Restored;
use guard::describe;
pub(crate) use hook::Handler;
use hook::Hook;
use rule::Rule;
pub(crate) use store::create_tables;
use table::{Entry, Table};
use webhook::Webhook;

const NAME: &str = "hooks";

/// What a front end can ask of hooks.
pub(crate) trait HookEngine {
    /// The layer that applies guards to the volume's owner, who has no view.
    fn owner_layer(&self) -> Arc<dyn Layer + Send + Sync>;
    /// Asks the guards about a restore. `plan` is called only if there are any.
    fn check_restore(&self, principal: &str, plan: &dyn Fn() -> Result<Restored>) -> Result<()>;
}

pub(crate) struct Hooks {
    this: Weak<Hooks>,
    parts: Parts,
    table: RwLock<Option<table::Cached>>,
    /// Lets one thread load the table for all.
    loading: Mutex<()>,
    guards: guard::Shared,
    poster: webhook::Poster,
    merges: merges::MergeQueue,
    observed: observers::Counts,
    calls: AtomicU64,
    vetoes: AtomicU64,
    worker: Mutex<Option<Worker>>,
}

impl Hooks {
    pub(crate) fn new(parts: Parts) -> Arc<Hooks> {
        let hooks = Arc::new_cyclic(|this| Hooks {
            this: this.clone(),
            parts,
            table: RwLock::default(),
            loading: Mutex::default(),
            guards: guard::Shared::default(),
            poster: webhook::Poster::default(),
            merges: merges::MergeQueue::default(),
            observed: observers::Counts::default(),
            calls: AtomicU64::new(0),
            vetoes: AtomicU64::new(0),
            worker: Mutex::default(),
        });
        hooks.parts.namespaces.extend_views(Arc::downgrade(&hooks) as Weak<dyn ViewExtension>);
        hooks
    }

    /// False while the volume has never used services, and so must not open a record store.
    fn may_exist(&self) -> bool {
        self.parts.host.has_records() || self.parts.log.is_running()
    }

    fn describe(&self, hook: &Hook, mounts: &MountMap) -> Result<HookInfo> {
        let inactive = match hook.pattern.matcher(&self.parts.tree)? {
            None => Some(ZONE_NOT_SHOWN.to_owned()),
            Some(matcher) => match self.lapse(hook, &matcher.base)? {
                Some(Lapse::Stopped(reason)) => Some(reason),
                Some(Lapse::Blind(_)) | None => None,
            },
        };
        Ok(HookInfo {
            name: hook.name.clone(),
            phase: hook.phase,
            path: hook.pattern.show(&self.parts.tree, mounts)?,
            principals: hook.principals.clone(),
            priority: hook.priority,
            timeout_sec: hook.timeout.as_secs(),
            handler: hook.handler.describe(),
            added_by: hook.added_by.name.clone(),
            inactive,
            observer: observers::status(&mut self.parts.db.read()?, hook)?,
        })
    }
}

impl HookEngine for Hooks {
    fn owner_layer(&self) -> Arc<dyn Layer + Send + Sync> {
        Arc::new(guard::GuardLayer { hooks: self.this.clone(), session: None })
    }

    fn check_restore(&self, principal: &str, plan: &dyn Fn() -> Result<Restored>) -> Result<()> {
        guard::check_restore(self, principal, plan)
    }
}

impl Service for Hooks {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "guards before operations, and observers after them"
    }

    fn needs(&self) -> &[&str] {
        &[Namespaces::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        *self.worker.lock() = Some(observers::start(&self.this.upgrade().ok_or(nexus_kernel::Error::Stale)?)?);
        Ok(())
    }

    /// Guards hold whether or not the service is loaded.
    fn stop(&self) {
        self.worker.lock().take();
    }

    fn metrics(&self) -> Vec<Metric> {
        let counter = |name, help, value: &AtomicU64| Metric {
            name,
            help,
            is_counter: true,
            value: value.load(Ordering::Relaxed),
        };
        let mut metrics = vec![
            counter("nexus_hook_calls_total", "Events that the handlers of hooks were given.", &self.calls),
            counter("nexus_hook_vetoes_total", "File operations and merges that a guard has denied.", &self.vetoes),
        ];
        metrics.extend(observers::metrics(self));
        metrics
    }
}
