//! Finds the *units* that both sides have changed: repositories, and databases with their journals. The files of a unit
//! make sense only together, so neither version gets any file of the other.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use nexus_kernel::{Ino, Result};

use super::arrivals::Arrival;
use super::names::Names;
use super::{Planner, Sides};
use crate::changes::tree::{Entry, Slot, Tree};
use crate::changes::types::ConflictKind;
use crate::changes::unit::{Repositories, UnitKind, UnitVersion, lock_holders, repository_of};
use crate::units::{DATABASE, stem};

/// The side that a changed name is on.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    Base,
    Local,
}

/// The units that are not merged file by file. Each is known by the zone's directory that has it, and its stem.
pub(crate) struct Units<'a> {
    sides: &'a Sides,
    base_repositories: Repositories<'a>,
    local_repositories: Repositories<'a>,
    conflicting: HashSet<Slot>,
    /// The caches that the zone has changed in the units that it gets from the branch. They are replaced.
    replaced_caches: HashSet<Slot>,
    /// The zone's directory for each one of the base or the branch.
    twins: HashMap<Ino, Ino>,
}

/// A possible unit.
struct Candidate {
    kind: UnitKind,
    /// The directories that have it on the three sides.
    dirs: BTreeSet<Ino>,
}

/// The possible unit that an entry belongs to.
struct Membership {
    key: Slot,
    kind: UnitKind,
    /// The directory that has the unit on the entry's side.
    dir: Ino,
}

impl<'a> Units<'a> {
    /// Finds the units in conflict, and plans the copies of their local versions.
    pub(super) fn find(planner: &mut Planner<'a>, changed: &[Names]) -> Result<Units<'a>> {
        let sides = planner.sides;
        let trees = [&sides.base, &sides.local, &sides.shared];
        let mut units = Units {
            sides,
            base_repositories: Repositories::new(&sides.base, trees),
            local_repositories: Repositories::new(&sides.local, trees),
            conflicting: HashSet::new(),
            replaced_caches: HashSet::new(),
            twins: HashMap::new(),
        };
        let mut candidates = BTreeMap::<Slot, Candidate>::new();
        for names in changed {
            let base = names.base.iter().map(|entry| (Origin::Base, entry));
            for (origin, entry) in base.chain(names.local.iter().map(|entry| (Origin::Local, entry))) {
                let Some(Membership { key, kind, dir }) = units.unit_of(origin, entry)? else { continue };
                let candidate = candidates.entry(key.clone()).or_insert(Candidate { kind, dirs: BTreeSet::new() });
                if kind != UnitKind::Database {
                    candidate.kind = kind;
                }
                candidate.dirs.extend([key.parent, dir]);
            }
        }
        for (key, candidate) in candidates {
            if units.examine(planner, &key, &candidate)? {
                units.conflicting.insert(key);
            }
        }
        Ok(units)
    }

    /// Removes the names that have been dealt with as parts of a unit.
    pub(super) fn exclude(&mut self, origin: Origin, names: &mut Vec<Entry>) -> Result<()> {
        names.retain(|name| !self.replaced_caches.contains(&name.slot));
        if !self.conflicting.is_empty() {
            for name in std::mem::take(names) {
                if self.unit_of(origin, &name)?.is_none_or(|unit| !self.conflicting.contains(&unit.key)) {
                    names.push(name);
                }
            }
        }
        Ok(())
    }

    /// Returns whether [`Units::exclude`] removes a name.
    pub(super) fn has_dealt_with(&mut self, origin: Origin, name: &Entry) -> Result<bool> {
        let mut names = vec![name.clone()];
        self.exclude(origin, &mut names)?;
        Ok(names.is_empty())
    }

    /// Returns the unit that an entry may belong to. Any file may be a database.
    fn unit_of(&mut self, origin: Origin, entry: &Entry) -> Result<Option<Membership>> {
        let (tree, repository) = match origin {
            Origin::Base => (&self.sides.base, self.base_repositories.of(entry)?),
            Origin::Local => (&self.sides.local, self.local_repositories.of(entry)?),
        };
        let (top, kind) = match repository {
            Some(repository) => (repository.dir, UnitKind::Repository(repository.kind)),
            None if entry.is_dir() => return Ok(None),
            None => (entry.clone(), UnitKind::Database),
        };
        let name = if top.is_dir() { top.slot.name.clone() } else { top.slot.name.slice(..stem(&top.slot.name).len()) };
        let key = Slot { parent: self.twin(tree, tree.parent(&top)?)?, name };
        Ok(Some(Membership { key, kind, dir: top.slot.parent }))
    }

    /// Returns the zone's directory that another side's is, or is united with. Without one, returns its own number.
    fn twin(&mut self, tree: &Tree, mut dir: Entry) -> Result<Ino> {
        let Sides { local, shared, .. } = self.sides;
        let mut unknown = Vec::new();
        let mut twin = loop {
            match self.twins.get(&dir.ino) {
                Some(twin) => break *twin,
                None if shared.dir(dir.ino)?.is_some() => break dir.ino,
                None => {
                    let above = tree.parent(&dir)?;
                    unknown.push(std::mem::replace(&mut dir, above));
                }
            }
        };
        for dir in unknown.iter().rev() {
            twin = match shared.child_of(twin, &dir.slot.name)? {
                Some(other) if other.is_dir() && local.dir(other.ino)?.is_none() => other.ino,
                _ => dir.ino,
            };
            self.twins.insert(dir.ino, twin);
        }
        Ok(twin)
    }

    /// Returns whether a candidate is a unit of which the zone keeps its own version.
    fn examine(&mut self, planner: &mut Planner<'_>, key: &Slot, candidate: &Candidate) -> Result<bool> {
        let Sides { base, local, shared } = self.sides;
        let is_repository = candidate.kind != UnitKind::Database;
        let suffixes = if is_repository { &[""] } else { DATABASE };
        let members = |tree: &Tree| -> Result<Vec<Entry>> {
            if key.name.is_empty() {
                return Ok(vec![tree.root.clone()]);
            }
            let mut found = Vec::new();
            // The key's directory is the zone's, so on the other sides it comes last.
            let others = candidate.dirs.iter().filter(|dir| **dir != key.parent && !std::ptr::eq(tree, shared));
            for dir in others.chain([&key.parent]) {
                let Some(dir) = tree.dir(*dir)?.filter(|_| found.is_empty()) else { continue };
                for suffix in suffixes {
                    let member = tree.lookup(&dir, &[&key.name, suffix.as_bytes()].concat())?;
                    found.extend(member.filter(|member| member.is_dir() == is_repository));
                }
            }
            Ok(found)
        };
        let old_members = members(base)?;
        let their_members = members(shared)?;
        if old_members.is_empty() && their_members.is_empty() {
            return Ok(false);
        }
        let my_members = members(local)?;
        let is_journal = |member: &Entry| member.slot.name != key.name;
        if !is_repository && !old_members.iter().chain(&my_members).chain(&their_members).any(is_journal) {
            return Ok(false);
        }
        let old = UnitVersion::read(base, candidate.kind, &old_members)?;
        let mine = UnitVersion::read(local, candidate.kind, &my_members)?;
        let theirs = UnitVersion::read(shared, candidate.kind, &their_members)?;
        let their_changes = old.differences(&theirs)?;
        let is_changed_locally = !old.agrees_with(&mine)?;
        let is_taken = their_changes.iter().all(|change| change.is_cache && is_changed_locally)
            && (is_repository || !is_locked_by_others(planner, &their_members)?);
        if is_taken {
            // Another member must not change it before the patch does.
            theirs.files.values().for_each(|file| planner.draft.rely_on(file));
            let dir = shared.dir(key.parent)?.filter(|_| !is_repository);
            dir.iter().for_each(|dir| planner.draft.rely_on(dir));
            for change in &their_changes {
                let file = |version: &UnitVersion<'_>| version.files.get(&change.key).filter(|f| !f.is_dir()).cloned();
                if file(&theirs).map_or(Ok(true), |cache| planner.remove(&cache))? {
                    planner
                        .arrivals
                        .extend(file(&mine).map(|cache| Arrival::Subtree(cache.clone(), cache.slot.name.clone())));
                }
                self.replaced_caches.extend(file(&old).into_iter().chain(file(&mine)).map(|cache| cache.slot.clone()));
            }
            return Ok(false);
        }
        if is_repository {
            release_locks(planner, &old, &mine, &theirs)?;
        }
        let is_conflict = is_changed_locally && !mine.agrees_with(&theirs)?;
        planner.draft.displaced.extend(mine.files.into_values().map(|file| (file, is_conflict)));
        if is_conflict && my_members.is_empty() {
            planner.draft.conflict(key, None, ConflictKind::ChangedAndDeleted);
        } else if is_conflict {
            planner.arrivals.push(Arrival::Unit { members: my_members, stem: key.name.clone(), suffixes });
        }
        Ok(true)
    }
}

/// Removes the zone's lock files that the member has released while it was away. They would block git for good.
fn release_locks(
    planner: &mut Planner<'_>,
    old: &UnitVersion<'_>,
    mine: &UnitVersion<'_>,
    theirs: &UnitVersion<'_>,
) -> Result<()> {
    for (key, file) in theirs.files.iter().filter(|(_, file)| !file.is_dir() && file.slot.name.ends_with(b".lock")) {
        let has_it = |version: &UnitVersion<'_>| version.files.get(key).is_some_and(|other| other.ino == file.ino);
        if has_it(old) && !has_it(mine) {
            planner.remove(file)?;
        }
    }
    Ok(())
}

/// Returns whether a file is in a repository, is a journal, or has one beside it.
pub(super) fn is_in_unit(tree: &Tree, file: &Entry) -> Result<bool> {
    let name = &file.slot.name;
    if stem(name).len() < name.len() || repository_of(tree, file)?.is_some() {
        return Ok(true);
    }
    for suffix in DATABASE.iter().filter(|suffix| !suffix.is_empty()) {
        if tree.child_of(file.slot.parent, &[name, suffix.as_bytes()].concat())?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a program on another member has a database open. It must keep the version that it knows.
fn is_locked_by_others(planner: &Planner<'_>, files: &[Entry]) -> Result<bool> {
    for file in files {
        if lock_holders(&*planner.sides.shared.view.zone, file.ino)?.iter().any(|member| *member != planner.member) {
            return Ok(true);
        }
    }
    Ok(false)
}
