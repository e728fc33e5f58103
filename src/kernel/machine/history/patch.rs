//! Applies a [`Patch`], and checks that the tree is still a tree.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{attempts, is_any_detached, snapshots};
use crate::command::{Patch, PatchInode, PatchName, Piece};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::machine::attributes::flag_of;
use crate::machine::protection::{PROTECTION_VERSION, unprotected};
use crate::machine::txn::Txn;
use crate::machine::{MAX_XATTR_BYTES, MAX_XATTR_NAME_BYTES, extents};
use crate::model::{Dentry, Extent, FileKind, Inode, InodeFlags, MAX_FILE_BYTES, MAX_LINKS, Name, keys, mode};
use crate::ports::clock::Timestamp;
use crate::ports::metastore::Table;
use crate::query::history::{follow_pins, snapshot};
use crate::query::names::names_of;

pub(super) fn apply(txn: &mut Txn<'_>, patch: &Patch) -> Result<()> {
    if let Some(source) = patch.source {
        snapshot(txn, source)?.ok_or(Error::Conflict)?;
    }
    patch.completes.iter().try_for_each(|attempt| attempts::complete(txn, attempt))?;
    let parents = patch.unlink.iter().chain(&patch.link).map(|name| name.parent);
    let changed = parents.chain(patch.inodes.iter().map(|inode| inode.ino));
    if is_any_detached(txn, changed.clone())? {
        return Err(Error::Conflict);
    }
    if let Some(new) = &patch.snapshot {
        check_within(txn, new.dir, changed)?;
        snapshots::create(txn, new)?;
    }
    for (ino, ctime) in &patch.expect {
        txn.find_inode(*ino)?.filter(|inode| inode.ctime == *ctime).ok_or(Error::Conflict)?;
    }
    let mut patcher = Patcher { txn, now: patch.now, staging: patch.staging, unnamed: BTreeSet::new() };
    patch.unlink.iter().try_for_each(|name| patcher.unlink(name))?;
    patch.inodes.iter().try_for_each(|inode| patcher.put_inode(inode))?;
    patch.link.iter().try_for_each(|name| patcher.link(name))?;
    patch.inodes.iter().try_for_each(|inode| patcher.finish_inode(inode))?;
    patcher.orphan_unnamed()?;
    let mut rooted = BTreeSet::new();
    patch.link.iter().try_for_each(|name| patcher.check_rooted(name.parent, &mut rooted))
}

/// Fails unless those of the inodes that exist are in the directory `top`, so that a snapshot of it covers them.
fn check_within(txn: &mut Txn<'_>, top: Ino, inodes: impl Iterator<Item = Ino>) -> Result<()> {
    let mut within = BTreeSet::from([top]);
    for ino in inodes {
        let dirs = match txn.find_inode(ino)? {
            None => continue,
            Some(inode) if inode.is_dir() => vec![ino],
            Some(_) => names_of(txn, ino)?.into_iter().map(|name| name.parent).collect(),
        };
        let mut is_within = false;
        for mut dir in dirs {
            let mut path = BTreeSet::new();
            while !within.contains(&dir) && path.insert(dir) {
                dir = txn.find_inode(dir)?.ok_or(Error::Conflict)?.parent;
            }
            if within.contains(&dir) {
                within.extend(path);
                is_within = true;
            }
        }
        if !is_within {
            return Err(Error::Conflict);
        }
    }
    Ok(())
}

struct Patcher<'a, 'b> {
    txn: &'a mut Txn<'b>,
    now: Timestamp,
    staging: Option<Ino>,
    /// The inodes that have no name at this point of the patch.
    unnamed: BTreeSet<Ino>,
}

impl Patcher<'_, '_> {
    /// Returns an inode that the patch is about to change. It must have had a name when the patch began, or be new.
    fn changeable(&mut self, ino: Ino) -> Result<Inode> {
        let inode = self.txn.find_inode(ino)?.ok_or(Error::Conflict)?;
        if inode.nlink == 0 && !self.unnamed.contains(&ino) || inode.flags.has(InodeFlags::MOUNT) {
            return Err(Error::Conflict);
        }
        Ok(Inode { ctime: self.now, ..inode })
    }

    fn directory(&mut self, ino: Ino) -> Result<Inode> {
        let dir = self.changeable(ino)?;
        if dir.is_dir() { Ok(Inode { mtime: self.now, ..dir }) } else { Err(Error::Conflict) }
    }

    fn unlink(&mut self, PatchName { parent, name, ino }: &PatchName) -> Result<()> {
        let (mut dir, mut inode) = (self.directory(*parent)?, self.changeable(*ino)?);
        let found = self.txn.find_name(*parent, &dir, name)?;
        let (position, _) = found.filter(|(_, entry)| entry.ino == *ino).ok_or(Error::Conflict)?;
        unprotected(&dir).and_then(|()| unprotected(&inode))?;
        self.txn.remove_entry(*parent, &mut dir, position);
        let links = if inode.is_dir() { &mut dir.nlink } else { &mut inode.nlink };
        *links = links.saturating_sub(1);
        if inode.is_dir() || inode.nlink == 0 {
            self.unnamed.insert(*ino);
        }
        self.txn.put_inode(*parent, Some(dir));
        self.txn.put_inode(*ino, Some(inode));
        Ok(())
    }

    fn link(&mut self, PatchName { parent, name, ino }: &PatchName) -> Result<()> {
        let (mut dir, mut inode) = (self.directory(*parent)?, self.changeable(*ino)?);
        let was_unnamed = self.unnamed.remove(ino);
        let is_taken = self.txn.find_name(*parent, &dir, Name::new(name)?.as_bytes())?.is_some();
        if is_taken || parent == ino || inode.is_dir() && !was_unnamed {
            return Err(Error::Conflict);
        }
        if dir.protection().immutable {
            return Err(Error::NotPermitted);
        }
        unprotected(&inode)?;
        self.txn.add_entry(*parent, &mut dir, Dentry { ino: *ino, kind: inode.kind, name: name.clone() })?;
        if inode.is_dir() {
            inode.parent = *parent;
        }
        let links = if inode.is_dir() { &mut dir.nlink } else { &mut inode.nlink };
        *links = links.checked_add(1).filter(|links| *links <= MAX_LINKS).ok_or(Error::TooManyLinks)?;
        self.txn.put_inode(*parent, Some(dir));
        self.txn.put_inode(*ino, Some(inode));
        Ok(())
    }

    fn put_inode(&mut self, change: &PatchInode) -> Result<()> {
        let PatchInode { ino, attributes, .. } = *change;
        let mut inode = if change.is_new { self.create(change)? } else { self.changeable(ino)? };
        unprotected(&inode)?;
        if inode.kind != attributes.kind {
            return Err(Error::Conflict);
        }
        (inode.mode, inode.uid, inode.gid) = (attributes.mode & mode::PERMISSIONS, attributes.uid, attributes.gid);
        if let Some(xattrs) = &change.xattrs {
            self.replace_xattrs(ino, &mut inode, xattrs)?;
        }
        if let Some(pieces) = &change.content {
            if inode.kind != FileKind::Regular || attributes.size > MAX_FILE_BYTES {
                return Err(Error::Invalid);
            }
            self.replace_content(ino, &mut inode, pieces)?;
            inode.size = attributes.size;
        }
        self.txn.put_inode(ino, Some(inode));
        Ok(())
    }

    fn create(&mut self, PatchInode { ino, attributes, target, .. }: &PatchInode) -> Result<Inode> {
        self.txn.check_unused(*ino)?;
        self.txn.count_inode(*ino)?;
        self.unnamed.insert(*ino);
        match (attributes.kind, target) {
            (FileKind::Symlink, Some(target)) => self.txn.put(Table::Symlink, keys::ino(*ino), target.clone()),
            (FileKind::Symlink | FileKind::Mount, None) | (_, Some(_)) => return Err(Error::Invalid),
            (_, None) => {}
        }
        Ok(Inode {
            nlink: if attributes.is_dir() { 2 } else { 0 },
            size: target.as_ref().map_or(0, |target| target.len() as u64),
            allocated: 0,
            ctime: self.now,
            parent: Ino(0),
            flags: attributes.flags.inherited(),
            ..*attributes
        })
    }

    /// Sets what changing the names would overwrite or be hindered by.
    fn finish_inode(&mut self, PatchInode { ino, is_new, attributes, .. }: &PatchInode) -> Result<()> {
        if *is_new && self.unnamed.contains(ino) {
            return Err(Error::Invalid);
        }
        let mut inode = Inode { atime: attributes.atime, mtime: attributes.mtime, ..self.txn.inode(*ino)? };
        if attributes.protection().is_set() {
            inode.set_protection(attributes.protection());
            self.txn.require_version(PROTECTION_VERSION)?;
        }
        self.txn.put_inode(*ino, Some(inode));
        Ok(())
    }

    fn replace_xattrs(&mut self, ino: Ino, inode: &mut Inode, xattrs: &[(Bytes, Bytes)]) -> Result<()> {
        self.txn.delete_range(Table::Xattr, keys::prefix(ino.0))?;
        for flag in [InodeFlags::XATTR, InodeFlags::ACL_ACCESS, InodeFlags::ACL_DEFAULT, InodeFlags::CAPABILITY] {
            inode.flags.set(flag, false);
        }
        for (name, value) in xattrs {
            if !(1..=MAX_XATTR_NAME_BYTES).contains(&name.len()) || name.contains(&0) || value.len() > MAX_XATTR_BYTES {
                return Err(Error::Invalid);
            }
            inode.flags.set(flag_of(name), true);
            self.txn.put(Table::Xattr, keys::xattr(ino, name), value.clone());
        }
        Ok(())
    }

    fn replace_content(&mut self, ino: Ino, inode: &mut Inode, pieces: &[(u64, Piece)]) -> Result<()> {
        self.remove_all_but_kept(ino, inode, pieces)?;
        let (mut end, mut before) = (0, None);
        for (offset, piece) in pieces {
            if let Piece::Kept { len, .. } = piece {
                if *offset < end {
                    return Err(Error::Invalid);
                }
                end = offset.saturating_add(*len);
                before = None;
            }
            for (skip, extent) in self.extents_of(piece)? {
                let at = offset.checked_add(skip).filter(|at| *at >= end && extent.len > 0).ok_or(Error::Invalid)?;
                end = at.checked_add(extent.len).filter(|end| *end <= MAX_FILE_BYTES).ok_or(Error::Invalid)?;
                if self.txn.counts_blobs() && extent.blob.is_some() && self.txn.find_blob(extent.blob)?.is_none() {
                    return Err(Error::Conflict);
                }
                before = Some(self.txn.add_extent_after(before, ino, inode, at, extent)?);
            }
        }
        Ok(())
    }

    /// Turns everything outside the kept ranges into a hole. It reads no extent within them.
    fn remove_all_but_kept(&mut self, ino: Ino, inode: &mut Inode, pieces: &[(u64, Piece)]) -> Result<()> {
        let mut start = 0;
        for (offset, piece) in pieces {
            if let Piece::Kept { len, .. } = piece {
                self.txn.remove_extents(ino, inode, start, *offset)?;
                start =
                    offset.checked_add(*len).filter(|end| *len > 0 && *end <= MAX_FILE_BYTES).ok_or(Error::Invalid)?;
            }
        }
        self.txn.remove_extents(ino, inode, start, u64::MAX).map(drop)
    }

    /// Returns the extents to store for a piece, each with its offset in the piece.
    fn extents_of(&mut self, piece: &Piece) -> Result<Vec<(u64, Extent)>> {
        match *piece {
            // Only now is it certain where compaction has left the bytes. A branch stores the address itself.
            Piece::Extent(address) if self.txn.counts_blobs() => {
                let located = follow_pins(self.txn, address)?.into_iter();
                Ok(located.scan(0, |at, extent| Some((std::mem::replace(at, *at + extent.len), extent))).collect())
            }
            Piece::Extent(address) => Ok(vec![(0, address)]),
            Piece::Kept { .. } => Ok(Vec::new()),
            Piece::Staged { offset, len } => {
                let (staging, end) = (self.staging.ok_or(Error::Invalid)?, offset.saturating_add(len));
                self.txn.find_inode(staging)?.filter(|inode| inode.size >= end).ok_or(Error::Conflict)?;
                let clip = |(at, extent): (u64, Extent)| {
                    let (start, stop) = (at.max(offset), (at + extent.len).min(end));
                    (start - offset, extent.part(start - at, stop - start))
                };
                Ok(extents(self.txn, staging, offset, end, usize::MAX)?.into_iter().map(clip).collect())
            }
        }
    }

    fn orphan_unnamed(&mut self) -> Result<()> {
        for ino in std::mem::take(&mut self.unnamed) {
            let inode = self.txn.inode(ino)?;
            if inode.is_dir() && inode.size > 0 {
                return Err(Error::Conflict);
            }
            self.txn.put_inode(ino, Some(Inode { nlink: 0, ..inode }));
            self.txn.put(Table::Orphan, keys::ino(ino), Bytes::new());
        }
        Ok(())
    }

    /// Checks that a directory's ancestors lead to the root. `rooted` remembers the directories of which that is known.
    fn check_rooted(&mut self, mut dir: Ino, rooted: &mut BTreeSet<Ino>) -> Result<()> {
        let mut path = BTreeSet::new();
        while !rooted.contains(&dir) {
            if !path.insert(dir) {
                return Err(Error::Conflict);
            }
            match self.txn.inode(dir)?.parent {
                parent if parent == dir => break,
                parent => dir = parent,
            }
        }
        rooted.extend(path);
        Ok(())
    }
}
