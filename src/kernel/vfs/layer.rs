//! Layers: wrappers around a [`FileSystem`] with one concern each, applied in a fixed order.

use std::sync::Arc;

use super::FileSystem;

/// A layer's place in the chain. A call passes the stages in the order of their declaration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// Checks modes and ACLs before any other layer, as Linux does in a mount. It reads attributes through the others,
    /// so a hidden file is absent rather than denied.
    Modes,
    /// Adds an agent's skills, which are no files of the volume, so no grant covers them.
    Skills,
    /// For a service's own layer that must also see the calls that authorization denies.
    Audit,
    /// Checks the principal's rights, hides what it may not read, and records its events.
    Authorization,
    /// Runs only for authorised calls.
    Hooks,
    /// For a further check of the calls that hooks have allowed, such as a [`PermissionCheck`](super::PermissionCheck).
    Permissions,
    /// For a service's own layer that changes what all earlier stages see.
    View,
    /// Counts what a run adds. It is last, so that a refused call costs nothing.
    Quota,
}

/// Something that wraps a file system.
pub trait Layer {
    /// Where the layer goes.
    fn stage(&self) -> Stage;

    /// Returns `inner` with the layer around it.
    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem>;
}

/// Wraps `base` in `layers`, ordered by stage and then as given. With no layers it returns `base` itself.
pub fn chain(base: Arc<dyn FileSystem>, layers: &[&dyn Layer]) -> Arc<dyn FileSystem> {
    let mut layers = layers.to_vec();
    layers.sort_by_key(|layer| layer.stage());
    layers.iter().rev().fold(base, |inner, layer| layer.wrap(inner))
}
