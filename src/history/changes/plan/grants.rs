//! Keeps the grants of the files that a patch gives new inodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use nexus_kernel::Ino;
use nexus_services::{GrantKeeper, Replacement};

use crate::SnapshotManager;
use crate::catalog::Timeline;
use crate::changes::delta::{Change, Delta};
use crate::error::{Error, Result};

/// Grants that both the old and the new inode of a file have. It must exist before the patch is applied, so that neither
/// a reader nor a crash finds the file without them. On drop, the old inodes that are gone lose theirs.
pub(crate) struct CarriedGrants<'a> {
    timeline: &'a Timeline,
    keeper: Option<Arc<dyn GrantKeeper>>,
    granted: Vec<Ino>,
}

impl<'a> CarriedGrants<'a> {
    pub(crate) fn new(manager: &SnapshotManager, timeline: &'a Timeline, replacements: &[Replacement]) -> Result<Self> {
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

/// The files of a snapshot that have other inodes once it is restored: the live inode for each saved one.
pub(crate) struct RestoredFiles(BTreeMap<Ino, Ino>);

impl RestoredFiles {
    /// Starts with those that were deleted and created again under the same name.
    pub(crate) fn of(delta: &Delta) -> RestoredFiles {
        let mut files = RestoredFiles(BTreeMap::new());
        for change in &delta.changes {
            if let Change::Paired(pair) = change {
                files.add(pair.new.ino, pair.old.ino);
            }
        }
        files
    }

    pub(crate) fn add(&mut self, saved: Ino, live: Ino) {
        if saved != live {
            self.0.insert(saved, live);
        }
    }

    /// Gives them the grants that their deletion took.
    pub(crate) fn bring_back_grants(self, manager: &SnapshotManager, timeline: &Timeline) -> Result<()> {
        let Some(keeper) = manager.grant_keeper.get().and_then(|keeper| keeper.upgrade()) else { return Ok(()) };
        // What is gone from a branch is still in its parent, and keeps its grants there.
        if self.0.is_empty() || timeline.branch.is_some() {
            return Ok(());
        }
        let restored: Vec<_> = self.0.into_iter().map(|(old, new)| Replacement { old, new }).collect();
        let result = keeper.restore_grants(timeline.index, &restored);
        result.map_err(|why| Error::refused("the files are restored, but their grants must be given again", why))
    }
}
