//! Recomputes link counts, directory sizes, allocated bytes and the zone's usage.

use std::collections::BTreeMap;

use nexus_kernel::Ino;
use nexus_kernel::model::{Extent, FileKind, InodeFlags, Usage};

use super::Repair;

/// Counts of a directory's entries.
#[derive(Clone, Copy, Default)]
struct EntryCounts {
    entries: u64,
    subdirectories: u32,
    displaced: bool,
}

impl Repair {
    pub(super) fn counts(&mut self) {
        let mut counts: BTreeMap<u64, EntryCounts> = BTreeMap::new();
        let mut links: BTreeMap<u64, u32> = BTreeMap::new();
        for ((parent, position), dentry) in &self.model.dentries {
            let one = counts.entry(*parent).or_default();
            one.entries += 1;
            one.displaced |= *position != self.model.first_position(&dentry.name);
            if dentry.kind == FileKind::Directory {
                one.subdirectories = one.subdirectories.saturating_add(1);
            }
            if dentry.kind != FileKind::Mount {
                let count = links.entry(dentry.ino.0).or_default();
                *count = count.saturating_add(1);
            }
        }
        let allocated = self.allocated();
        let mut messages = Vec::new();
        for (ino, inode) in &mut self.model.inodes {
            let orphan = self.model.orphans.contains(ino);
            let bytes = allocated.get(ino).copied().unwrap_or(0);
            // Its counts follow from the files that were moved there, and a dry run would give a new one another number.
            let is_reported = self.lost_found != Some(*ino);
            let mut set = |what: &str, old: &mut u64, new: u64| {
                if std::mem::replace(old, new) != new && is_reported {
                    messages.push(format!("inode {ino}: set its {what} to {new}"));
                }
            };
            set("number of bytes on disk", &mut inode.allocated, bytes);
            let mut nlink = u64::from(inode.nlink);
            if inode.is_dir() {
                let counts = counts.get(ino).copied().unwrap_or_default();
                set("number of entries", &mut inode.size, counts.entries);
                set("number of links", &mut nlink, if orphan { 0 } else { u64::from(counts.subdirectories) + 2 });
                if counts.displaced && !inode.flags.has(InodeFlags::COLLIDED) {
                    inode.flags.set(InodeFlags::COLLIDED, true);
                    messages.push(format!("directory {ino}: set its hash collision flag"));
                }
            } else {
                set("number of names", &mut nlink, u64::from(links.get(ino).copied().unwrap_or(0)));
            }
            inode.nlink = u32::try_from(nlink).unwrap_or(u32::MAX);
        }
        messages.into_iter().for_each(|text| self.report(text));
    }

    /// Recomputes the zone's usage, which includes the `pinned` ranges.
    pub(super) fn usage(&mut self, pinned: &[Extent]) {
        let total = self.model.extents.values().chain(pinned).fold(0u64, |sum, extent| sum.saturating_add(extent.len));
        let old = self.model.usage;
        let next_ino = old.next_ino.max(Ino(self.highest().0 + 1));
        let new = Usage { inodes: self.model.inodes.len() as u64, allocated: total, next_ino };
        if old.next_ino != next_ino {
            self.report(format_args!("set the next inode number to {next_ino}"));
        }
        if (old.inodes, old.allocated) != (new.inodes, new.allocated) {
            self.report(format_args!("set the zone's usage to {} inodes and {} bytes", new.inodes, new.allocated));
        }
        self.model.usage = new;
    }
}
