//! Checks inodes, directory entries and extended attributes.

use std::ops::ControlFlow;

use nexus_kernel::model::{
    self, Acl, Dentry, FileKind, Inode, InodeFlags, MAX_FILE_BYTES, SLOT_BITS, Usage, XATTR_ACL_ACCESS,
    XATTR_ACL_DEFAULT, ZoneInfo, keys, name_hash,
};
use nexus_kernel::ports::metastore::MetaRead;
use nexus_kernel::{Ino, Name, Result, Table};

use super::Checker;

/// Running counts for one directory's entries.
#[derive(Default)]
struct DirectoryCounts {
    ino: Ino,
    entries: u64,
    subdirectories: u32,
    displaced: bool,
}

impl Checker<'_> {
    pub(super) fn list_inodes(&mut self, state: &dyn MetaRead) -> Result<()> {
        self.each(state, Table::Inode, |checker, key, value| {
            let ino = Ino(keys::parse_one(key)?);
            let inode: Inode = model::decode("inode", value)?;
            checker.summary.inodes += 1;
            checker.marks.change(ino, |mark| mark.kind = Some(inode.kind));
            if ino.0 == 0 || ino > Ino::MAX {
                checker.damage(format_args!("inode {ino}: invalid inode number"));
            }
            if inode.kind == FileKind::Mount {
                checker.damage(format_args!("inode {ino}: a mount is not a valid inode type"));
            }
            if inode.mode & !model::mode::PERMISSIONS != 0 {
                checker.damage(format_args!("inode {ino}: mode {:o} has unknown bits", inode.mode));
            }
            if inode.size > MAX_FILE_BYTES {
                checker.damage(format_args!("inode {ino}: size {} exceeds the maximum file size", inode.size));
            }
            Ok(())
        })?;
        self.each(state, Table::Orphan, |checker, key, _| {
            let ino = Ino(keys::parse_one(key)?);
            if checker.marks.get(ino).kind.is_none() {
                checker.damage(format_args!("orphan {ino}: there is no such inode"));
            }
            checker.marks.change(ino, |mark| mark.orphan = true);
            Ok(())
        })
    }

    pub(super) fn check_dentries(&mut self, state: &dyn MetaRead) -> Result<()> {
        let seed = state.zone_info()?.map(|info| info.hash_seed);
        let mut directory = DirectoryCounts::default();
        self.each(state, Table::Dentry, |checker, key, value| {
            let (parent, position) = keys::parse_pair(key)?;
            let parent = Ino(parent);
            if parent != directory.ino {
                let done =
                    std::mem::replace(&mut directory, DirectoryCounts { ino: parent, ..DirectoryCounts::default() });
                checker.check_entries(state, &done)?;
            }
            checker.summary.dentries += 1;
            directory.entries += 1;
            let dentry: Dentry = model::decode("dentry", value)?;
            let name = format!("{:?} in directory {parent}", String::from_utf8_lossy(&dentry.name));
            if Name::new(&dentry.name).is_err() {
                checker.damage(format_args!("{name}: invalid name"));
            }
            if let Some(seed) = seed {
                let first = name_hash(seed, &dentry.name);
                if position < first || position >= first + (1 << SLOT_BITS) {
                    checker.damage(format_args!("{name}: stored at a position that lookups do not search"));
                }
                directory.displaced |= position != first;
                if position > first && checker.has_duplicate(state, parent, (first, position), &dentry)? {
                    checker.damage(format_args!("{name}: duplicate entry"));
                }
            }
            // A mount point is a directory of this zone, whatever happens to the mounted zone.
            let is_dir = matches!(dentry.kind, FileKind::Directory | FileKind::Mount);
            let wanted = if is_dir { FileKind::Directory } else { dentry.kind };
            let mark = checker.marks.get(dentry.ino);
            match mark.kind {
                None => checker.damage(format_args!("{name}: inode {} does not exist", dentry.ino)),
                Some(kind) if kind != wanted => {
                    checker.damage(format_args!("{name}: inode {} has a different file type", dentry.ino));
                }
                Some(_) => {}
            }
            if is_dir {
                let is_mount = dentry.kind == FileKind::Mount;
                if state.inode(dentry.ino)?.is_some_and(|child| child.flags.has(InodeFlags::MOUNT) != is_mount) {
                    checker.damage(format_args!(
                        "{name}: the entry and its directory disagree on whether it is a mount point"
                    ));
                }
                directory.subdirectories += 1;
                if let Some(child) = state.inode(dentry.ino)?.filter(|child| child.parent != parent) {
                    checker.damage(format_args!("{name}: inode {} records its parent as {}", dentry.ino, child.parent));
                }
            }
            checker.marks.change(dentry.ino, |mark| mark.links = mark.links.saturating_add(1));
            Ok(())
        })?;
        self.check_entries(state, &directory)
    }

    /// Whether the same name occurs at an earlier position in its hash slot.
    fn has_duplicate(
        &self,
        state: &dyn MetaRead,
        parent: Ino,
        (first, position): (u64, u64),
        dentry: &Dentry,
    ) -> Result<bool> {
        let mut duplicate = false;
        let (start, end) = (keys::dentry(parent, first), keys::dentry(parent, position));
        state.scan(Table::Dentry, &start, &end, &mut |_, value| {
            duplicate |= model::decode::<Dentry>("dentry", value).is_ok_and(|other| other.name == dentry.name);
            if duplicate { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(duplicate)
    }

    /// Checks a directory's inode against its entries.
    fn check_entries(&mut self, state: &dyn MetaRead, directory: &DirectoryCounts) -> Result<()> {
        let ino = directory.ino;
        if ino.0 == 0 {
            return Ok(());
        }
        let Some(inode) = state.inode(ino)?.filter(Inode::is_dir) else {
            self.damage(format_args!("directory {ino}: has {} entries, but does not exist", directory.entries));
            return Ok(());
        };
        self.marks.change(ino, |mark| mark.counted = true);
        if inode.size != directory.entries {
            self.damage(format_args!("directory {ino}: counts {} entries, has {}", inode.size, directory.entries));
        }
        if inode.nlink != directory.subdirectories.saturating_add(2) {
            self.damage(format_args!(
                "directory {ino}: {} links for {} subdirectories",
                inode.nlink, directory.subdirectories
            ));
        }
        if directory.displaced && !inode.flags.has(InodeFlags::COLLIDED) {
            self.damage(format_args!("directory {ino}: has hash collisions, but its collision flag is not set"));
        }
        Ok(())
    }

    pub(super) fn check_inodes(&mut self, state: &dyn MetaRead) -> Result<()> {
        let mut highest = Ino::ROOT;
        let mut allocated = self.pinned_bytes;
        if self.marks.get(Ino::ROOT).kind != Some(FileKind::Directory) {
            self.damage("the root directory is missing");
        }
        self.each(state, Table::Inode, |checker, key, value| {
            let ino = Ino(keys::parse_one(key)?);
            let inode: Inode = model::decode("inode", value)?;
            highest = highest.max(ino);
            allocated = allocated.saturating_add(inode.allocated);
            let mark = checker.marks.get(ino);
            if mark.orphan != (inode.nlink == 0) {
                let text =
                    if mark.orphan { "is an orphan, but has links" } else { "has no links, but is not an orphan" };
                checker.damage(format_args!("inode {ino}: {text}"));
            }
            if inode.is_dir() {
                checker.check_directory(state, ino, &inode)?;
            } else {
                if mark.links != inode.nlink {
                    checker.damage(format_args!(
                        "inode {ino}: link count is {}, but it has {} names",
                        inode.nlink, mark.links
                    ));
                }
                if !mark.counted && inode.allocated != 0 {
                    checker.damage(format_args!("inode {ino}: counts {} bytes, but has none", inode.allocated));
                }
            }
            if inode.kind == FileKind::Symlink {
                match state.get(Table::Symlink, &keys::ino(ino))? {
                    Some(target) if target.len() as u64 == inode.size => {}
                    Some(_) => checker.damage(format_args!("symlink {ino}: its size differs from its target's length")),
                    None => checker.damage(format_args!("symlink {ino}: its target is missing")),
                }
            }
            Ok(())
        })?;
        let usage = state.usage()?;
        if usage.next_ino <= highest {
            self.damage(format_args!("the next inode number is {}, but {highest} is in use", usage.next_ino));
        }
        let expected = Usage { inodes: self.summary.inodes, allocated, next_ino: usage.next_ino };
        if usage != expected {
            self.damage(format_args!(
                "the zone counts {} inodes and {} bytes, has {} and {}",
                usage.inodes, usage.allocated, expected.inodes, expected.allocated
            ));
        }
        Ok(())
    }

    fn check_directory(&mut self, state: &dyn MetaRead, ino: Ino, inode: &Inode) -> Result<()> {
        let mark = self.marks.get(ino);
        let expected = u32::from(inode.nlink != 0 && ino != Ino::ROOT);
        if mark.links != expected {
            self.damage(format_args!("directory {ino}: has {} names", mark.links));
        }
        if !mark.counted && (inode.size != 0 || !matches!(inode.nlink, 0 | 2)) {
            self.damage(format_args!(
                "directory {ino}: counts {} entries and {} links, but is empty",
                inode.size, inode.nlink
            ));
        }
        if inode.nlink == 0 {
            return Ok(());
        }
        // Walk up until reaching the root or a directory known to lead to it.
        let mut ancestors = vec![ino];
        let mut at = ino;
        while at != Ino::ROOT && !self.marks.get(at).rooted {
            let parent = state.inode(at)?.filter(Inode::is_dir).map(|inode| inode.parent);
            match parent {
                Some(parent) if (ancestors.len() as u64) <= self.summary.inodes => at = parent,
                Some(_) => {
                    self.damage(format_args!("directory {ino}: is part of a cycle"));
                    break;
                }
                None => {
                    self.damage(format_args!("directory {ino}: its ancestor {at} does not exist"));
                    break;
                }
            }
            ancestors.push(at);
        }
        // Mark the whole path, so that a problem is reported once and not for every descendant.
        for ino in ancestors {
            self.marks.change(ino, |mark| mark.rooted = true);
        }
        Ok(())
    }

    pub(super) fn check_attributes(&mut self, state: &dyn MetaRead) -> Result<()> {
        self.each(state, Table::Symlink, |checker, key, _| {
            let ino = Ino(keys::parse_one(key)?);
            let is_mount = state.inode(ino)?.is_some_and(|inode| inode.flags.has(InodeFlags::MOUNT));
            if checker.marks.get(ino).kind != Some(FileKind::Symlink) && !is_mount {
                checker.damage(format_args!("a symlink target belongs to inode {ino}, which is not a symlink"));
            }
            Ok(())
        })?;
        self.each(state, Table::Xattr, |checker, key, value| {
            let name = keys::parse_xattr_name(key)?;
            let ino = Ino(keys::parse_one(key.get(..8).unwrap_or_default())?);
            let shown = String::from_utf8_lossy(name).into_owned();
            let Some(inode) = state.inode(ino)? else {
                checker.damage(format_args!("attribute {shown:?} belongs to inode {ino}, which does not exist"));
                return Ok(());
            };
            let flag = match name {
                XATTR_ACL_ACCESS => InodeFlags::ACL_ACCESS,
                XATTR_ACL_DEFAULT => InodeFlags::ACL_DEFAULT,
                b"security.capability" => InodeFlags::CAPABILITY,
                _ => InodeFlags::XATTR,
            };
            if !inode.flags.has(flag) {
                checker.damage(format_args!("inode {ino}: has attribute {shown:?}, but not the flag for it"));
            }
            if (flag == InodeFlags::ACL_ACCESS || flag == InodeFlags::ACL_DEFAULT)
                && !matches!(Acl::parse(value), Ok(Some(_)))
            {
                checker.damage(format_args!("inode {ino}: {shown} is not a valid ACL"));
            }
            Ok(())
        })?;
        self.each(state, Table::Inode, |checker, key, value| {
            let ino = Ino(keys::parse_one(key)?);
            let inode: Inode = model::decode("inode", value)?;
            for (flag, name) in
                [(InodeFlags::ACL_ACCESS, XATTR_ACL_ACCESS), (InodeFlags::ACL_DEFAULT, XATTR_ACL_DEFAULT)]
            {
                if inode.flags.has(flag) && state.get(Table::Xattr, &keys::xattr(ino, name))?.is_none() {
                    checker.damage(format_args!("inode {ino}: is missing its {}", String::from_utf8_lossy(name)));
                }
            }
            Ok(())
        })
    }

    pub(super) fn check_settings(&mut self, state: &dyn MetaRead) -> Result<()> {
        if state.get(Table::Sys, &keys::sys(ZoneInfo::KEY))?.is_none() {
            self.damage("the zone's id record is missing");
        }
        Ok(())
    }
}
