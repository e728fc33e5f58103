//! [`Scratch`]: the hidden branch in which an undo prepares its result.

use std::collections::BTreeSet;

use bytes::Bytes;
use nexus_kernel::command::{Patch, PatchInode, PatchName, Piece};
use nexus_kernel::model::{FileKind, Inode, InodeFlags, Snapshot};
use nexus_kernel::{Error, FileId, Ino, Result};

use crate::catalog::{Catalog, Timeline};
use crate::changes::path;
use crate::changes::plan::{Plan, Staging};
use crate::changes::view::{FoundFile, View};
use crate::hidden_branch::HiddenBranch;

/// A branch of the live directory that is removed when this is dropped.
pub struct Scratch<'a> {
    branch: HiddenBranch<'a>,
    pub view: View,
}

/// The content of a file that is put into a [`Scratch`].
pub enum Source<'a> {
    /// A regular file of a snapshot, whose content is shared.
    File(&'a View, FoundFile),
    /// New bytes, for a file with the owner and the access of its directory.
    Bytes(&'a [u8]),
}

impl<'a> Scratch<'a> {
    pub fn new(catalog: &'a Catalog, parent: &Timeline, dir: Ino) -> crate::error::Result<Scratch<'a>> {
        let branch = HiddenBranch::create(catalog, parent, dir)?;
        let zone = branch.timeline.zone.clone();
        Ok(Scratch { view: View { fs: catalog.engine.fs.clone(), zone, root: dir, is_empty: false }, branch })
    }

    /// The snapshot of the live directory that it started from.
    pub fn start(&self) -> &Snapshot {
        &self.branch.start
    }

    pub fn changed_inodes(&self) -> Result<BTreeSet<Ino>> {
        self.branch.timeline.branch.as_ref().ok_or(Error::Invalid)?.1.changed_inodes()
    }

    /// Applies a plan whose side *ours* is this branch. Returns what [`Plan::renumbered`] does.
    pub fn apply(&self, plan: &Plan<'_>) -> Result<Vec<(Ino, Ino)>> {
        let mut staging = self.staging();
        let patch = plan.patch(&mut staging)?;
        let renumbered = plan.renumbered(&patch);
        self.commit(patch).map(|()| renumbered)
    }

    /// Creates or replaces the file at a path from `top`, with the directories that are missing. Returns `false` if a
    /// directory is in its place, or a file in that of a directory.
    pub fn put(&self, top: Ino, path: &[u8], source: Source<'_>) -> Result<bool> {
        let mut patch = Patch::default();
        let mut names = path::names(path).peekable();
        let mut parent = top;
        let mut dir = self.view.inode(top)?.ok_or(Error::Stale)?;
        let mut staging = self.staging();
        while let Some(name) = names.next() {
            let is_last = names.peek().is_none();
            let at = |ino| PatchName { parent, name: Bytes::copy_from_slice(name), ino };
            match self.view.find(parent, name)? {
                Some(found) if found.inode.is_dir() == is_last => return Ok(false),
                Some(found) if is_last => patch.unlink.push(at(found.ino)),
                Some(found) => {
                    parent = found.ino;
                    dir = found.inode;
                    continue;
                }
                None => {}
            }
            let new = self.new_inode(&dir, Some(&source).filter(|_| is_last), &mut staging)?;
            patch.link.push(at(new.ino));
            parent = new.ino;
            patch.inodes.push(new);
        }
        patch.staging = staging.finish()?;
        self.commit(patch).map(|()| true)
    }

    /// Removes the file or the empty directory at a path from `top`. Returns whether there was one.
    pub fn remove(&self, top: Ino, path: &[u8]) -> Result<bool> {
        let Some((dir, name)) = path::ancestors(path).next() else { return Ok(false) };
        let Some(parent) = self.view.find(top, dir)? else { return Ok(false) };
        let found = self.view.find(parent.ino, name)?;
        let Some(found) = found.filter(|found| !found.inode.is_dir() || found.inode.size == 0) else {
            return Ok(false);
        };
        let unlink = vec![PatchName { parent: parent.ino, name: Bytes::copy_from_slice(name), ino: found.ino }];
        self.commit(Patch { unlink, ..Patch::default() }).map(|()| true)
    }

    /// Describes a new file in `dir`, or without a source, a new directory.
    fn new_inode(&self, dir: &Inode, source: Option<&Source<'_>>, staging: &mut Staging<'_>) -> Result<PatchInode> {
        let now = self.view.zone.now();
        let flags = InodeFlags::default().placed(dir.flags.placement());
        let mut attributes = Inode { flags, atime: now, mtime: now, btime: now, ..*dir };
        let content = match source {
            None => None,
            Some(Source::File(view, file)) => {
                attributes = file.inode;
                Some(view.extents(file.ino)?.into_iter().map(|(at, extent)| (at, Piece::Extent(extent))).collect())
            }
            Some(Source::Bytes(bytes)) => {
                let size = bytes.len() as u64;
                attributes = Inode { kind: FileKind::Regular, mode: dir.mode & 0o666, size, ..attributes };
                Some(if bytes.is_empty() { Vec::new() } else { vec![(0, staging.append(bytes)?)] })
            }
        };
        let ino = self.view.zone.allocate_ino()?;
        Ok(PatchInode { ino, is_new: true, attributes, target: None, xattrs: None, content })
    }

    fn staging(&self) -> Staging<'_> {
        Staging::new(&self.view.fs, Some(FileId::new(self.branch.timeline.index, self.view.root)))
    }

    fn commit(&self, patch: Patch) -> Result<()> {
        // If it fails half way, the branch is discarded.
        self.view.fs.apply_patch_piecemeal(self.branch.timeline.index, Patch { now: self.view.zone.now(), ..patch })
    }
}
