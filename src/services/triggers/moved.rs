//! Finds the files of a directory that has been moved to where a trigger watches. The log has one event for them all.

use std::ops::ControlFlow;
use std::path::PathBuf;

use nexus_kernel::fs::{Attr, DirEntry};
use nexus_kernel::model::FileKind;
use nexus_kernel::{FileId, Ino};

use crate::error::Result;
use crate::event_log::Change;
use crate::host::join;
use crate::tree::{FileKey, Tree};
use crate::util::nanoseconds;

/// The jobs of one event are added in one transaction.
const MAX_ENTRIES: usize = 20_000;

/// A finished file in a moved directory.
pub(crate) struct Arrival {
    pub key: FileKey,
    /// From that directory.
    pub path: PathBuf,
}

/// A directory that has been renamed.
pub(crate) struct MovedDir {
    node: FileId,
    /// Where it is now.
    pub path: PathBuf,
}

/// Returns what a rename has moved, if that is a directory and still exists.
pub(super) fn moved_dir(tree: &Tree, rename: &Change) -> Option<MovedDir> {
    let node = FileId::new(tree.zone_index(&rename.zone)?, Ino(rename.ino));
    tree.fs().getattr(node).ok().filter(|found| found.inode.is_dir())?;
    Some(MovedDir { node, path: tree.path(node).ok()? })
}

/// Returns the regular files below a directory that have not been written since `rename`, or `None` if it has too many
/// entries. The others get a close of their own.
pub(super) fn arrivals(tree: &Tree, rename: &Change, top: &MovedDir) -> Result<Option<Vec<Arrival>>> {
    let mut found = Vec::new();
    let mut seen = 0;
    let mut pending = vec![(top.node, PathBuf::new(), 0)];
    while let Some((dir, path, cookie)) = pending.pop() {
        let mut entries: Vec<DirEntry> = Vec::new();
        tree.fs().readdir(dir, cookie, true, &mut |entry| {
            entries.push(entry);
            if entries.len() > MAX_ENTRIES { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        pending.extend(entries.last().map(|last| (dir, path.clone(), last.cookie)));
        for entry in entries.iter().filter(|entry| entry.name != "." && entry.name != "..") {
            seen += 1;
            let Some(Attr { node, inode }) = entry.attr.filter(|attr| attr.node.zone() == dir.zone()) else { continue };
            // A copy may have any modification time, but a file that is unchanged has an earlier ctime.
            let is_later = nanoseconds(inode.btime).max(nanoseconds(inode.mtime.min(inode.ctime))) > rename.time_ns;
            match inode.kind {
                FileKind::Directory => pending.push((node, join(&path, &entry.name), 0)),
                FileKind::Regular if !is_later => {
                    found.push(Arrival { key: tree.key(node)?, path: join(&path, &entry.name) })
                }
                _ => {}
            }
        }
        if seen > MAX_ENTRIES {
            return Ok(None);
        }
    }
    Ok(Some(found))
}
