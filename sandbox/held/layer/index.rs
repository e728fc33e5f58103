//! Hides from a run the [flags](crate::committed) that keep its owner's git from reverting held files.
//!
//! The run sees the held version of such a file, and its git must notice further edits of that. So it reads the index
//! without those flags. That has the same length, and so can stand for the same inode.

use std::sync::Arc;

use nexus_history::rules::git::index::{INDEX, MAX_INDEX_BYTES, without_skip_worktree};
use nexus_history::rules::path::{file_name, join};
use nexus_hostfs::parts::split;
use nexus_kernel::vfs::OpenFlags;
use nexus_kernel::{FileId, Result};
use parking_lot::MutexGuard;

use super::HoldingFs;
use crate::change::Paths;
use crate::path_fs::Stream;
use crate::repository::Repository;

const INDEX_LOCK: &[u8] = b"index.lock";

impl HoldingFs {
    /// Waits while the flags are being set, if `name` is that of git's lock. The run's git would fail if it met that lock.
    pub(super) fn wait_for_flags(&self, name: &[u8]) -> Option<MutexGuard<'_, Paths>> {
        (name == INDEX_LOCK).then(|| self.overlay.flagged.lock())
    }

    /// Returns what the run reads of a real file, if that is an index with flags.
    pub(super) fn unflagged_index(&self, file: FileId) -> Result<Option<Arc<[u8]>>> {
        let flagged = self.overlay.flagged.lock().clone();
        if flagged.is_empty() {
            return Ok(None);
        }
        let names = self.guard().of_file(file).unwrap_or_default();
        let Some(index) = names.iter().map(|rules| rules.path()).find(|path| file_name(path) == INDEX) else {
            return Ok(None);
        };
        let project = &self.overlay.project;
        let mut repositories =
            flagged.iter().filter_map(|path| Repository::around(&project.real, &project.origin, split(path).0));
        let Some(repository) = repositories.find(|found| join(&found.git_dir, INDEX) == index) else { return Ok(None) };
        let real = Stream::open(&*self.view, file, OpenFlags::READ)?.read_up_to(MAX_INDEX_BYTES)?;
        // Without a claim, the run sees the owner's version, and needs the flag like the owner.
        let is_hidden = |name: &[u8]| {
            let path = join(&repository.work_tree, name);
            flagged.contains(&path) && self.overlay.is_claimed(&path)
        };
        Ok(without_skip_worktree(&real, &is_hidden).map(Arc::from))
    }
}
