//! [`EngineParts`]: all that this crate needs of a volume.

use std::path::Path;
use std::sync::Arc;

use nexus_kernel::{ContentStore, NexusFs, Zone};

use crate::error::{Error, Result};

/// A volume's data directory, which stays locked for as long as this exists.
pub trait DataDirectory: Send + Sync {
    /// Where it is, for messages.
    fn path(&self) -> &Path;

    /// Durably raises the volume's format to one that can have snapshots, branches and quotas.
    fn allow_history(&self) -> nexus_kernel::Result<()>;
}

/// The parts of an open volume that its history is kept in.
pub struct EngineParts {
    pub fs: Arc<NexusFs>,
    /// The volume's own, unreplicated zone, which also stores the branches.
    pub root: Arc<dyn Zone>,
    /// The content that this node wrote.
    pub content: Arc<dyn ContentStore>,
    // Last, so that the directory stays locked until all files are closed.
    pub dir: Arc<dyn DataDirectory>,
}

impl EngineParts {
    /// Makes all changes to the root zone durable.
    pub(crate) fn sync(&self) -> Result<()> {
        self.root.sync().map_err(|error| self.error("sync", error))
    }

    /// Wraps a kernel error. `action` is followed by the path of the data directory in the message.
    pub(crate) fn error(&self, action: &str, error: nexus_kernel::Error) -> Error {
        let path = self.dir.path();
        Error::kernel(path, format!("{action} {}", path.display()), error)
    }

    /// Fails if the volume is mounted read-only.
    pub(crate) fn check_writable(&self) -> Result<()> {
        if self.fs.is_read_only() { Err(Error::ReadOnly(self.dir.path().to_owned())) } else { Ok(()) }
    }
}
