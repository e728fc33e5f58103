//! Layers: wrappers around a [`FileSystem`] with one concern each, applied in a fixed order.

use std::sync::Arc;

use super::FileSystem;

/// A layer's place in the chain. A call passes the stages in the order of their declaration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// First, so that it also sees the calls that later stages deny.
    Audit,
    /// Checks the principal's rights.
    Authorization,
    /// Runs only for authorised calls.
    Hooks,
    /// Checks modes and ACLs. It reads attributes through the view, so a hidden file is absent rather than denied.
    Permissions,
    /// Hides what the principal may not see.
    View,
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
