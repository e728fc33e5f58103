//! [`Helpers`]: who sends the invalidations of one connection that wait for a lock inside Linux.

use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;

use crate::adapter::BlockingInvalidator;

/// Starts a [`BlockingInvalidator`], which ends when it is dropped.
pub(crate) type HelperFactory = Box<dyn Fn() -> Arc<dyn BlockingInvalidator> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Helpers {
    /// Sends the invalidations for single changes through other mounts.
    standing: RwLock<Option<Arc<dyn BlockingInvalidator>>>,
    /// Starts a helper process for one task, such as the invalidations of a merge or restore.
    factory: OnceLock<HelperFactory>,
}

impl Helpers {
    pub(crate) fn set_standing(&self, helper: Option<Arc<dyn BlockingInvalidator>>) {
        *self.standing.write() = helper;
    }

    /// The helper for single changes, if there is one. It is returned without the lock, since its calls block.
    pub(crate) fn standing(&self) -> Option<Arc<dyn BlockingInvalidator>> {
        self.standing.read().clone()
    }

    /// Sets how a helper is started. Only the first call counts.
    pub(crate) fn set_factory(&self, factory: HelperFactory) {
        let _ = self.factory.set(factory);
    }

    /// Starts a helper for one task. There is none until the connection is mounted.
    pub(crate) fn start(&self) -> Option<Arc<dyn BlockingInvalidator>> {
        self.factory.get().map(|start| start())
    }
}
