//! Checks the files that snapshots and branches show.
//!
//! What they share with the live state has been checked there, so only saved values and overlay records are visited,
//! each in one snapshot that has it. The time is proportional to the history, not to the number of snapshots.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use nexus_kernel::model::history_keys::{self, NAME, SAVED};
use nexus_kernel::model::{
    self, Blob, Branch, Dentry, Extent, FileKind, Inode, MAX_FILE_BYTES, SLOT_BITS, keys, name_hash,
};
use nexus_kernel::ports::metastore::{Key, MetaRead};
use nexus_kernel::query::history::{SnapshotScope, SnapshotView};
use nexus_kernel::query::names::names_of;
use nexus_kernel::{Ino, Name, Result, SnapshotId, Table};

use super::records::{problem, require};
use super::{Inspector, Snapshots, Subject, Timeline};
use crate::fsck::holders::{damage_of, scan_prefix, snapshot_title};

/// The number of an inode's saved versions whose entries or extents are all listed. A large directory that changes
/// between thousands of snapshots would otherwise be listed thousands of times. Its changed entries are always checked.
const LISTED_VERSIONS: usize = 8;

impl Inspector<'_, '_> {
    pub(super) fn snapshot_trees(&mut self, timeline: &Timeline<'_>, snapshots: &Snapshots) -> Result<()> {
        let (state, of_branch) = (timeline.state, timeline.branch.is_some());
        let mut scope = SnapshotScope::new(snapshots.values().map(|snapshot| snapshot.point), of_branch);
        let mut found = Vec::new();
        let mut check = |id: SnapshotId, check: &dyn Fn(&Tree<'_>) -> Result<()>| -> Result<()> {
            let Some(snapshot) = snapshots.get(&id) else { return Ok(()) };
            let view = SnapshotView::new(state, snapshot.point, of_branch);
            found.extend(damage_of(check(&self.tree(&view)?))?.err().map(|text| (id, text)));
            Ok(())
        };
        for (id, snapshot) in snapshots {
            check(*id, &|tree| tree.directory(snapshot.point.top).map(drop))?;
        }
        for table in [Table::Inode, Table::Dentry].into_iter().filter(|_| !snapshots.is_empty()) {
            let (mut previous, mut versions) = ((Key::new(), SnapshotId(0)), 0);
            scan_prefix(state, &[SAVED, table as u8], |saved, _| {
                let Ok((_, key, epoch)) = history_keys::parse_saved(saved) else { return Ok(()) };
                let Some(ino) = history_keys::owner(table, key) else { return Ok(()) };
                let (last, mut after) = std::mem::replace(&mut previous, (Key::from_slice(key), epoch));
                if *last != *key {
                    (after, versions) = (SnapshotId(0), 0);
                }
                if after >= epoch {
                    return Ok(());
                }
                let Ok(containing) = damage_of(scope.containing(state, ino, after, epoch))? else { return Ok(()) };
                let Some(&id) = containing.first() else { return Ok(()) };
                versions += 1;
                check(id, &|tree| match table {
                    Table::Inode => tree.inode(ino, versions <= LISTED_VERSIONS).map(drop),
                    _ => tree.state.get(table, key)?.map_or(Ok(()), |value| tree.entry(key, &value).map(drop)),
                })
            })?;
        }
        for (id, text) in BTreeSet::from_iter(found) {
            let text = format!("{}{}: {text}", timeline.prefix(), snapshot_title(state, self.host, id)?);
            (self.report)(Subject::Snapshot(timeline.branch.map(|branch| branch.id), id), text);
        }
        Ok(())
    }

    pub(super) fn branch_tree(&mut self, timeline: &Timeline<'_>, branch: &Branch) -> Result<()> {
        let (tree, mut found) = (self.tree(timeline.state)?, BTreeSet::new());
        found.extend(damage_of(tree.directory(branch.base.top))?.err());
        let mut changed = BTreeSet::new();
        for table in [Table::Inode, Table::Dentry, Table::Extent] {
            scan_prefix(self.host, &history_keys::overlay(branch.id, table, &[]), |stored, record| {
                let owner = history_keys::parse_inner(stored).ok().and_then(|(_, key)| history_keys::owner(table, key));
                changed.extend(owner.filter(|_| !record.is_empty()));
                Ok(())
            })?;
        }
        let mut rooted = BTreeSet::from([branch.base.top]);
        for ino in changed {
            found.extend(damage_of(tree.changed_inode(ino, branch, &mut rooted))?.err());
        }
        found.into_iter().for_each(|text| (self.report)(Subject::Branch(branch.id), timeline.prefix() + &text));
        Ok(())
    }

    fn tree<'t>(&'t self, state: &'t dyn MetaRead) -> Result<Tree<'t>> {
        let seed = self.origin.zone_info()?.map(|info| info.hash_seed);
        Ok(Tree { state, host: self.host, origin: self.origin, has_index: self.has_index, seed })
    }
}

/// A snapshot or branch. Each method fails with the first damage that it finds.
struct Tree<'a> {
    state: &'a dyn MetaRead,
    host: &'a dyn MetaRead,
    origin: &'a dyn MetaRead,
    has_index: bool,
    seed: Option<u64>,
}

impl Tree<'_> {
    fn existing(&self, ino: Ino) -> Result<Inode> {
        self.state.inode(ino)?.ok_or_else(|| problem(format!("inode {ino} does not exist")))
    }

    fn directory(&self, ino: Ino) -> Result<Inode> {
        let inode = self.existing(ino)?;
        require(inode.is_dir(), || format!("inode {ino} is not a directory")).map(|()| inode)
    }

    /// Checks an inode, and with `list` its entries or extents.
    fn inode(&self, ino: Ino, list: bool) -> Result<Inode> {
        let inode = self.existing(ino)?;
        let is_valid = inode.kind != FileKind::Mount
            && inode.mode & !model::mode::PERMISSIONS == 0
            && inode.size <= MAX_FILE_BYTES;
        require(is_valid, || format!("inode {ino}: has an invalid type, mode or size"))?;
        match inode.kind {
            FileKind::Symlink => {
                let len = self.state.get(Table::Symlink, &keys::ino(ino))?.map(|target| target.len() as u64);
                require(len == Some(inode.size), || format!("symlink {ino}: its target is missing or cut short"))?;
            }
            FileKind::Directory if list => self.entries(ino, &inode)?,
            FileKind::Regular if list => self.extents(ino, &inode)?,
            _ => {}
        }
        Ok(inode)
    }

    /// Checks an inode that a branch has changed, and its place in the tree. `rooted` has the directories that are known
    /// to be below the top.
    fn changed_inode(&self, ino: Ino, branch: &Branch, rooted: &mut BTreeSet<Ino>) -> Result<()> {
        let inode = self.inode(ino, true)?;
        let is_orphan = self.state.get(Table::Orphan, &keys::ino(ino))?.is_some();
        require(is_orphan == (inode.nlink == 0), || format!("inode {ino}: its links and the orphan list disagree"))?;
        if ino == branch.base.top {
            return Ok(());
        }
        let (names, links) = (names_of(self.state, ino)?.len(), inode.nlink as usize);
        let links = if inode.is_dir() { links.min(1) } else { links };
        // A file of the base may have further names outside the top, and the index may not have all of them yet.
        let is_exact = ino >= branch.base.usage.next_ino || inode.is_dir() && self.has_index;
        require(names == links || !is_exact, || format!("inode {ino}: has {names} names instead of {links}"))?;
        let (mut path, mut at) = (BTreeSet::new(), ino);
        while inode.is_dir() && !is_orphan && !rooted.contains(&at) {
            require(path.insert(at), || format!("directory {ino}: is not below the top directory"))?;
            at = self.directory(at)?.parent;
        }
        rooted.extend(path);
        Ok(())
    }

    fn entries(&self, ino: Ino, dir: &Inode) -> Result<()> {
        let ((start, end), mut entries, mut links) = (keys::prefix(ino.0), 0, 2);
        self.state.try_scan(Table::Dentry, &start, &end, &mut |key, value| {
            entries += 1;
            links += u32::from(self.entry(key, value)?.is_dir());
            Ok(ControlFlow::Continue(()))
        })?;
        require(dir.size == entries, || format!("directory {ino}: counts {} entries, has {entries}", dir.size))?;
        require(dir.nlink == links || (dir.nlink, entries) == (0, 0), || {
            format!("directory {ino}: {} links for {} subdirectories", dir.nlink, links - 2)
        })
    }

    /// Checks a directory entry, and returns its inode.
    fn entry(&self, key: &[u8], value: &[u8]) -> Result<Inode> {
        let ((parent, position), entry) = (keys::parse_pair(key)?, model::decode::<Dentry>("dentry", value)?);
        let said = |what: &str| format!("{:?} in directory {parent}: {what}", String::from_utf8_lossy(&entry.name));
        let is_findable =
            self.seed.is_none_or(|seed| name_hash(seed, &entry.name) >> SLOT_BITS == position >> SLOT_BITS);
        require(is_findable && Name::new(&entry.name).is_ok(), || said("invalid name or position"))?;
        let inode = self.state.inode(entry.ino)?.ok_or_else(|| problem(said("its inode does not exist")))?;
        require(inode.kind == entry.kind, || said("its inode has a different file type"))?;
        require(inode.nlink > 0, || said("its inode has no links"))?;
        require(!inode.is_dir() || inode.parent.0 == parent, || said("its inode records another parent"))?;
        let indexed = history_keys::key(NAME, &[entry.ino.0, parent, position]);
        let is_indexed = !self.has_index || self.state.get(Table::Sys, &indexed)?.is_some();
        require(is_indexed, || said("is missing from the name index")).map(|()| inode)
    }

    fn extents(&self, ino: Ino, file: &Inode) -> Result<()> {
        let ((first, last), mut end, mut allocated) = (keys::prefix(ino.0), 0, 0);
        self.state.try_scan(Table::Extent, &first, &last, &mut |key, value| {
            let ((_, at), extent) = (keys::parse_pair(key)?, model::decode::<Extent>("extent", value)?);
            let said = |what: &str| format!("inode {ino}, extent at {at}: {what}");
            require(at >= end, || said("overlaps the previous extent"))?;
            end = at.saturating_add(extent.len);
            let limit = if extent.blob.is_some() { file.size } else { MAX_FILE_BYTES };
            require(extent.len > 0 && end <= limit, || said("is empty or extends beyond the file"))?;
            allocated += extent.len;
            let blobs = if extent.is_inherited() { self.origin } else { self.host };
            for part in self.state.locate(extent)?.iter().filter(|part| part.blob.is_some()) {
                let blob = blobs.get(Table::Blob, &keys::blob(part.blob))?;
                let len = blob.map(|blob| model::decode::<Blob>("blob", &blob)).transpose()?.map_or(0, |blob| blob.len);
                require(part.blob_offset.saturating_add(part.len) <= len, || {
                    said(&format!("blob {:016x} has no record, or is too short", part.blob.0))
                })?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        require(file.allocated == allocated, || {
            format!("inode {ino}: counts {} bytes, its extents have {allocated}", file.allocated)
        })
    }
}
