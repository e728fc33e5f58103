//! Saves the commits that a run has left without a ref. The owner's `git gc` may prune them before an undo needs them.

use std::collections::BTreeSet;

use nexus_history::rules::Subtree;
use nexus_history::rules::git::layout::common_dir;
use nexus_history::rules::git::objects::{self, HashKind, ObjectId, ObjectStore};
use nexus_history::rules::git::refs::{self, HEAD};
use nexus_history::rules::git::reftable;
use nexus_history::rules::path::{below, entries_below, join};
use nexus_kernel::util::text::Printable;

use super::Recording;
use crate::disk::read_range;
use crate::record::Version;

/// A larger file of refs is not read.
const MAX_REFS_BYTES: u64 = 64 << 20;
/// The most branches that are walked to find out what is still reachable.
const MAX_BRANCHES: usize = 1000;

impl Recording<'_> {
    /// The objects are still in their repository, so a failure loses nothing yet. An undo that misses them says so.
    pub(super) fn save_dropped_commits(&mut self) {
        for git_dir in std::mem::take(&mut self.state.git_dirs) {
            if self.tree.branch.is_none()
                && !self.record().is_new_directory(&git_dir)
                && let Err(error) = self.save_dropped_in(&git_dir)
            {
                tracing::warn!("cannot save the commits that a run dropped in {}: {error}", Printable(&git_dir));
            }
        }
    }

    /// The tips in the versions of a reftable that the run has replaced since its last checkpoint.
    fn replaced_reftable_tips(&self, git_dir: &[u8]) -> BTreeSet<Vec<u8>> {
        let record = self.record();
        let read = |_: &[u8], version: &Version| {
            read_range(&self.store.open_blob(version.stored()?.blob).ok()?, 0, reftable::MAX_STACK_BYTES).ok()
        };
        let mut tips = BTreeSet::new();
        for one in record.paths.get(&join(git_dir, reftable::LIST)).into_iter().flatten() {
            if one.checkpoint == record.checkpoint
                && one.found != one.left
                && let Some(stack) = record.reftable(git_dir, one.found.as_ref(), &read)
            {
                tips.extend(refs::own_tips_of(&stack));
            }
        }
        tips
    }

    fn save_dropped_in(&self, git_dir: &[u8]) -> objects::Result<()> {
        let mut old = BTreeSet::new();
        for (path, intervals) in entries_below(&self.record().paths, git_dir) {
            let Some(inner) = below(path, git_dir).filter(|inner| refs::holds_own_tips(inner)) else { continue };
            for one in
                intervals.iter().filter(|one| one.checkpoint == self.record().checkpoint && one.found != one.left)
            {
                if let Some(found) = one.found.as_ref().and_then(Version::stored)
                    && let Ok(saved) = self.store.open_blob(found.blob)
                {
                    old.extend(refs::own_tips_in(inner, &read_range(&saved, 0, MAX_REFS_BYTES)?));
                }
            }
        }
        old.extend(self.replaced_reftable_tips(git_dir));
        let repository = Subtree { files: self.tree, dir: common_dir(git_dir) };
        let mut now = refs::read(&repository)?;
        if repository.dir != git_dir {
            now.extend(refs::read(&Subtree { files: self.tree, dir: git_dir })?);
        }
        for id in now.values() {
            old.remove(id);
        }
        let hash = HashKind::of(&repository)?;
        let old: Vec<_> = old.iter().filter_map(|id| ObjectId::from_hex(hash, id)).collect();
        if old.is_empty() {
            return Ok(());
        }
        let branches = entries_below(&now, b"refs/heads").take(MAX_BRANCHES).map(|(_, id)| &**id);
        let kept: Vec<_> =
            branches.chain(refs::resolve(&now, HEAD)).filter_map(|id| ObjectId::from_hex(hash, id)).collect();
        let store = ObjectStore::open(&repository, hash)?;
        for (name, content) in objects::pack_in_memory(&store, &objects::dropped_objects(&store, &old, &kept)?)? {
            self.store.add_pack_file(&name, &content)?;
        }
        Ok(())
    }
}
