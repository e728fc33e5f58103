//! [`Stack`]: the layers between a front end and the files. Every front end builds its file system here.

use std::sync::Arc;

use nexus_kernel::vfs::{Layer, PermissionCheck, Stage, chain};
use nexus_kernel::{FileId, FileSystem};

/// The layers for one user of a volume: its owner, or the principal of a view. Their [`Stage`]s decide their order.
pub struct Stack<'a> {
    /// Within a stage, these go outside of `owned`.
    pub(crate) borrowed: Vec<&'a dyn Layer>,
    pub(crate) owned: Vec<Box<dyn Layer>>,
    pub(crate) root: FileId,
}

impl<'a> Stack<'a> {
    /// For the volume's owner, to whom only the guards of hooks apply.
    pub fn of_owner(guards: Option<&'a (dyn Layer + Send + Sync)>) -> Stack<'a> {
        let borrowed = guards.into_iter().map(|guards| guards as &dyn Layer).collect();
        Stack { borrowed, owned: Vec::new(), root: FileId::ROOT }
    }

    /// Adds the checks of modes and ACLs, for callers that do not come through Linux.
    pub fn checking_modes(mut self) -> Stack<'a> {
        self.owned.push(Box::new(ModeCheck));
        self
    }

    /// The directory to serve.
    pub fn root(&self) -> FileId {
        self.root
    }

    /// The stages of its layers, in the order in which a call passes them.
    pub fn stages(&self) -> Vec<Stage> {
        let mut stages: Vec<_> = self.layers().iter().map(|layer| layer.stage()).collect();
        stages.sort();
        stages
    }

    /// Returns `base` with the layers around it.
    pub fn build(&self, base: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        chain(base, &self.layers())
    }

    fn layers(&self) -> Vec<&dyn Layer> {
        let mut layers: Vec<&dyn Layer> = self.borrowed.clone();
        layers.extend(self.owned.iter().map(|layer| &**layer as &dyn Layer));
        layers
    }
}

/// [`PermissionCheck`] in the place that Linux has in a mount.
struct ModeCheck;

impl Layer for ModeCheck {
    fn stage(&self) -> Stage {
        Stage::Modes
    }

    fn wrap(&self, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        PermissionCheck.wrap(inner)
    }
}
