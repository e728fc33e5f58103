//! Follows a file that one side has renamed while a save gave it a new inode.
//!
//! Most editors write a temporary file and rename it over the old one. Without a rename, the name connects the versions,
//! and without a save, the inode does. With both, each side's *successor* of the base's file is found here: the inode
//! itself, a new file under its name, or else a new file with similar content.

use std::collections::{BTreeSet, HashMap, HashSet};

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use super::arrivals::Arrival;
use super::names::Names;
use super::units::{Origin, Units, is_in_unit};
use super::{Planner, Sides};
use crate::changes::compare::{if_readable, is_same};
use crate::changes::delta::renames;
use crate::changes::tree::{Entry, Tree};
use crate::changes::types::ConflictKind;

/// What editors append to the name of the version that a save replaces.
const BACKUP_SUFFIXES: [&[u8]; 4] = [b"~", b".bak", b".orig", b".old"];

/// What one side has made of a file of the base.
enum Fate {
    /// This is the file now.
    Successor(Entry),
    /// Neither its inode nor its name is left.
    Gone,
    /// It has several names now, or an unrelated file has taken its name.
    Unclear,
}

/// A file of the base that the branch has changed.
struct File<'a> {
    base: &'a Entry,
    /// The names that its inode has in the branch.
    local_names: &'a [Entry],
    local: Fate,
    shared: Fate,
}

/// The branch or the zone, with the trees that tell which of its files are new.
struct Side<'a> {
    tree: &'a Tree,
    base: &'a Tree,
    other: &'a Tree,
}

impl Side<'_> {
    fn is_new_file(&self, entry: &Entry) -> Result<bool> {
        Ok(is_plain_file(entry)
            && self.base.view.inode(entry.ino)?.is_none()
            && self.other.view.inode(entry.ino)?.is_none())
    }

    /// Returns whether an entry may be a saved file under a new name.
    fn is_addition(&self, entry: &Entry) -> Result<bool> {
        Ok(entry.inode.size > 0
            && self.is_new_file(entry)?
            && self.base.child_of(entry.slot.parent, &entry.slot.name)?.is_none())
    }

    /// `names` are those that the inode of `base` has on this side.
    fn fate(&self, base: &Entry, names: &[Entry]) -> Result<Fate> {
        if let Some(new) = self.tree.child_of(base.slot.parent, &base.slot.name)?
            && new.ino != base.ino
        {
            let is_save = self.is_new_file(&new)? && names.iter().all(|name| is_backup_of(name, base));
            return Ok(if is_save { Fate::Successor(new) } else { Fate::Unclear });
        }
        Ok(match names {
            [] => Fate::Gone,
            [only] if !is_backup_of(only, base) => Fate::Successor(only.clone()),
            _ => Fate::Unclear,
        })
    }

    /// Pairs deleted files of the base with added ones by their content. The result is keyed by the old inodes.
    fn match_content(&self, mut deleted: Vec<Entry>, added: Vec<Entry>) -> Result<HashMap<Ino, Entry>> {
        deleted.retain(|entry| entry.inode.size > 0);
        let found = if_readable(renames::find(self.base, self.tree, deleted, added), Vec::new())?;
        Ok(found.into_iter().map(|rename| (rename.old.ino, rename.new)).collect())
    }
}

fn is_plain_file(entry: &Entry) -> bool {
    entry.inode.kind == FileKind::Regular && entry.inode.nlink == 1
}

fn is_backup_of(entry: &Entry, base: &Entry) -> bool {
    let suffix = entry.slot.name.strip_prefix(&*base.slot.name);
    entry.slot.parent == base.slot.parent && suffix.is_some_and(|suffix| BACKUP_SUFFIXES.contains(&suffix))
}

/// Finds the files that the branch has both saved and renamed, if the zone has changed any file that is gone here.
fn match_in_branch(branch: &Side<'_>, changed: &[Names], files: &mut [File<'_>]) -> Result<()> {
    let mut contested = HashSet::new();
    for File { base, local, shared, .. } in &*files {
        let is_contested = match (local, shared) {
            (Fate::Gone, Fate::Successor(shared)) => {
                shared.slot != base.slot || !is_same(branch.base.version(base), branch.other.version(shared))?
            }
            (Fate::Gone, Fate::Gone) => true,
            _ => false,
        };
        if is_contested {
            contested.insert(base.ino);
        }
    }
    if contested.is_empty() {
        return Ok(());
    }
    let mut added = Vec::new();
    for entry in changed.iter().flat_map(|names| &names.local) {
        if branch.is_addition(entry)? {
            added.push(entry.clone());
        }
    }
    // Uncontested files take part, because an added file may stem from one of them.
    let deleted = files.iter().filter(|file| matches!(file.local, Fate::Gone)).map(|file| file.base.clone());
    let mut matched = branch.match_content(deleted.collect(), added)?;
    for file in files.iter_mut().filter(|file| contested.contains(&file.base.ino)) {
        if let Some(new) = matched.remove(&file.base.ino) {
            file.local = Fate::Successor(new);
        }
    }
    Ok(())
}

/// Finds the files that the zone has both saved and renamed. There is no list of the zone's changes, so only the directory
/// that had the file is searched.
fn match_in_zone(zone: &Side<'_>, files: &mut [File<'_>]) -> Result<()> {
    let is_contested = |file: &File<'_>| matches!((&file.local, &file.shared), (Fate::Successor(_), Fate::Gone));
    let dirs: BTreeSet<Ino> =
        files.iter().filter(|file| is_contested(file)).map(|file| file.base.slot.parent).collect();
    let mut matched = HashMap::new();
    for dir in dirs {
        let (Some(old_dir), Some(new_dir)) = (zone.base.dir(dir)?, zone.tree.dir(dir)?) else { continue };
        let mut added = Vec::new();
        for entry in zone.tree.list(&new_dir)? {
            // An expired base lacks most of its files, which the time tells from new ones.
            if entry.inode.btime >= old_dir.inode.ctime && zone.is_addition(&entry)? {
                added.push(entry);
            }
        }
        let mut deleted = Vec::new();
        for entry in zone.base.list(&old_dir)? {
            if is_plain_file(&entry) && matches!(zone.fate(&entry, &zone.tree.entries_of(entry.ino)?)?, Fate::Gone) {
                deleted.push(entry);
            }
        }
        matched.extend(zone.match_content(deleted, added)?);
    }
    for file in files.iter_mut().filter(|file| is_contested(file)) {
        if let Some(new) = matched.remove(&file.base.ino) {
            file.shared = Fate::Successor(new);
        }
    }
    Ok(())
}

impl Planner<'_> {
    /// Plans the files that have been both saved and renamed. Returns the changed inodes that this has dealt with.
    pub(super) fn follow_saves(&mut self, changed: &[Names], units: &mut Units<'_>) -> Result<HashSet<Ino>> {
        let sides: &Sides = self.sides;
        let branch = Side { tree: &sides.local, base: &sides.base, other: &sides.shared };
        let zone = Side { tree: &sides.shared, base: &sides.base, other: &sides.local };
        let mut files = Vec::new();
        for names in changed {
            if let [base] = names.base.as_slice()
                && is_plain_file(base)
            {
                let local = branch.fate(base, &names.local)?;
                let shared = zone.fate(base, &names.shared)?;
                files.push(File { base, local_names: &names.local, local, shared });
            }
        }
        match_in_branch(&branch, changed, &mut files)?;
        match_in_zone(&zone, &mut files)?;
        let mut planned = HashSet::new();
        for file in &files {
            let base = file.base;
            let (Fate::Successor(local), Fate::Successor(shared)) = (&file.local, &file.shared) else { continue };
            let is_saved = local.ino != base.ino || shared.ino != base.ino;
            let is_renamed = local.slot != base.slot || shared.slot != base.slot;
            if !is_saved || !is_renamed {
                continue;
            }
            // The files of a unit make sense only together.
            if is_in_unit(&sides.base, base)?
                || is_in_unit(&sides.local, local)?
                || is_in_unit(&sides.shared, shared)?
                || units.has_dealt_with(Origin::Base, base)?
                || units.has_dealt_with(Origin::Local, local)?
            {
                continue;
            }
            self.follow(base, local, shared)?;
            let backups = file.local_names.iter().filter(|name| name.ino != local.ino);
            self.arrivals.extend(backups.cloned().map(Arrival::Copy));
            planned.extend([base.ino, local.ino]);
        }
        Ok(planned)
    }

    /// Gives the zone's successor of a file the content and the name of the branch's.
    fn follow(&mut self, base: &Entry, local: &Entry, shared: &Entry) -> Result<()> {
        let sides = self.sides;
        let is_edited = !is_same(sides.base.version(base), sides.local.version(local))?;
        let is_touched = local.inode.mtime != base.inode.mtime;
        let is_combined = (is_edited || is_touched) && self.combine(base, local, shared)?;
        if is_edited && !is_combined {
            self.arrivals.push(Arrival::Conflicting(local.clone()));
            return Ok(());
        }
        self.draft.rely_on(shared);
        self.draft.displaced.push((local.clone(), false));
        if local.slot == base.slot || local.slot == shared.slot {
            return Ok(());
        }
        if shared.slot != base.slot {
            self.draft.conflict(&shared.slot, None, ConflictKind::TwoRenames);
        } else if self.remove(shared)? {
            self.arrivals.push(Arrival::Existing(local.clone(), shared.ino));
        } else {
            self.draft.conflict(&shared.slot, None, ConflictKind::ChangedAndDeleted);
        }
        Ok(())
    }
}
