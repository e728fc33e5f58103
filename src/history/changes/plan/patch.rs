//! Turns a [`Plan`] into a [`Patch`]: numbers the new inodes, and writes the content that cannot be shared.

use std::collections::{HashMap, HashSet};

use nexus_kernel::command::{Patch, PatchInode, PatchName, Piece};
use nexus_kernel::fs::Caller;
use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, FileId, Ino, NexusFs, Result};
use nexus_services::Replacement;

use super::draft::{Draft, Node};
use super::inodes::{Content, PlannedInode};
use super::{Goal, Plan, kept, times};
use crate::changes::tree::Entry;

/// How many bytes are copied at a time.
const COPY_BYTES: u64 = 4 << 20;

/// A file with at most this many extents is replaced whole.
const MAX_REPLACED_EXTENTS: usize = 256;

/// Whether a patch may leave out the ranges that a file already has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ranges {
    /// It may. The patch then fails if the file is written in the meantime.
    Changed,
    /// It replaces each file's content whole.
    All,
}

/// An unnamed file in the target that holds a patch's new bytes. It is created by the first write and freed on drop, so
/// it must outlive the patch.
pub(crate) struct Staging<'a> {
    fs: &'a NexusFs,
    /// The directory that the file inherits its store from. Without one, nothing can be staged.
    dir: Option<FileId>,
    file: Option<(FileId, u64)>,
    len: u64,
}

impl<'a> Staging<'a> {
    pub(crate) fn new(fs: &'a NexusFs, dir: Option<FileId>) -> Staging<'a> {
        Staging { fs, dir, file: None, len: 0 }
    }

    /// Adds bytes, and returns the piece that refers to them.
    pub(crate) fn append(&mut self, mut bytes: &[u8]) -> Result<Piece> {
        let (file, handle) = match self.file {
            Some(open) => open,
            None => {
                let (attr, handle) = self.fs.tmpfile(&Caller::ROOT, self.dir.ok_or(Error::Invalid)?, 0o600)?;
                self.file = Some((attr.node, handle));
                crate::zone_quotas::exempt(&*self.fs.router().zone(attr.node.zone())?, attr.node.ino())?;
                (attr.node, handle)
            }
        };
        let piece = Piece::Staged { offset: self.len, len: bytes.len() as u64 };
        while !bytes.is_empty() {
            let written = self.fs.write(file, handle, self.len, bytes, false)?;
            bytes = bytes.get(written..).unwrap_or_default();
            self.len += written as u64;
        }
        Ok(piece)
    }

    /// Makes the bytes durable, on other members too, and returns the file's inode number.
    pub(crate) fn finish(&self) -> Result<Option<Ino>> {
        let Some((file, handle)) = self.file else { return Ok(None) };
        self.fs.sync_writes(file, handle)?;
        self.fs.fsync(file, true)?;
        Ok(Some(file.ino()))
    }
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        if let Some((file, handle)) = self.file {
            // Releasing cannot fail. The reaper frees the file.
            let _ = self.fs.release(file, handle);
        }
    }
}

impl Plan<'_> {
    /// Returns the patch for our zone. The caller adds the snapshots that it takes and depends on.
    pub(crate) fn patch(&self, staging: &mut Staging<'_>) -> Result<Patch> {
        // A merge base is patched without preconditions.
        self.patch_of(if self.sides.goal == Goal::AdvanceBase { Ranges::All } else { Ranges::Changed }, staging)
    }

    /// Like [`Plan::patch`], with a choice of ranges.
    pub(crate) fn patch_of(&self, ranges: Ranges, staging: &mut Staging<'_>) -> Result<Patch> {
        let numbers = self.number_new_inodes()?;
        let number = |ino: Ino| numbers.get(&ino).copied().unwrap_or(ino);
        let mut patch = Patch {
            inodes: Vec::with_capacity(self.inodes.planned.len()),
            unlink: Vec::with_capacity(self.draft.removed.len()),
            link: Vec::with_capacity(self.draft.added.len()),
            ..Patch::default()
        };
        for (ino, planned) in &self.inodes.planned {
            let is_new = Draft::is_placeholder(*ino);
            let ctime = self.inodes.expect.get(ino).filter(|_| ranges == Ranges::Changed && !is_new);
            let inode = self.patch_inode(number(*ino), is_new, planned, ctime.map(|_| *ino), staging)?;
            if inode.content.iter().flatten().any(|(_, piece)| matches!(piece, Piece::Kept { .. })) {
                patch.expect.extend(ctime.map(|ctime| (*ino, *ctime)));
            }
            patch.inodes.push(inode);
        }
        for (slot, entry) in &self.draft.removed {
            patch.unlink.push(PatchName { parent: slot.parent, name: slot.name.clone(), ino: entry.ino });
        }
        for (slot, node) in &self.draft.added {
            let ino = match node {
                Node::Moved(entry) => entry.ino,
                Node::NewDir(ino, _) | Node::Inode(ino) => number(*ino),
                Node::Copy(_) => return Err(Error::Invalid),
            };
            patch.link.push(PatchName { parent: number(slot.parent), name: slot.name.clone(), ino });
        }
        // A restore overwrites whatever is there, after saving it in the same step.
        if matches!(self.sides.goal, Goal::Merge | Goal::Undo | Goal::Revert) {
            patch.expect = self.inodes.expect.iter().map(|(ino, ctime)| (*ino, *ctime)).collect();
        }
        patch.staging = staging.finish()?;
        times::stamp(&self.inodes, &mut patch, self.sides.ours.view.zone.now());
        Ok(patch)
    }

    /// Returns the inodes of theirs that `patch` gives other numbers, each with that number.
    pub(crate) fn renumbered(&self, patch: &Patch) -> Vec<(Ino, Ino)> {
        let pairs =
            self.inodes.planned.values().zip(&patch.inodes).map(|(planned, inode)| (planned.theirs.ino, inode.ino));
        pairs.filter(|(theirs, ours)| theirs != ours).collect()
    }

    /// Returns our inodes that `patch` replaces, each with its successor.
    pub(crate) fn replacements(&self, patch: &Patch) -> Vec<Replacement> {
        let numbers: HashMap<_, _> = self.inodes.planned.keys().zip(&patch.inodes).collect();
        let replacement =
            |(old, placeholder): (&Ino, &Ino)| Some(Replacement { old: *old, new: numbers.get(placeholder)?.ino });
        self.inodes.successors.iter().filter_map(replacement).collect()
    }

    /// Returns a number for each placeholder. A zone never reuses one, so only a file that the branch created keeps its
    /// number.
    fn number_new_inodes(&self) -> Result<HashMap<Ino, Ino>> {
        let base = &self.sides.base.view;
        let ours = &self.sides.ours.view;
        let mut numbers = HashMap::new();
        let mut used = HashSet::new();
        for (placeholder, planned) in self.inodes.planned.iter().filter(|(ino, _)| Draft::is_placeholder(**ino)) {
            let ino = planned.theirs.ino;
            let keeps_number = !self.sides.goal.restores()
                && used.insert(ino)
                && base.inode(ino)?.is_none()
                && ours.inode(ino)?.is_none();
            numbers.insert(*placeholder, if keeps_number { ino } else { ours.zone.allocate_ino()? });
        }
        Ok(numbers)
    }

    fn patch_inode(
        &self,
        ino: Ino,
        is_new: bool,
        planned: &PlannedInode,
        ours: Option<Ino>,
        staging: &mut Staging<'_>,
    ) -> Result<PatchInode> {
        let theirs = &planned.theirs;
        let mut attributes = planned.inode;
        if self.sides.goal == Goal::AdvanceBase {
            // An immutable file in the base would keep it from following the next merge.
            attributes.flags = attributes.flags.inherited();
        }
        let content = match &planned.content {
            _ if attributes.kind != FileKind::Regular => None,
            Content::Same | Content::Ours if !is_new => None,
            Content::Same | Content::Ours | Content::Theirs => {
                attributes.size = theirs.inode.size;
                Some(self.pieces_of(theirs, ours, staging)?)
            }
            Content::Merged { texts, is_marked } => {
                let merged = texts.merge(self.sides)?.filter(|merged| *is_marked || merged.conflicts.is_empty());
                let text = merged.ok_or(Error::Conflict)?.text;
                attributes.size = text.len() as u64;
                Some(if text.is_empty() { Vec::new() } else { vec![(0, staging.append(&text)?)] })
            }
        };
        let is_new_link = is_new && attributes.kind == FileKind::Symlink;
        let target = is_new_link.then(|| self.sides.theirs.view.link_target(theirs.ino)).transpose()?;
        let xattrs = planned.xattrs.clone().filter(|xattrs| !is_new || !xattrs.is_empty());
        let xattrs = xattrs.map(|xattrs| xattrs.into_iter().map(|(name, value)| (name.into(), value.into())).collect());
        Ok(PatchInode { ino, is_new, attributes, target, xattrs, content })
    }

    /// Returns their file's content, which may keep ranges of the file `ours`. What a branch wrote is only on this node,
    /// so a replicated zone needs a copy.
    fn pieces_of(&self, theirs: &Entry, ours: Option<Ino>, staging: &mut Staging<'_>) -> Result<Vec<(u64, Piece)>> {
        let view = &self.sides.theirs.view;
        let is_replicated = self.sides.goal.is_three_way() && self.sides.ours.view.zone.is_replicated();
        // Most files have one piece, and a growing vector starts with room for four.
        let mut pieces = Vec::with_capacity(1);
        let mut extents = view.extents(theirs.ino)?;
        let our_view = &self.sides.ours.view;
        if let Some(ours) = ours
            && extents.len() > MAX_REPLACED_EXTENTS
        {
            let difference = kept::difference(&our_view.located_extents(ours)?, &view.locate(&extents)?, &extents);
            pieces = difference.kept;
            extents = difference.changed;
        }
        for (offset, extent) in extents {
            if !is_replicated || extent.is_inherited() || !extent.blob.is_some() {
                pieces.push((offset, Piece::Extent(extent)));
                continue;
            }
            let end = (offset + extent.len).min(theirs.inode.size);
            for at in (offset..end).step_by(COPY_BYTES as usize) {
                let bytes = view.read(theirs.ino, at, COPY_BYTES.min(end - at))?;
                pieces.push((at, staging.append(&bytes)?));
            }
        }
        pieces.sort_by_key(|(offset, _)| *offset);
        Ok(pieces)
    }
}
