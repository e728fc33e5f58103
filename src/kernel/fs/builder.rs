//! [`FsBuilder`]: builds a [`NexusFs`] from a metastore and optional parts.

use std::sync::Arc;

use super::{FsOptions, NexusFs};
use crate::error::Result;
use crate::ports::clock::{Clock, SystemClock};
use crate::ports::content::{ContentStore, NoContent};
use crate::ports::direct_zone::DirectZone;
use crate::ports::metastore::Metastore;

/// See [`NexusFs::builder`].
pub struct FsBuilder {
    metastore: Arc<dyn Metastore>,
    content: Arc<dyn ContentStore>,
    clock: Arc<dyn Clock>,
    options: FsOptions,
    root_owner: (u32, u32),
}

impl FsBuilder {
    pub(super) fn new(metastore: Arc<dyn Metastore>) -> FsBuilder {
        FsBuilder {
            metastore,
            content: Arc::new(NoContent),
            clock: Arc::new(SystemClock),
            options: FsOptions::default(),
            root_owner: (0, 0),
        }
    }

    /// Sets the content store. Without one, only metadata operations work.
    pub fn content(mut self, content: Arc<dyn ContentStore>) -> FsBuilder {
        self.content = content;
        self
    }

    /// Sets the clock. The default is the system clock.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> FsBuilder {
        self.clock = clock;
        self
    }

    /// Sets the options. The defaults suit embedded use.
    pub fn options(mut self, options: FsOptions) -> FsBuilder {
        self.options = options;
        self
    }

    /// Sets the owner and group of the root directory. They apply only if the metastore is empty.
    pub fn root_owner(mut self, uid: u32, gid: u32) -> FsBuilder {
        self.root_owner = (uid, gid);
        self
    }

    /// Starts the file system, formatting the metastore if it is empty.
    pub fn build(self) -> Result<NexusFs> {
        let content: Arc<dyn ContentStore> = self.content;
        let zone = DirectZone::open_or_format(self.metastore, content.clone(), self.clock, self.root_owner)?;
        NexusFs::with_zone(Arc::new(zone), content, self.options)
    }
}
