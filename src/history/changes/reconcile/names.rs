//! Goes through the changed inodes: updates the zone's, removes their old names, and lists the names that arrive.

use std::collections::{BTreeSet, HashSet};

use nexus_kernel::{Ino, Result};

use super::arrivals::Arrival;
use super::units::{Origin, Units};
use super::{Planner, Sides};
use crate::changes::compare::is_same;
use crate::changes::tree::Entry;
use crate::changes::types::ConflictKind;
use crate::changes::unit::repository_kind;

/// The names that one inode has on each side.
pub(crate) struct Names {
    pub base: Vec<Entry>,
    pub local: Vec<Entry>,
    pub shared: Vec<Entry>,
}

fn has(names: &[Entry], name: &Entry) -> bool {
    names.iter().any(|other| other.slot == name.slot)
}

impl Names {
    /// The local names that the base lacks.
    fn gained(&self) -> impl Iterator<Item = &Entry> {
        self.local.iter().filter(|name| !has(&self.base, name))
    }

    /// The zone's names that the branch has removed.
    fn lost(&self) -> impl Iterator<Item = &Entry> {
        self.shared.iter().filter(|name| has(&self.base, name) && !has(&self.local, name))
    }
}

impl Planner<'_> {
    pub(super) fn plan(&mut self, changed: &BTreeSet<Ino>) -> Result<()> {
        let sides = self.sides;
        let mut all = Vec::new();
        for &ino in changed {
            let base = sides.base.entries_of(ino)?;
            let local = sides.local.entries_of(ino)?;
            if !base.is_empty() || !local.is_empty() {
                all.push(Names { base, local, shared: sides.shared.entries_of(ino)? });
            }
        }
        let mut units = Units::find(self, &all)?;
        let followed = self.follow_saves(&all, &mut units)?;
        all.retain(|names| !names.base.iter().chain(&names.local).any(|name| followed.contains(&name.ino)));
        let mut deleted_dirs = Vec::new();
        for mut names in all {
            let count = names.base.len() + names.local.len();
            units.exclude(Origin::Base, &mut names.base)?;
            units.exclude(Origin::Local, &mut names.local)?;
            if names.base.len() + names.local.len() < count {
                // The zone's inode is part of the other version of a unit.
                let gained = names.gained().map(|name| Arrival::Subtree(name.clone(), name.slot.name.clone()));
                self.arrivals.extend(gained);
                continue;
            }
            if names.shared.is_empty()
                && let Some(renumbered) = self.renumbered(&names.base)?
            {
                names.shared = renumbered;
                self.draft.displaced.extend(names.local.first().map(|local| (local.clone(), false)));
            }
            match (names.base.first(), names.local.first(), names.shared.first()) {
                (Some(base), None, Some(shared)) if base.is_dir() => deleted_dirs.push((base.clone(), shared.clone())),
                (Some(base), None, Some(shared)) => self.delete_file(&names, base, shared)?,
                (Some(base), Some(local), Some(shared)) => self.update(&names, base, local, shared)?,
                (Some(base), Some(local), None) => self.revive(&names, base, local)?,
                // Its creation was in flight.
                (None, Some(local), Some(_)) if local.is_dir() => {}
                (None, Some(_), _) => self.arrivals.extend(names.local.iter().cloned().map(Arrival::Copy)),
                (_, None, _) => {}
            }
        }
        deleted_dirs.sort_by(|a, b| b.1.path.cmp(&a.1.path));
        deleted_dirs.iter().try_for_each(|(base, shared)| self.delete_dir(base, shared))?;
        self.place_arrivals()?;
        self.replace_inodes()
    }

    /// Returns the zone's names of a file that has a new inode there, and is otherwise as in the base. A merge does that to
    /// programs, and the member goes on with the old numbers if it does not learn that the merge has succeeded.
    fn renumbered(&self, base_names: &[Entry]) -> Result<Option<Vec<Entry>>> {
        let Sides { base, local, shared } = self.sides;
        let Some(old) = base_names.first().filter(|old| !old.is_dir()) else { return Ok(None) };
        let Some(new) = shared.child_of(old.slot.parent, &old.slot.name)? else { return Ok(None) };
        if base.view.inode(new.ino)?.is_some() || local.view.inode(new.ino)?.is_some() {
            return Ok(None);
        }
        let names = shared.entries_of(new.ino)?;
        if names.len() != base_names.len() || !names.iter().all(|name| has(base_names, name)) {
            return Ok(None);
        }
        Ok(is_same(base.version(old), shared.version(&new))?.then_some(names))
    }

    /// Removes one of the zone's names, unless it is protected.
    pub(super) fn remove(&mut self, shared: &Entry) -> Result<bool> {
        let dir = self.sides.shared.parent(shared)?;
        if shared.inode.protection().is_set() || dir.inode.protection().is_set() {
            return Ok(false);
        }
        self.draft.removed.insert(shared.slot.clone(), shared.ino);
        if !shared.is_dir() {
            self.draft.rely_on(shared);
        }
        Ok(true)
    }

    /// Returns whether the branch has put another file at one of the zone's names of an inode.
    fn is_replaced_locally(&self, names: &Names) -> Result<bool> {
        for name in names.lost() {
            if self.sides.local.child_of(name.slot.parent, &name.slot.name)?.is_some_and(|other| !other.is_dir()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the zone has put another file at one of the names that an inode has kept in the branch.
    fn is_replaced_in_zone(&self, names: &Names) -> Result<bool> {
        for name in names.local.iter().filter(|name| has(&names.base, name) && !has(&names.shared, name)) {
            if self.sides.shared.child_of(name.slot.parent, &name.slot.name)?.is_some_and(|other| !other.is_dir()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn delete_file(&mut self, names: &Names, base: &Entry, shared: &Entry) -> Result<()> {
        let is_edited = !is_same(self.sides.base.version(base), self.sides.shared.version(shared))?;
        let mut stays = names.shared.iter().find(|name| is_edited || !has(&names.base, name));
        for name in names.lost().filter(|_| !is_edited) {
            if !self.remove(name)? {
                stays = Some(name);
            }
        }
        // A program that still has the deleted file open must not write to the version that stays.
        self.draft.displaced.extend(stays.map(|_| (base.clone(), false)));
        match stays {
            // The file that replaces it is merged with it, or becomes its conflict copy.
            Some(_) if is_edited && self.is_replaced_locally(names)? => {}
            Some(name) => self.draft.conflict(&name.slot, None, ConflictKind::ChangedAndDeleted),
            None => {}
        }
        Ok(())
    }

    /// Removes a directory if nothing is left in it. Those below it have had their turn.
    fn delete_dir(&mut self, base: &Entry, shared: &Entry) -> Result<()> {
        let mut remaining = self.sides.shared.list(shared)?;
        remaining.retain(|entry| !self.draft.removed.contains_key(&entry.slot));
        // A parent that an earlier merge has brought back may have another number.
        let is_in_place = base.slot == shared.slot || base.path == shared.path;
        if remaining.is_empty() && is_in_place && self.remove(shared)? {
            return Ok(());
        }
        let is_reported =
            |entry: &Entry| entry.is_dir() || self.draft.conflicts.iter().any(|found| found.0 == entry.slot);
        let is_recreated =
            self.sides.local.child_of(shared.slot.parent, &shared.slot.name)?.is_some_and(|new| new.is_dir());
        if !is_recreated && (remaining.is_empty() || !remaining.iter().all(is_reported)) {
            self.draft.conflict(&shared.slot, None, ConflictKind::ChangedAndDeleted);
        }
        Ok(())
    }

    /// Brings back what the zone has deleted, if the branch has changed or renamed it.
    fn revive(&mut self, names: &Names, base: &Entry, local: &Entry) -> Result<()> {
        let sides = self.sides;
        if !local.is_dir() && !is_same(sides.base.version(base), sides.local.version(local))? {
            self.arrivals.extend(names.local.iter().cloned().map(Arrival::Copy));
            return Ok(());
        }
        // It may equal the base only for the moment, as when a save has emptied it and is about to write.
        if !local.is_dir() {
            self.draft.displaced.push((local.clone(), false));
        }
        for name in names.gained() {
            for entry in sides.local.subtree(name)? {
                if sides.shared.entries_of(entry.ino)?.is_empty() {
                    // A repository must not be united with another of the same path.
                    let name = entry.slot.name.clone();
                    let is_repository = repository_kind(&sides.local, &entry)?.is_some();
                    self.arrivals.push(if is_repository {
                        Arrival::Subtree(entry, name)
                    } else {
                        Arrival::Copy(entry)
                    });
                }
            }
        }
        Ok(())
    }

    /// Deals with an inode that all sides have.
    fn update(&mut self, names: &Names, base: &Entry, local: &Entry, shared: &Entry) -> Result<()> {
        let sides = self.sides;
        let is_edited = !is_same(sides.base.version(base), sides.local.version(local))?;
        // An editor that keeps a backup gives the old inode another name. The other side's edit belongs to the path.
        let follows_path = !local.is_dir()
            && (is_edited && self.is_replaced_in_zone(names)?
                || self.is_replaced_locally(names)?
                    && !is_same(sides.base.version(base), sides.shared.version(shared))?);
        if follows_path {
            let kept = names.local.iter().filter(|name| is_edited || !has(&names.base, name));
            self.arrivals.extend(kept.cloned().map(Arrival::Copy));
            return Ok(());
        }
        let is_touched = !local.is_dir() && local.inode.mtime != base.inode.mtime;
        let is_combined = (is_edited || is_touched) && self.combine(base, local, shared)?;
        if is_edited && !is_combined {
            if !local.is_dir() {
                self.arrivals.extend(names.local.iter().cloned().map(Arrival::Conflicting));
                return Ok(());
            }
            self.draft.conflict(&shared.slot, None, ConflictKind::BothChanged);
        }
        self.rename(names, local, shared)
    }

    /// Gives the zone's inode the names that the branch has given it.
    fn rename(&mut self, names: &Names, local: &Entry, shared: &Entry) -> Result<()> {
        let gained: Vec<_> = names.gained().filter(|name| !has(&names.shared, name)).collect();
        let lost: Vec<_> = names.lost().collect();
        let has_moved = |side: &[Entry]| names.base.iter().any(|name| !has(side, name));
        let mut conflict = None;
        if gained.is_empty() {
            // Each side has removed the names that the other has kept.
            if lost.len() == names.shared.len() {
                return Ok(());
            }
        } else if self.cyclic.contains(&local.ino) {
            conflict = Some(ConflictKind::RenameCycle);
        } else if lost.is_empty() && has_moved(&names.local) && has_moved(&names.shared) {
            conflict = Some(ConflictKind::TwoRenames);
        } else if shared.inode.protection().is_set() {
            conflict = Some(ConflictKind::BothChanged);
        }
        for name in lost {
            if conflict.is_none() && !self.remove(name)? {
                conflict = Some(ConflictKind::ChangedAndDeleted);
                // The names that it has lost before this one must not be lost for good.
                self.draft.removed.retain(|_, ino| *ino != name.ino);
            }
        }
        match conflict {
            Some(kind) => self.draft.conflict(&shared.slot, None, kind),
            None => {
                self.moved_dirs.extend((local.is_dir() && !gained.is_empty()).then_some(local.ino));
                self.arrivals.extend(gained.into_iter().map(|name| Arrival::Existing(name.clone(), shared.ino)));
            }
        }
        Ok(())
    }

    /// Returns a moved directory that has become its own ancestor, if there is one.
    pub(super) fn find_cycle(&self) -> Result<Option<Ino>> {
        for &dir in &self.moved_dirs {
            let mut at = dir;
            let mut visited = HashSet::new();
            while at != Ino::ROOT && visited.insert(at) {
                at = match self.draft.parents.get(&at) {
                    Some(parent) => *parent,
                    None => self.sides.shared.dir(at)?.map_or(Ino::ROOT, |dir| dir.slot.parent),
                };
            }
            if at == dir {
                return Ok(Some(dir));
            }
        }
        Ok(None)
    }
}
