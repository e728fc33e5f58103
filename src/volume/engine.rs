//! [`Engine`]: the storage stack that all of a volume's managers share.

use std::path::Path;
use std::sync::Arc;

use nexus_content::integrity::Integrity;
use nexus_content::{ReclaimConfig, Reclaimer, SegmentStore, ZoneSet};
use nexus_history::{DataDirectory, EngineParts};
use nexus_kernel::{Clock, ContentStore, NexusFs, Zone};
use nexus_zone::{LocalZone, Wal};

use super::data_dir::DataDir;
use crate::error::{Error, Result};

/// The file system of an open volume and the layers below it, from the top down.
pub(super) struct Engine {
    pub fs: Arc<NexusFs>,
    /// The volume's own, unreplicated zone.
    pub root: Arc<LocalZone>,
    /// This node's content together with that of other zone members, which is fetched on demand.
    pub all_content: Arc<dyn ContentStore>,
    pub wal: Arc<Wal>,
    /// The content that this node wrote.
    pub content: Arc<SegmentStore>,
    /// Every zone whose references keep content alive.
    pub zones: ZoneSet,
    pub clock: Arc<dyn Clock>,
    /// Whether the volume is read-only because its disk had no room to open it for writing.
    pub is_out_of_space: bool,
    // Last, so that the directory stays locked until all files are closed.
    pub dir: Arc<DataDir>,
}

impl Engine {
    /// The path of the data directory.
    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// This node's writer id, which is part of the id of every blob that it writes.
    pub(super) fn writer(&self) -> u32 {
        self.dir.identity().writer
    }

    /// Makes all changes to the root zone durable.
    pub(super) fn sync(&self) -> Result<()> {
        self.root.sync().map_err(|error| self.error("sync", error))
    }

    /// Flushes the root zone's changes to the metastore.
    pub(super) fn checkpoint(&self) -> Result<()> {
        self.root.checkpoint().map_err(|error| self.error("checkpoint", error))
    }

    /// Fails if the volume is mounted read-only.
    pub(super) fn check_writable(&self) -> Result<()> {
        if self.fs.is_read_only() { Err(Error::ReadOnly(self.path().to_owned())) } else { Ok(()) }
    }

    /// A reclaimer for one task, independent of the background one.
    pub(super) fn reclaimer(&self, config: ReclaimConfig) -> Reclaimer {
        Reclaimer::new(self.content.clone(), self.zones.clone(), self.clock.clone(), config)
    }

    /// A reclaimer that can also read other members' content, in order to rewrite it into this node's blobs.
    pub(super) fn rewriter(&self) -> Reclaimer {
        self.reclaimer(ReclaimConfig::default()).with_source(self.all_content.clone())
    }

    /// The known damage to this node's blobs, and its repair.
    pub(super) fn integrity(&self) -> Integrity {
        Integrity::new(self.content.clone(), self.zones.clone())
    }

    /// What snapshots and branches are kept in.
    pub(super) fn history_parts(self: &Arc<Engine>) -> EngineParts {
        EngineParts { fs: self.fs.clone(), root: self.root.clone(), content: self.content.clone(), dir: self.clone() }
    }

    /// Wraps a kernel error. `action` is followed by the path of the data directory in the message.
    pub(super) fn error(&self, action: &str, error: nexus_kernel::Error) -> Error {
        Error::kernel(self.path(), format!("{action} {}", self.path().display()), error)
    }
}

impl DataDirectory for Engine {
    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn allow_history(&self) -> nexus_kernel::Result<()> {
        self.dir.format().allow_history()
    }
}
