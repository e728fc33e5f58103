//! [`Context`]: the disk, clock and settings that all parts of a content store share, and whether it accepts writes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, Clock, Error, Result};
use parking_lot::Mutex;

use crate::config::ContentConfig;
use crate::layout::Layout;
use crate::time::now_ms;

/// The environment of one content store.
pub(crate) struct Context {
    pub disk: Arc<dyn Disk>,
    pub layout: Layout,
    pub config: ContentConfig,
    pub poison: Poison,
    clock: Arc<dyn Clock>,
    recovered: AtomicBool,
}

impl Context {
    pub(crate) fn new(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>, layout: Layout, config: ContentConfig) -> Context {
        Context { disk, layout, config, poison: Poison::default(), clock, recovered: AtomicBool::new(false) }
    }

    /// The current time in milliseconds.
    pub(crate) fn now_ms(&self) -> u64 {
        now_ms(&*self.clock)
    }

    /// Allows writes. Called at the end of startup recovery.
    pub(crate) fn mark_recovered(&self) {
        self.recovered.store(true, Ordering::Release);
    }

    /// Fails before startup recovery has finished, and after a failed sync.
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.poison.check()?;
        match self.recovered.load(Ordering::Acquire) {
            true => Ok(()),
            false => Err(Error::Unavailable("the content store has not finished recovery".into())),
        }
    }

    /// Whether the blob was created before the volume was restored from a backup.
    pub(crate) fn was_restored(&self, blob: BlobId) -> bool {
        blob.origin().1 < self.config.restored_below
    }

    /// Removes a file if it exists.
    pub(crate) fn remove_file(&self, path: &Path) -> Result<()> {
        match self.disk.remove(path) {
            Ok(()) | Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Makes the content store reject all further writes after a failed sync.
#[derive(Default)]
pub(crate) struct Poison(Mutex<Option<String>>);

impl Poison {
    /// Records a failure that leaves the on-disk state unknown, and returns the error.
    pub(crate) fn set(&self, error: Error) -> Error {
        tracing::error!("content can no longer be made durable; rejecting all further writes: {error}");
        self.0.lock().get_or_insert_with(|| error.to_string());
        error
    }

    /// Fails with [`Error::Unavailable`] once a failure has been recorded.
    pub(crate) fn check(&self) -> Result<()> {
        match &*self.0.lock() {
            Some(text) => Err(Error::Unavailable(format!("an earlier content write failed: {text}"))),
            None => Ok(()),
        }
    }
}
