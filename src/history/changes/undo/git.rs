//! Gives the rules for git what only a volume knows: who changed each inode, and every object of a snapshot.

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use super::intervals::Authors;
use super::scratch::{Scratch, Source};
use crate::changes::view::{FoundFile, View};
use crate::rules::Files;
use crate::rules::git::layout::{ALTERNATES, Part, is_derived};
use crate::rules::git::revert::{Authorship, ChangedBy};

/// A git directory at the start and at the end of an interval.
pub(crate) struct GitInterval<'a> {
    pub found: View,
    pub left: View,
    pub authors: &'a Authors,
}

impl GitInterval<'_> {
    pub(super) fn authorship(&self, path: &[u8]) -> Result<Authorship> {
        let changed_by = |side: &View| -> Result<ChangedBy> {
            let Some(ino) = side.resolve(path)? else { return Ok(ChangedBy::default()) };
            let Authors { agent, others, .. } = self.authors;
            Ok(ChangedBy { agent: agent.inodes.contains(&ino), others: others.inodes.contains(&ino) })
        };
        Ok(Authorship { found: changed_by(&self.found)?, left: changed_by(&self.left)? })
    }

    /// Brings back to `dir` every object that the agent found, whoever has removed it. The owner's `git gc` prunes the
    /// commits of a branch that the agent has deleted, and the branch is about to return.
    pub(super) fn restore_objects(&self, scratch: &Scratch<'_>, dir: Ino) -> Result<()> {
        let mut pending = self.found.paths_in(b"")?;
        pending.extend(self.found.paths_in(b"lfs")?);
        pending.retain(|path| Part::of(path) == Part::Object);
        while let Some(path) = pending.pop() {
            let Some(old) = self.found.find(self.found.root, &path)? else { continue };
            let current = scratch.view.find(dir, &path)?;
            if old.inode.is_dir() {
                // Of the directories in `objects`, only `info` has further ones, and those hold caches.
                let is_unchanged = |now: FoundFile| now.ino == old.ino && now.inode.ctime == old.inode.ctime;
                if !path.starts_with(b"objects/") || !current.is_some_and(is_unchanged) {
                    pending.extend(self.found.paths_in(&path)?);
                }
            } else if current.is_none() && old.inode.kind == FileKind::Regular && !is_derived(&path) {
                // Whoever else has removed these meant it: two say where history ends, and Git LFS has its files elsewhere.
                let may_go = path == b"shallow" || path == ALTERNATES || path.starts_with(b"lfs/");
                if !may_go || self.authors.agent.inodes.contains(&old.ino) {
                    scratch.put(dir, &path, Source::File(&self.found, old))?;
                }
            }
        }
        Ok(())
    }
}
