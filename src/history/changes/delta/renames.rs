//! Finds the renames between two trees by the content of their files.

use nexus_kernel::Result;

use crate::changes::tree::{Entry, Tree};
use crate::rules::renames::{self, Unpaired};

pub(crate) type Rename = renames::Rename<Entry>;

/// Pairs deleted files of `old` with added files of `new`. All must be regular, and not empty.
pub(crate) fn find(old: &Tree, new: &Tree, deleted: Vec<Entry>, added: Vec<Entry>) -> Result<Vec<Rename>> {
    let in_tree = |tree, entries: Vec<Entry>| entries.into_iter().map(|entry| InTree { tree, entry }).collect();
    let found = renames::find(in_tree(old, deleted), in_tree(new, added))?;
    Ok(found.into_iter().map(|rename| Rename { old: rename.old.entry, new: rename.new.entry }).collect())
}

#[derive(Clone)]
struct InTree<'a> {
    tree: &'a Tree,
    entry: Entry,
}

impl Unpaired for InTree<'_> {
    fn path(&self) -> &[u8] {
        &self.entry.path
    }

    fn size_bytes(&self) -> u64 {
        self.entry.inode.size
    }

    fn needs_equal_content(&self) -> bool {
        self.entry.inode.nlink != 1
    }

    fn has_same_content(&self, other: &Self) -> Result<bool> {
        self.tree.version(&self.entry).has_same_content(other.tree.version(&other.entry))
    }

    fn read(&self) -> Result<Vec<u8>> {
        self.tree.view.read(self.entry.ino, 0, self.entry.inode.size)
    }
}
