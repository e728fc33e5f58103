//! Checks single files and directories of a snapshot or branch, and works out how to correct them.
//!
//! A fix may leave a count wrong or a name unindexed. That is a flaw of its own, which the next check finds.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use nexus_kernel::model::history_keys::{self, NAME};
use nexus_kernel::model::{
    self, Blob, Dentry, Extent, FileKind, Inode, MAX_FILE_BYTES, SLOT_BITS, SnapshotPoint, keys, name_hash,
};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::names::names_of;
use nexus_kernel::{BlobId, Ino, Name, Result, Table};

use super::Write;
use crate::fsck::repair::LOST_TARGET;

/// Damage, and the writes to the snapshot or branch that correct it. Without any, it cannot be corrected.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flaw {
    pub text: String,
    pub fix: Vec<Write>,
}

/// A snapshot or branch, and the flaws found so far.
pub(super) struct Tree<'a> {
    pub state: &'a dyn MetaRead,
    /// The zone that has the blob records of what branches have written.
    pub host: &'a dyn MetaRead,
    /// The zone that has the blob records of inherited content.
    pub origin: &'a dyn MetaRead,
    pub has_index: bool,
    pub seed: Option<u64>,
    pub flaws: Vec<Flaw>,
}

impl Tree<'_> {
    pub(super) fn top(&mut self, top: Ino) -> Result<()> {
        if !self.state.inode(top)?.is_some_and(|inode| inode.is_dir()) {
            self.flaw("its top directory is missing".into(), []);
        }
        Ok(())
    }

    /// Checks an inode that a snapshot contains, and with `list` its entries or extents.
    pub(super) fn saved_inode(&mut self, ino: Ino, list: bool) -> Result<()> {
        match self.state.inode(ino)? {
            Some(inode) => self.inode(ino, inode, list),
            None => {
                for name in names_of(self.state, ino)? {
                    let seed = self.seed.unwrap_or_default();
                    if let Some((position, entry)) =
                        nexus_kernel::machine::find_dentry(self.state, seed, name.parent, &name.name)?
                    {
                        self.entry(name.parent, position, &entry)?;
                    }
                }
                Ok(())
            }
        }
    }

    /// Checks a position in a directory that a snapshot contains.
    pub(super) fn saved_entry(&mut self, key: &[u8]) -> Result<()> {
        let ((parent, position), Some(value)) = (keys::parse_pair(key)?, self.state.get(Table::Dentry, key)?) else {
            return Ok(());
        };
        self.entry(Ino(parent), position, &Dentry::decode(&value)?)
    }

    /// Checks an inode that a branch has changed, and its place in the tree. `rooted` has the directories whose ancestors
    /// have been checked.
    pub(super) fn branch_inode(&mut self, ino: Ino, base: SnapshotPoint, rooted: &mut BTreeSet<Ino>) -> Result<()> {
        let Some(inode) = self.state.inode(ino)? else { return self.lost_inode(ino, base.top) };
        self.inode(ino, inode, true)?;
        if ino == base.top {
            return Ok(());
        }
        let (names, is_orphan) =
            (names_of(self.state, ino)?, self.state.get(Table::Orphan, &keys::ino(ino))?.is_some());
        let (count, links) = (names.len() as u32, if inode.is_dir() { inode.nlink.min(1) } else { inode.nlink });
        // A file of the base may have further names outside the top, and the index may not have all of them yet.
        let is_exact = ino >= base.usage.next_ino || inode.is_dir() && self.has_index;
        if is_exact && count == 0 && links > 0 {
            let fix = self.adoption(base.top, ino, &inode)?;
            self.flaw(format!("inode {ino}: has no name (a repair links it as #{ino} in the top directory)"), fix);
        } else if is_exact && count != links {
            let fix = match inode.is_dir() {
                true => (links == 0).then(|| put_inode(ino, &Inode { nlink: 2, ..inode })).transpose()?,
                false => Some(put_inode(ino, &Inode { nlink: count, ..inode })?),
            };
            self.flaw(format!("inode {ino}: has {count} names instead of {links}"), fix);
        } else if is_orphan != (links == 0) {
            let fix = (Table::Orphan, keys::ino(ino), (links == 0).then(Bytes::new));
            self.flaw(format!("inode {ino}: its links and the orphan list disagree"), [fix]);
        } else if inode.is_dir() && links > 0 && names.iter().all(|name| name.parent == inode.parent) {
            self.ancestors(ino, rooted)?;
        }
        Ok(())
    }

    fn ancestors(&mut self, ino: Ino, rooted: &mut BTreeSet<Ino>) -> Result<()> {
        let (mut path, mut at) = (BTreeSet::new(), Some(ino));
        // A missing ancestor is reported by itself.
        while let Some(dir) = at.filter(|dir| !rooted.contains(dir)) {
            if !path.insert(dir) {
                self.flaw(format!("directory {ino}: is not below the top directory"), []);
                break;
            }
            at = self.state.inode(dir)?.map(|dir| dir.parent);
        }
        rooted.extend(path);
        Ok(())
    }

    /// Reports the entries or extents that a branch has of an inode that does not exist. They get a new one.
    fn lost_inode(&mut self, ino: Ino, top: Ino) -> Result<()> {
        let (entries, extents) = (self.list::<Dentry>(Table::Dentry, ino)?, self.list::<Extent>(Table::Extent, ino)?);
        let Some(top) = self.state.inode(top)? else { return Ok(()) };
        let blank = Inode { mode: 0o700, nlink: 2, size: 0, flags: Default::default(), ..top };
        let size = extents.last().map_or(0, |(at, extent)| at.saturating_add(extent.len));
        let file = Inode { kind: FileKind::Regular, mode: 0o600, nlink: 1, size, parent: Ino(0), ..blank };
        let fix = put_inode(ino, if entries.is_empty() { &file } else { &blank })?;
        self.flaw(format!("inode {ino}: has entries or content, but no attributes"), [fix]);
        Ok(())
    }

    /// Returns the writes that give an inode a name in the top directory, or nothing if that name is taken.
    fn adoption(&self, top: Ino, ino: Ino, inode: &Inode) -> Result<Vec<Write>> {
        let entry = Dentry { ino, kind: inode.kind, name: format!("#{ino}").into() };
        let position = name_hash(self.seed.unwrap_or_default(), &entry.name);
        let key = keys::dentry(top, position);
        if self.state.get(Table::Dentry, &key)?.is_some() {
            return Ok(Vec::new());
        }
        let name = (Table::Sys, history_keys::key(NAME, &[ino.0, top.0, position]), Some(entry.name.clone()));
        Ok(vec![(Table::Dentry, key, Some(model::encode(&entry)?)), name])
    }

    fn inode(&mut self, ino: Ino, inode: Inode, list: bool) -> Result<()> {
        let valid =
            Inode { mode: inode.mode & model::mode::PERMISSIONS, size: inode.size.min(MAX_FILE_BYTES), ..inode };
        if inode.kind == FileKind::Mount || inode != valid {
            let kind = if inode.kind == FileKind::Mount { FileKind::Directory } else { inode.kind };
            self.flaw(
                format!("inode {ino}: has an invalid type, mode or size"),
                [put_inode(ino, &Inode { kind, ..valid })?],
            );
            return Ok(());
        }
        match inode.kind {
            FileKind::Symlink => {
                match self.state.get(Table::Symlink, &keys::ino(ino))?.map(|target| target.len() as u64) {
                    None => {
                        let fix = (Table::Symlink, keys::ino(ino), Some(Bytes::from_static(LOST_TARGET)));
                        self.flaw(format!("symlink {ino}: its target is missing"), [fix]);
                    }
                    Some(size) if size != inode.size => {
                        let text = format!("symlink {ino}: its size differs from its target's length");
                        self.flaw(text, [put_inode(ino, &Inode { size, ..inode })?]);
                    }
                    Some(_) => {}
                }
            }
            FileKind::Directory if list => self.entries(ino, inode)?,
            FileKind::Regular if list => self.extents(ino, inode)?,
            _ => {}
        }
        Ok(())
    }

    fn entries(&mut self, ino: Ino, dir: Inode) -> Result<()> {
        let (state, (start, end), mut size, mut nlink) = (self.state, keys::prefix(ino.0), 0, 2);
        state.try_scan(Table::Dentry, &start, &end, &mut |key, value| {
            let entry: Dentry = model::decode("dentry", value)?;
            (size, nlink) = (size + 1, nlink + u32::from(entry.kind == FileKind::Directory));
            self.entry(ino, keys::parse_pair(key)?.1, &entry).map(ControlFlow::Continue)
        })?;
        let nlink = if (dir.nlink, size) == (0, 0) { 0 } else { nlink };
        if (dir.size, dir.nlink) != (size, nlink) {
            let text =
                format!("directory {ino}: counts {} entries and {} links, has {size} and {nlink}", dir.size, dir.nlink);
            self.flaw(text, [put_inode(ino, &Inode { size, nlink, ..dir })?]);
        }
        Ok(())
    }

    fn entry(&mut self, parent: Ino, position: u64, entry: &Dentry) -> Result<()> {
        let (key, indexed) =
            (keys::dentry(parent, position), history_keys::key(NAME, &[entry.ino.0, parent.0, position]));
        let is_findable =
            self.seed.is_none_or(|seed| name_hash(seed, &entry.name) >> SLOT_BITS == position >> SLOT_BITS);
        let (what, fix) = match self.state.inode(entry.ino)? {
            _ if !is_findable || Name::new(&entry.name).is_err() => {
                ("invalid name or position", (Table::Dentry, key, None))
            }
            None => ("its inode does not exist", (Table::Dentry, key, None)),
            Some(inode) if inode.kind != entry.kind && inode.kind != FileKind::Mount => {
                let fixed = model::encode(&Dentry { kind: inode.kind, ..entry.clone() })?;
                ("its inode has a different file type", (Table::Dentry, key, Some(fixed)))
            }
            Some(inode) if inode.nlink == 0 => (
                "its inode has no links",
                put_inode(entry.ino, &Inode { nlink: 1 + u32::from(inode.is_dir()), ..inode })?,
            ),
            Some(inode) if inode.is_dir() && inode.parent != parent => {
                // The top is its own parent.
                let is_there = inode.parent == entry.ino
                    || names_of(self.state, entry.ino)?.iter().any(|name| name.parent == inode.parent);
                let fix = if is_there {
                    (Table::Dentry, key, None)
                } else {
                    put_inode(entry.ino, &Inode { parent, ..inode })?
                };
                ("its inode records another parent", fix)
            }
            Some(_) if self.has_index && self.state.get(Table::Sys, &indexed)?.is_none() => {
                ("is missing from the name index", (Table::Sys, indexed, Some(entry.name.clone())))
            }
            Some(_) => return Ok(()),
        };
        self.flaw(format!("{:?} in directory {parent}: {what}", String::from_utf8_lossy(&entry.name)), [fix]);
        Ok(())
    }

    fn extents(&mut self, ino: Ino, file: Inode) -> Result<()> {
        let (flaws, mut end, mut allocated, mut holes) = (self.flaws.len(), 0, 0, Vec::new());
        for (at, extent) in self.list::<Extent>(Table::Extent, ino)? {
            let (place, stop) = (format!("inode {ino}, extent at {at}"), at.saturating_add(extent.len));
            if at < end || extent.len == 0 || stop > MAX_FILE_BYTES {
                self.flaw(
                    format!("{place}: is invalid, or overlaps the previous extent"),
                    [(Table::Extent, keys::extent(ino, at), None)],
                );
                continue;
            }
            holes.push((end, at.min(file.size)));
            (end, allocated) = (stop, allocated + extent.len);
            if extent.blob.is_some() && stop > file.size {
                self.flaw(
                    format!("{place}: extends beyond the file"),
                    [put_inode(ino, &Inode { size: stop, ..file })?],
                );
            } else if let Some((kept, blob)) = self.first_missing(extent)? {
                let mut fix = vec![put_lost(ino, (at + kept, stop))?];
                if kept > 0 {
                    fix.push((Table::Extent, keys::extent(ino, at), Some(model::encode(&extent.part(0, kept))?)));
                }
                self.flaw(format!("{place}: blob {:016x} has no record of its bytes, which are lost", blob.0), fix);
            }
        }
        if file.allocated != allocated && self.flaws.len() == flaws {
            holes.push((end, file.size));
            holes.retain(|(start, end)| start < end);
            // If the holes are exactly what is missing, they had content, and must not read as zeros.
            let fix = match allocated + holes.iter().map(|(start, end)| end - start).sum::<u64>() == file.allocated {
                true => holes.into_iter().map(|hole| put_lost(ino, hole)).collect::<Result<_>>()?,
                false => vec![put_inode(ino, &Inode { allocated, ..file })?],
            };
            self.flaw(format!("inode {ino}: counts {} bytes, its extents have {allocated}", file.allocated), fix);
        }
        Ok(())
    }

    /// Returns the first byte of an extent that no blob record keeps alive, and its blob.
    fn first_missing(&self, extent: Extent) -> Result<Option<(u64, BlobId)>> {
        let (blobs, mut at) = (if extent.is_inherited() { self.origin } else { self.host }, 0);
        for part in self.state.locate(extent)? {
            if part.blob.is_some() {
                let blob = blobs.get(Table::Blob, &keys::blob(part.blob))?;
                let blob = blob.map(|blob| model::decode::<Blob>("blob", &blob)).transpose()?;
                let kept =
                    blob.filter(|blob| blob.live > 0).map_or(0, |blob| blob.len.saturating_sub(part.blob_offset));
                if kept < part.len {
                    return Ok(Some((at + kept, part.blob)));
                }
            }
            at += part.len;
        }
        Ok(None)
    }

    /// Returns an inode's entries or extents with their positions.
    fn list<T: serde::de::DeserializeOwned>(&self, table: Table, ino: Ino) -> Result<Vec<(u64, T)>> {
        let ((start, end), mut found): ((Key, Key), _) = (keys::prefix(ino.0), Vec::new());
        self.state.try_scan(table, &start, &end, &mut |key, value| {
            found.push((keys::parse_pair(key)?.1, model::decode(table.name(), value)?));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    fn flaw(&mut self, text: String, fix: impl IntoIterator<Item = Write>) {
        self.flaws.push(Flaw { text, fix: fix.into_iter().collect() });
    }
}

fn put_inode(ino: Ino, inode: &Inode) -> Result<Write> {
    Ok((Table::Inode, keys::ino(ino), Some(model::encode(inode)?)))
}

fn put_lost(ino: Ino, (start, end): (u64, u64)) -> Result<Write> {
    let lost = Extent { len: end - start, blob: BlobId::LOST, blob_offset: 0 };
    Ok((Table::Extent, keys::extent(ino, start), Some(model::encode(&lost)?)))
}
