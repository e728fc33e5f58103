//! Changes of a zone that were acknowledged on this node and then lost, before anybody had synced them: whoever syncs
//! one of the files afterwards is told, each open file once, and one that was opened later if nobody was told yet.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::NexusFs;
use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, ZoneIndex};

/// Files that are remembered one by one; beyond that, all of a zone have lost something.
const MOST: usize = 65_536;
/// Stands for all files of a zone.
const ALL: Ino = Ino(0);

/// What is lost of a file.
#[derive(Default)]
struct Loss {
    /// Files opened before have lower handles.
    before: u64,
    is_told: bool,
    told: HashSet<u64>,
}

/// What is lost of all.
#[derive(Default)]
pub(super) struct Undone {
    is_some: AtomicBool,
    nodes: Mutex<HashMap<FileId, Loss>>,
}

impl Undone {
    fn note(&self, node: FileId, before: u64) {
        let mut nodes = self.nodes.lock();
        let node = if nodes.len() < MOST { node } else { FileId::new(node.zone(), ALL) };
        nodes.insert(node, Loss { before, ..Loss::default() });
        self.is_some.store(true, Ordering::Release);
    }

    fn tell(&self, node: FileId, handle: u64) -> bool {
        let mut nodes = self.nodes.lock();
        let mut is_new = false;
        for node in [node, FileId::new(node.zone(), ALL)] {
            let Some(loss) = nodes.get_mut(&node) else { continue };
            if !loss.is_told || handle < loss.before {
                is_new |= loss.told.insert(handle);
                loss.is_told = true;
            }
        }
        is_new
    }
}

impl NexusFs {
    /// Changes of these inodes of a zone were acknowledged here, and are lost.
    pub fn record_writeback_errors(&self, index: ZoneIndex, inodes: &[Ino]) {
        let before = self.next_handle.load(Ordering::Relaxed);
        inodes.iter().for_each(|ino| self.undone.note(FileId::new(index, *ino), before));
    }

    /// Fails if acknowledged changes of the file or directory were lost that its opener was not told of yet. To be
    /// asked after a sync.
    pub fn check_writeback_errors(&self, node: FileId, handle: u64) -> Result<()> {
        match self.undone.is_some.load(Ordering::Acquire) && self.undone.tell(node, handle) {
            true => Err(Error::Io("changes were lost that had not been synced".into())),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_who_had_it_open_is_told_once_and_later_ones_if_nobody_was() {
        let (undone, node) = (Undone::default(), |ino| FileId::new(ZoneIndex(1), Ino(ino)));
        assert!(!undone.tell(node(5), 1));
        undone.note(node(5), 10);
        assert!(!undone.tell(node(6), 1), "another file");
        assert!(undone.tell(node(5), 12), "nobody was told yet");
        assert!(!undone.tell(node(5), 13) && !undone.tell(node(5), 12));
        assert!(undone.tell(node(5), 3) && undone.tell(node(5), 4));
        assert!(!undone.tell(node(5), 3));
        undone.note(node(5), 20);
        assert!(undone.tell(node(5), 3), "once more");
        (0..MOST as u64).for_each(|ino| undone.note(node(100 + ino), 20));
        assert!(undone.tell(node(7), 1), "there are too many to tell which");
    }
}
