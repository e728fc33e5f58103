//! Compact per-inode state for the checker.

use std::collections::HashMap;

use nexus_kernel::Ino;
use nexus_kernel::model::FileKind;

const PAGE: u64 = 512;

/// What the checker has learned about an inode.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Mark {
    /// Its kind, once it was listed.
    pub kind: Option<FileKind>,
    /// The number of directory entries seen for it.
    pub links: u32,
    /// A directory whose entries were counted, or a file whose extents were.
    pub counted: bool,
    /// A directory whose chain of parents reaches the root.
    pub rooted: bool,
    /// Whether it is on the orphan list.
    pub orphan: bool,
}

/// Marks by inode number, stored in pages because numbers in use are dense.
#[derive(Default)]
pub(crate) struct Marks {
    pages: HashMap<u64, Vec<Mark>>,
}

impl Marks {
    /// An inode's mark.
    pub(super) fn get(&self, ino: Ino) -> Mark {
        let page = self.pages.get(&(ino.0 / PAGE));
        page.and_then(|page| page.get((ino.0 % PAGE) as usize)).copied().unwrap_or_default()
    }

    /// Changes an inode's mark.
    pub(super) fn change(&mut self, ino: Ino, change: impl FnOnce(&mut Mark)) {
        let page = self.pages.entry(ino.0 / PAGE).or_insert_with(|| vec![Mark::default(); PAGE as usize]);
        if let Some(mark) = page.get_mut((ino.0 % PAGE) as usize) {
            change(mark);
        }
    }
}
