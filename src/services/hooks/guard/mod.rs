//! Guards of file operations: the layer that describes each operation, and the chain that judges it.

mod chain;
mod events;
mod layer;
mod paths;
mod restore;
mod slots;

use std::sync::{Arc, OnceLock};

use nexus_kernel::vfs::Layer;

use super::Hooks;
use crate::namespaces::{ViewExtension, ViewSession, Viewpoint};

pub(crate) use events::describe;
pub(crate) use layer::GuardLayer;
pub use restore::Restored;
pub(crate) use restore::check_restore;

/// What the layers of a volume share.
#[derive(Default)]
pub(crate) struct Shared {
    slots: slots::Slots,
    /// Caches the paths of directories for the volume's owner.
    whole_tree: OnceLock<Arc<Viewpoint>>,
}

impl ViewExtension for Hooks {
    fn layer(self: Arc<Self>, session: &Arc<ViewSession>) -> Option<Box<dyn Layer>> {
        Some(Box::new(GuardLayer { hooks: Arc::downgrade(&self), session: Some(session.clone()) }))
    }
}
