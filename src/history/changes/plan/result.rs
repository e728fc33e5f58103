//! Shows our tree as a [`Plan`] would leave it, so that the plan can be verified.

use bytes::Bytes;
use nexus_kernel::{Error, Ino, Result};

use super::Plan;
use super::draft::{Draft, Node};
use super::inodes::Content;
use crate::changes::path;
use crate::changes::tree::Slot;
use crate::rules::verify::{States, Violation};
use crate::rules::{FileStat, Files};

impl Plan<'_> {
    /// Returns the units that the plan would damage. `sources` are the states that it takes files from.
    pub(crate) fn verify(&self, sources: &[&dyn Files]) -> Result<Vec<Violation>> {
        let removed = self.draft.removed.values().map(|entry| entry.path.to_vec());
        let written = self.inodes.planned.values().map(|planned| planned.theirs.path.to_vec());
        States { before: &self.sides.ours.view, after: self, sources }.verify(&mut removed.chain(written))
    }

    /// Returns the inode or placeholder that a path leads to afterwards.
    fn resolve(&self, path: &[u8]) -> Result<Option<Ino>> {
        let ours = &self.sides.ours.view;
        let mut at = ours.root;
        for name in path::names(path) {
            let slot = Slot { parent: at, name: Bytes::copy_from_slice(name) };
            let next = match self.draft.added.get(&slot) {
                Some(Node::Moved(entry)) => Some(entry.ino),
                Some(Node::NewDir(ino, _) | Node::Inode(ino)) => Some(*ino),
                Some(Node::Copy(_)) => return Err(Error::Invalid),
                None if Draft::is_placeholder(at) || self.draft.removed.contains_key(&slot) => None,
                None => ours.lookup(at, name)?,
            };
            let Some(next) = next else { return Ok(None) };
            at = next;
        }
        Ok(Some(at))
    }

    fn content_of(&self, ino: Ino) -> Result<Planned<'_>> {
        let ours = Planned::Stored(&self.sides.ours.view, ino);
        let Some(planned) = self.inodes.planned.get(&ino) else { return Ok(ours) };
        Ok(match &planned.content {
            Content::Same | Content::Ours if !Draft::is_placeholder(ino) => ours,
            Content::Same | Content::Ours | Content::Theirs => {
                Planned::Stored(&self.sides.theirs.view, planned.theirs.ino)
            }
            Content::Merged { texts, .. } => Planned::Text(texts.merge(self.sides)?.ok_or(Error::Conflict)?.text),
        })
    }
}

/// Where the content of a file of the result is.
enum Planned<'a> {
    Stored(&'a crate::changes::view::View, Ino),
    Text(Vec<u8>),
}

impl Files for Plan<'_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        let Some(ino) = self.resolve(path)? else { return Ok(None) };
        Ok(match self.content_of(ino)? {
            Planned::Stored(view, ino) => view.inode(ino)?.map(FileStat::from),
            Planned::Text(text) => {
                let kind = nexus_kernel::model::FileKind::Regular;
                Some(FileStat { kind, size_bytes: text.len() as u64, mtime: self.sides.ours.view.zone.now() })
            }
        })
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let Some(parent) = self.resolve(dir)? else { return Ok(Vec::new()) };
        let added = self.draft.added.range(Slot { parent, name: Bytes::new() }..).map(|(slot, _)| slot);
        let mut names: Vec<_> = added.take_while(|slot| slot.parent == parent).map(|slot| slot.name.to_vec()).collect();
        if !Draft::is_placeholder(parent) {
            for entry in self.sides.ours.view.list(parent)? {
                let slot = Slot { parent, name: entry.name };
                if !self.draft.removed.contains_key(&slot) {
                    names.push(slot.name.to_vec());
                }
            }
        }
        Ok(names)
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        match self.content_of(self.resolve(path)?.ok_or(Error::Stale)?)? {
            Planned::Stored(view, ino) => view.read(ino, offset, len),
            Planned::Text(text) => Ok(text.into_iter().skip(offset as usize).take(len as usize).collect()),
        }
    }
}
