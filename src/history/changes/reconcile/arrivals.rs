//! Finds a place in the zone for each name that the branch has added, from the top down.

use std::collections::HashMap;

use bytes::Bytes;
use nexus_kernel::model::Inode;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Ino, Result};

use super::{Content, PlannedInode, Planner, WHOLE_ZONE};
use crate::changes::compare::is_same;
use crate::changes::path;
use crate::changes::tree::{Entry, Slot};
use crate::changes::types::ConflictKind;

/// The longest name that a conflict copy gets. It leaves room for the suffix of a database's journal.
const MAX_COPY_NAME_BYTES: usize = 247;
/// A longer end of a name does not count as its extension.
const MAX_EXTENSION_BYTES: usize = 16;

/// A local entry that needs a name in the zone.
pub(crate) enum Arrival {
    /// A new name of the file that has this inode number in the zone.
    Existing(Entry, Ino),
    /// A file or an empty directory that the zone gets a copy of.
    Copy(Entry),
    /// A version of a file that cannot be combined with the zone's.
    Conflicting(Entry),
    /// An entry that is copied with everything below it, under this name.
    Subtree(Entry, Bytes),
    /// The local members of a unit, and its stem. They keep their names only if the zone has none of `names`.
    Unit { members: Vec<Entry>, stem: Bytes, suffixes: &'static [&'static str] },
}

impl Arrival {
    fn path(&self) -> &[u8] {
        match self {
            Arrival::Existing(entry, _)
            | Arrival::Copy(entry)
            | Arrival::Conflicting(entry)
            | Arrival::Subtree(entry, _) => &entry.path,
            Arrival::Unit { members, .. } => members.first().map_or(&[], |member| &member.path),
        }
    }
}

/// Returns `name.conflict-LABEL.ext`, with `number` after the label unless it is 1.
fn conflict_name(name: &[u8], is_dir: bool, label: &str, number: u64) -> Bytes {
    let dot = name.iter().rposition(|byte| *byte == b'.');
    let dot = dot.filter(|at| !is_dir && *at > 0 && name.len() - at <= MAX_EXTENSION_BYTES);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let tag = if number == 1 { format!(".conflict-{label}") } else { format!(".conflict-{label}-{number}") };
    let mut len = stem.len().min(MAX_COPY_NAME_BYTES.saturating_sub(tag.len() + extension.len()));
    // Do not split a UTF-8 character.
    while len > 0 && stem.get(len).is_some_and(|byte| byte & 0xC0 == 0x80) {
        len -= 1;
    }
    [stem.split_at(len).0, tag.as_bytes(), extension].concat().into()
}

fn with_suffix(stem: &[u8], suffix: &[u8]) -> Bytes {
    [stem, suffix].concat().into()
}

impl Planner<'_> {
    pub(super) fn place_arrivals(&mut self) -> Result<()> {
        let mut arrivals = std::mem::take(&mut self.arrivals);
        arrivals.sort_by(|a, b| a.path().cmp(b.path()));
        for arrival in arrivals {
            match arrival {
                Arrival::Unit { members, stem, suffixes } => self.place_unit(&members, &stem, suffixes)?,
                Arrival::Existing(entry, _)
                | Arrival::Copy(entry)
                | Arrival::Conflicting(entry)
                | Arrival::Subtree(entry, _)
                    if self.arrived.contains(&entry.slot) && !self.moved_dirs.contains(&entry.ino) => {}
                Arrival::Existing(entry, ino) => {
                    let parent = self.parent_for(&entry)?;
                    self.add(parent, &entry, ino, None)?;
                }
                Arrival::Copy(entry) => {
                    let parent = self.parent_for(&entry)?;
                    self.place_copy(parent, &entry)?;
                }
                Arrival::Conflicting(entry) => {
                    let parent = self.parent_for(&entry)?;
                    let ino = self.copy(&entry)?;
                    self.add(parent, &entry, ino, Some(ConflictKind::BothChanged))?;
                }
                Arrival::Subtree(entry, name) => {
                    let parent = self.parent_for(&entry)?;
                    let wanted = Slot { parent, name };
                    let name = self.free_name(&wanted, entry.is_dir(), &[""], false)?;
                    if name != wanted.name {
                        self.draft.conflict(&wanted, Some(name.clone()), ConflictKind::BothChanged);
                    }
                    self.copy_subtree(&entry, Slot { parent, name })?;
                }
            }
        }
        Ok(())
    }

    /// Returns the zone's directory for a local entry, and brings back the directories that are missing.
    fn parent_for(&mut self, entry: &Entry) -> Result<Ino> {
        let mut missing = Vec::new();
        let mut dir = self.sides.local.parent(entry)?;
        let mut parent = loop {
            match self.copies.get(&dir.ino) {
                Some(ino) => break *ino,
                None if self.sides.shared.dir(dir.ino)?.is_some() => break self.changeable(dir.ino)?,
                None => {
                    let above = self.sides.local.parent(&dir)?;
                    missing.push(std::mem::replace(&mut dir, above));
                }
            }
        };
        for dir in missing.iter().rev() {
            self.place_copy(parent, dir)?;
            parent = *self.copies.get(&dir.ino).ok_or(Error::Conflict)?;
        }
        Ok(parent)
    }

    /// Returns a directory of the zone, and fails if it is immutable. Elsewhere its files would have other protection.
    fn changeable(&self, dir: Ino) -> Result<Ino> {
        let Some(entry) = self.sides.shared.dir(dir)?.filter(|entry| entry.inode.protection().immutable) else {
            return Ok(dir);
        };
        let path = printable(&path::reported(&entry.path)).to_string();
        Err(Error::Unavailable(format!(
            "the directory \"{path}\" has become immutable: run `chattr -i` on another member"
        )))
    }

    /// Returns the zone's entry that keeps a name.
    fn occupant(&self, slot: &Slot) -> Result<Option<Entry>> {
        if self.draft.removed.contains_key(slot) {
            Ok(None)
        } else {
            self.sides.shared.child_of(slot.parent, &slot.name)
        }
    }

    /// Returns the name in `slot`, or a conflict name, that is free with each of `suffixes`.
    fn free_name(&self, slot: &Slot, is_dir: bool, suffixes: &[&str], is_conflict: bool) -> Result<Bytes> {
        let mut number = u64::from(is_conflict);
        'names: loop {
            let name =
                if number == 0 { slot.name.clone() } else { conflict_name(&slot.name, is_dir, self.label, number) };
            number += 1;
            for suffix in suffixes {
                let slot = Slot { parent: slot.parent, name: with_suffix(&name, suffix.as_bytes()) };
                if self.draft.added.contains_key(&slot) || self.occupant(&slot)?.is_some() {
                    continue 'names;
                }
            }
            return Ok(name);
        }
    }

    /// Gives `ino` the name of a local entry in `parent`, or a conflict name if that is taken or `conflict` is set.
    fn add(&mut self, parent: Ino, entry: &Entry, ino: Ino, conflict: Option<ConflictKind>) -> Result<()> {
        let wanted = Slot { parent, name: entry.slot.name.clone() };
        let name = self.free_name(&wanted, entry.is_dir(), &[""], conflict.is_some())?;
        if name != wanted.name {
            let is_mixed = self.occupant(&wanted)?.is_some_and(|other| other.is_dir() != entry.is_dir());
            let kind = if is_mixed { ConflictKind::FileAndDirectory } else { ConflictKind::BothChanged };
            self.draft.conflict(&wanted, Some(name.clone()), conflict.unwrap_or(kind));
        } else if self.draft.inodes.get(&ino).is_some_and(|planned| planned.is_new)
            && !entry.is_dir()
            && !self.sides.base.entries_of(entry.ino)?.is_empty()
            && self.sides.shared.entries_of(entry.ino)?.is_empty()
        {
            self.draft.conflict(&wanted, None, ConflictKind::ChangedAndDeleted);
        }
        self.link(Slot { parent, name }, entry, ino);
        Ok(())
    }

    fn link(&mut self, slot: Slot, entry: &Entry, ino: Ino) {
        self.arrived.insert(entry.slot.clone());
        self.draft.parents.extend(entry.is_dir().then_some((ino, slot.parent)));
        self.draft.added.insert(slot, ino);
    }

    /// Copies a file or an empty directory, unless the zone's entry of that name can take its place.
    fn place_copy(&mut self, parent: Ino, entry: &Entry) -> Result<()> {
        let sides = self.sides;
        let is_absorbed = match self.occupant(&Slot { parent, name: entry.slot.name.clone() })? {
            Some(other) if entry.is_dir() && other.is_dir() && sides.local.dir(other.ino)?.is_none() => {
                let united = self.changeable(other.ino)?;
                self.copies.insert(entry.ino, united);
                true
            }
            Some(other) if !entry.is_dir() && !other.is_dir() => {
                // The name must stay, and with it the content that stands for the local file.
                let is_free = !self.draft.inodes.contains_key(&other.ino);
                let base = sides.base.child_of(entry.slot.parent, &entry.slot.name)?.filter(|base| !base.is_dir());
                // A file that has replaced one hard link must not change the others.
                let base = base.filter(|base| base.ino == entry.ino || other.inode.nlink == 1);
                let is_absorbed = is_free && is_same(sides.local.version(entry), sides.shared.version(&other))?
                    || base.map_or(Ok(false), |base| self.combine(&base, entry, &other))?;
                if is_absorbed {
                    self.draft.rely_on(&other);
                    self.draft.displaced.extend((other.ino != entry.ino).then(|| (entry.clone(), false)));
                }
                is_absorbed
            }
            _ => false,
        };
        if is_absorbed {
            self.arrived.insert(entry.slot.clone());
            return Ok(());
        }
        let ino = self.copy(entry)?;
        self.add(parent, entry, ino, None)
    }

    /// Returns the zone's copy of a local inode. It has the same number if the zone does not use that.
    fn copy(&mut self, entry: &Entry) -> Result<Ino> {
        if let Some(ino) = self.copies.get(&entry.ino) {
            return Ok(*ino);
        }
        let ino = self.new_inode(entry)?;
        self.copies.insert(entry.ino, ino);
        Ok(ino)
    }

    fn new_inode(&mut self, entry: &Entry) -> Result<Ino> {
        let shared = &self.sides.shared.view;
        let is_unused = shared.inode(entry.ino)?.is_none() && !self.draft.inodes.contains_key(&entry.ino);
        let ino = if is_unused { entry.ino } else { shared.zone.allocate_ino()? };
        self.draft.displaced.extend((!is_unused && !entry.is_dir()).then(|| (entry.clone(), false)));
        let inode = Inode { flags: entry.inode.flags.inherited(), ..entry.inode };
        let xattrs = Some(self.sides.local.view.xattrs(entry.ino)?);
        let content = Content::Local(entry.clone());
        self.draft.inodes.insert(ino, PlannedInode { is_new: true, inode, xattrs, content });
        Ok(ino)
    }

    /// Copies a local entry and everything below it to a free slot.
    fn copy_subtree(&mut self, top: &Entry, slot: Slot) -> Result<()> {
        let mut copies = HashMap::new();
        for entry in self.sides.local.subtree(top)? {
            let ino = match copies.get(&entry.ino) {
                Some(ino) => *ino,
                None => self.new_inode(&entry)?,
            };
            let parent = copies.get(&entry.slot.parent).copied();
            copies.insert(entry.ino, ino);
            let slot = parent.map_or_else(|| slot.clone(), |parent| Slot { parent, name: entry.slot.name.clone() });
            self.link(slot, &entry, ino);
            self.copies.extend(entry.is_dir().then_some((entry.ino, ino)));
        }
        Ok(())
    }

    /// Copies the local version of a unit whole, beside the zone's.
    fn place_unit(&mut self, members: &[Entry], stem: &Bytes, suffixes: &[&str]) -> Result<()> {
        let Some(first) = members.first().filter(|first| !self.arrived.contains(&first.slot)) else { return Ok(()) };
        if first.path.is_empty() {
            return self.place_root(first);
        }
        let wanted = Slot { parent: self.parent_for(first)?, name: stem.clone() };
        let name = self.free_name(&wanted, first.is_dir(), suffixes, false)?;
        match name == *stem {
            true => self.draft.conflict(&wanted, None, ConflictKind::ChangedAndDeleted),
            false => self.draft.conflict(&wanted, Some(name.clone()), ConflictKind::BothChanged),
        }
        for member in members {
            let name = with_suffix(&name, member.slot.name.get(stem.len()..).unwrap_or_default());
            self.copy_subtree(member, Slot { parent: wanted.parent, name })?;
        }
        Ok(())
    }

    /// Copies the local version of a zone that is itself a bare repository. The only place for it is inside the zone's.
    fn place_root(&mut self, root: &Entry) -> Result<()> {
        let parent = self.changeable(Ino::ROOT)?;
        let name = self.free_name(&Slot { parent, name: Bytes::from_static(b"repository") }, true, &[""], true)?;
        let contested = Slot { parent, name: Bytes::from_static(WHOLE_ZONE) };
        self.draft.conflict(&contested, Some(name.clone()), ConflictKind::BothChanged);
        self.copy_subtree(root, Slot { parent, name })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_name_keeps_the_extension_and_fits() {
        let name = |name: &str, is_dir, number| conflict_name(name.as_bytes(), is_dir, "b-2030-01-02", number);
        assert_eq!(name("notes.txt", false, 1), "notes.conflict-b-2030-01-02.txt");
        assert_eq!(name("notes.txt", false, 2), "notes.conflict-b-2030-01-02-2.txt");
        assert_eq!(name(".profile", false, 1), ".profile.conflict-b-2030-01-02");
        assert_eq!(name("v1.2", true, 1), "v1.2.conflict-b-2030-01-02");
        let long = name(&format!("{}.txt", "é".repeat(125)), false, 1);
        assert!(long.len() <= MAX_COPY_NAME_BYTES && str::from_utf8(&long).unwrap().ends_with("02.txt"));
    }
}
