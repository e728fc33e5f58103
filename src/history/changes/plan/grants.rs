//! [`CarriedGrants`]: keeps the grants of the files that a patch gives new inodes.

use std::sync::Arc;

use nexus_kernel::Ino;
use nexus_services::{GrantKeeper, Replacement};

use crate::SnapshotManager;
use crate::catalog::Timeline;
use crate::error::{Error, Result};

/// Grants that both the old and the new inode of a file have. It must exist before the patch is applied, so that neither
/// a reader nor a crash finds the file without them. On drop, the old inodes that are gone lose theirs.
pub struct CarriedGrants<'a> {
    timeline: &'a Timeline,
    keeper: Option<Arc<dyn GrantKeeper>>,
    granted: Vec<Ino>,
}

impl<'a> CarriedGrants<'a> {
    pub fn new(manager: &SnapshotManager, timeline: &'a Timeline, replacements: &[Replacement]) -> Result<Self> {
        let keeper = manager.grant_keeper.get().and_then(|keeper| keeper.upgrade());
        let granted = match keeper.as_ref().filter(|_| !replacements.is_empty()) {
            Some(keeper) => keeper
                .copy_grants(timeline.index, replacements)
                .map_err(|why| Error::refused("cannot keep the grants of the files that would be replaced", why))?,
            None => Vec::new(),
        };
        Ok(CarriedGrants { timeline, keeper, granted })
    }
}

impl Drop for CarriedGrants<'_> {
    fn drop(&mut self) {
        let Timeline { zone, index, branch, .. } = self.timeline;
        // What is gone from a branch is still in its parent, under the same key.
        let is_gone = |ino: &Ino| zone.inode(*ino).is_ok_and(|inode| inode.is_none_or(|inode| inode.nlink == 0));
        self.granted.retain(|ino| branch.is_none() && is_gone(ino));
        if let Some(keeper) = self.keeper.as_ref().filter(|_| !self.granted.is_empty())
            && let Err(error) = keeper.remove_grants(*index, &self.granted)
        {
            tracing::warn!("the grants of replaced files still apply to them in older branches: {error}");
        }
    }
}
