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
use crate::rules::{Draft, FileStat, Files};

/// A branch of the live directory that is removed when this is dropped.
pub(crate) struct Scratch<'a> {
    branch: HiddenBranch<'a>,
    pub view: View,
}

/// The content of a file that is put into a [`Scratch`].
pub(crate) enum Source<'a> {
    /// A file of a snapshot, whose content is shared. Of a directory, only the attributes are taken.
    File(&'a View, FoundFile),
    /// New bytes, for a file with the owner and the access of its directory.
    Bytes(&'a [u8]),
    /// New bytes, with the attributes of a file of a snapshot.
    Edited(&'a View, FoundFile, &'a [u8]),
}

impl<'a> Scratch<'a> {
    pub(super) fn new(catalog: &'a Catalog, parent: &Timeline, dir: Ino) -> crate::error::Result<Scratch<'a>> {
        let branch = HiddenBranch::create(catalog, parent, dir)?;
        let zone = branch.timeline.zone.clone();
        Ok(Scratch { view: View::new(catalog.engine.fs.clone(), zone, dir), branch })
    }

    /// The snapshot of the live directory that it started from.
    pub(super) fn start(&self) -> &Snapshot {
        &self.branch.start
    }

    pub(super) fn changed_inodes(&self) -> Result<BTreeSet<Ino>> {
        self.branch.timeline.branch.as_ref().ok_or(Error::Invalid)?.1.changed_inodes()
    }

    /// Applies a plan whose side *ours* is this branch. Returns what [`Plan::renumbered`] does.
    pub(super) fn apply(&self, plan: &Plan<'_>) -> Result<Vec<(Ino, Ino)>> {
        let mut staging = self.staging();
        let patch = plan.patch(&mut staging)?;
        let renumbered = plan.renumbered(&patch);
        self.commit(patch).map(|()| renumbered)
    }

    /// Creates or replaces the file at a path from `top`, with the directories that are missing. Returns `false` if a
    /// directory is in its place, or a file in that of a directory.
    pub(super) fn put(&self, top: Ino, path: &[u8], source: Source<'_>) -> Result<bool> {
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
            let new = self.new_inode(&dir, is_last.then_some(&source), &mut staging)?;
            patch.link.push(at(new.ino));
            parent = new.ino;
            patch.inodes.push(new);
        }
        patch.staging = staging.finish()?;
        self.commit(patch).map(|()| true)
    }

    /// Removes the file or the empty directory at a path from `top`. Returns whether there was one.
    pub(super) fn remove(&self, top: Ino, path: &[u8]) -> Result<bool> {
        let Some((dir, name)) = path::ancestors(path).next() else { return Ok(false) };
        let Some(parent) = self.view.find(top, dir)? else { return Ok(false) };
        let found = self.view.find(parent.ino, name)?;
        let Some(found) = found.filter(|found| !found.inode.is_dir() || found.inode.size == 0) else {
            return Ok(false);
        };
        let unlink = vec![PatchName { parent: parent.ino, name: Bytes::copy_from_slice(name), ino: found.ino }];
        self.commit(Patch { unlink, ..Patch::default() }).map(|()| true)
    }

    /// Makes everything at and below `top` as `source` has it. Returns `false` if it cannot create that, because a
    /// file is in the place of a directory above.
    pub(super) fn mirror(&self, source: &View, top: &[u8]) -> Result<bool> {
        let root = self.view.root;
        let mut paths = vec![top.to_vec()];
        let mut next = 0;
        while let Some(dir) = paths.get(next) {
            let entries: BTreeSet<_> = self.view.paths_in(dir)?.into_iter().chain(source.paths_in(dir)?).collect();
            paths.extend(entries);
            next += 1;
        }
        // `paths` has each directory before its entries, so removal goes backwards and creation forwards.
        for path in paths.iter().rev() {
            let stays = match (self.view.find(root, path)?, source.find(source.root, path)?) {
                (Some(now), Some(old)) if old.inode.is_dir() => now.inode.is_dir(),
                (Some(now), Some(old)) => self.view.version(&now).is_same(source.version(&old))?,
                _ => false,
            };
            if !stays {
                self.remove(root, path)?;
            }
        }
        for path in &paths {
            if let Some(old) = source.find(source.root, path)?
                && !self.view.exists(path)?
            {
                let is_created = self.put(root, path, Source::File(source, old))?;
                if !is_created {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Returns one of its directories, for the rules to edit.
    pub(super) fn draft(&self, dir: Ino) -> ScratchDir<'_> {
        ScratchDir { scratch: self, view: self.view.at(Some(dir)) }
    }

    /// Describes a new file in `dir`, or without a source, a new directory.
    fn new_inode(&self, dir: &Inode, source: Option<&Source<'_>>, staging: &mut Staging<'_>) -> Result<PatchInode> {
        let now = self.view.zone.now();
        let flags = InodeFlags::default().placed(dir.flags.placement());
        let mut attributes = Inode { flags, atime: now, mtime: now, btime: now, ..*dir };
        let mut target = None;
        let mut xattrs = None;
        let content = match source {
            None => None,
            Some(Source::File(view, file)) => {
                attributes = file.inode;
                xattrs =
                    Some(view.xattrs(file.ino)?.into_iter().map(|(name, value)| (name.into(), value.into())).collect());
                if attributes.kind == FileKind::Symlink {
                    target = Some(view.link_target(file.ino)?);
                }
                let pieces = view.extents(file.ino)?.into_iter().map(|(at, extent)| (at, Piece::Extent(extent)));
                (attributes.kind == FileKind::Regular).then(|| pieces.collect())
            }
            Some(Source::Edited(view, file, bytes)) => {
                attributes = Inode { size: bytes.len() as u64, mtime: now, ..file.inode };
                xattrs =
                    Some(view.xattrs(file.ino)?.into_iter().map(|(name, value)| (name.into(), value.into())).collect());
                Some(if bytes.is_empty() { Vec::new() } else { vec![(0, staging.append(bytes)?)] })
            }
            Some(Source::Bytes(bytes)) => {
                let size = bytes.len() as u64;
                attributes = Inode { kind: FileKind::Regular, mode: dir.mode & 0o666, size, ..attributes };
                Some(if bytes.is_empty() { Vec::new() } else { vec![(0, staging.append(bytes)?)] })
            }
        };
        let ino = self.view.zone.allocate_ino()?;
        Ok(PatchInode { ino, is_new: true, attributes, target, xattrs, content })
    }

    fn staging(&self) -> Staging<'_> {
        Staging::new(&self.view.fs, Some(FileId::new(self.branch.timeline.index, self.view.root)))
    }

    fn commit(&self, patch: Patch) -> Result<()> {
        // If it fails half way, the branch is discarded.
        self.view.fs.apply_patch_piecemeal(self.branch.timeline.index, Patch { now: self.view.zone.now(), ..patch })
    }
}

/// A directory of a [`Scratch`].
pub(crate) struct ScratchDir<'a> {
    scratch: &'a Scratch<'a>,
    view: View,
}

impl Files for ScratchDir<'_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        self.view.stat(path)
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        self.view.names_in(dir)
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.view.read_at(path, offset, len)
    }
}

impl Draft for ScratchDir<'_> {
    fn put(&self, path: &[u8], content: &[u8]) -> Result<bool> {
        self.scratch.put(self.view.root, path, Source::Bytes(content))
    }

    fn remove(&self, path: &[u8]) -> Result<bool> {
        self.scratch.remove(self.view.root, path)
    }
}
