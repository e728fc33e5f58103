//! Keeps units whole in a merge or restore: each repository and database ends up as one side has it.
//!
//! The other planners decide file by file. That is right for a unit only if ours has it exactly as the base does.
//! Otherwise its changes are taken out of the delta, and it is kept or replaced as a whole.
//!
//! Say that theirs has added `app.db-wal`, and ours has changed `app.db`. No file conflicts, but the unit does. If theirs
//! wins, our `app.db` is removed, and both of their files arrive, although `app.db` is not in the delta.

use std::borrow::Cow;
use std::collections::HashMap;

use bytes::Bytes;
use nexus_kernel::Result;

use super::{Goal, Sides};
use crate::changes::delta::{Change, Delta};
use crate::changes::operations::Failure;
use crate::changes::path;
use crate::changes::tree::{Entry, Slot, Tree};
use crate::changes::types::{ConflictKind, Side};
use crate::changes::unit::{Repositories, Repository, UnitKind, UnitVersion};
use crate::rules::units::{self, DATABASE, Merged};

/// What a plan does about the units whose changes are not in its delta.
#[derive(Default)]
pub(crate) struct UnitSteps {
    pub conflicts: Vec<(Vec<u8>, ConflictKind)>,
    /// Our entries that go.
    pub removed: Vec<Entry>,
    /// Their entries that come, parents first.
    pub arrivals: Vec<Entry>,
    /// The base's paths whose deletion that carries out.
    pub deleted: Vec<Vec<u8>>,
    /// Our entries that must not change before the patch is applied.
    pub relied_on: Vec<Entry>,
}

/// What becomes of the changes of a unit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// They are planned like any others.
    FileByFile,
    /// Ours stays, but follows the rename of a repository.
    Unchanged,
    /// Ours stays as it is, because of a conflict.
    Kept,
    /// Theirs replaces ours.
    Replaced,
}

/// The side that an entry of the delta is on.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Origin {
    Base,
    Theirs,
}

/// Where a database's files are or would be on one side.
#[derive(Clone)]
struct Location {
    dir: Entry,
    stem: Bytes,
}

impl Location {
    fn of(tree: &Tree, main: &Entry) -> Result<Location> {
        Ok(Location { dir: tree.parent(main)?, stem: main.slot.name.clone() })
    }

    fn slot(&self) -> Slot {
        Slot { parent: self.dir.ino, name: self.stem.clone() }
    }

    fn main(&self, tree: &Tree) -> Result<Option<Entry>> {
        Ok(tree.lookup(&self.dir, &self.stem)?.filter(|main| !main.is_dir()))
    }

    fn members(&self, tree: &Tree) -> Result<Vec<Entry>> {
        let mut found = Vec::new();
        for suffix in DATABASE {
            let member = tree.lookup(&self.dir, &[&self.stem, suffix.as_bytes()].concat())?;
            found.extend(member.filter(|member| !member.is_dir()));
        }
        Ok(found)
    }
}

/// The three versions of a unit that theirs has changed.
struct Unit<'a> {
    kind: UnitKind,
    path: Vec<u8>,
    base: UnitVersion<'a>,
    ours: UnitVersion<'a>,
    theirs: UnitVersion<'a>,
}

impl Sides<'_> {
    /// Decides about the units that `delta` changes, and returns the changes that are still to be planned. Fails if the
    /// filter would split a unit.
    pub(crate) fn keep_units_whole<'d>(
        &mut self,
        delta: &'d Delta,
        prefer: Option<Side>,
    ) -> std::result::Result<Cow<'d, Delta>, Failure> {
        let trees = [self.base, self.ours, self.theirs];
        let mut planner = Planner {
            sides: self,
            prefer,
            base_repositories: Repositories::new(self.base, trees),
            their_repositories: Repositories::new(self.theirs, trees),
            outcomes: HashMap::new(),
            steps: UnitSteps::default(),
        };
        let mut substitutes = HashMap::new();
        for (index, change) in delta.changes.iter().enumerate() {
            substitutes.extend(planner.substitute(change)?.map(|changes| (index, changes)));
        }
        self.units = planner.steps;
        if substitutes.is_empty() {
            return Ok(Cow::Borrowed(delta));
        }
        let mut rest = delta.clone();
        for (index, change) in std::mem::take(&mut rest.changes).into_iter().enumerate() {
            match substitutes.remove(&index) {
                Some(changes) => rest.changes.extend(changes),
                None => rest.changes.push(change),
            }
        }
        rest.sort();
        Ok(Cow::Owned(rest))
    }
}

struct Planner<'a> {
    sides: &'a Sides<'a>,
    prefer: Option<Side>,
    base_repositories: Repositories<'a>,
    their_repositories: Repositories<'a>,
    /// By the slot of a repository's directory, or of a database's main file.
    outcomes: HashMap<(Origin, Slot), Outcome>,
    steps: UnitSteps,
}

impl<'a> Planner<'a> {
    /// Returns what is planned instead of a change, or `None` if it is planned as it is.
    fn substitute(&mut self, change: &Change) -> std::result::Result<Option<Vec<Change>>, Failure> {
        let pair = match change {
            Change::Added(new) => return Ok((self.outcome(Origin::Theirs, new)? != Outcome::FileByFile).then(Vec::new)),
            Change::Deleted(old) => {
                let outcome = self.outcome(Origin::Base, old)?;
                self.steps.deleted.extend((outcome == Outcome::Replaced).then(|| old.path.clone()));
                return Ok((outcome != Outcome::FileByFile).then(Vec::new));
            }
            Change::Paired(pair) => pair,
        };
        let new = self.outcome(Origin::Theirs, &pair.new)?;
        let old = if pair.moved { self.outcome(Origin::Base, &pair.old)? } else { new };
        let is_repository = self.their_repositories.of(&pair.new)?.is_some_and(|found| found.dir.ino == pair.new.ino);
        let leaves_repository =
            pair.moved && self.base_repositories.of(&pair.old)?.is_some_and(|found| found.dir.ino != pair.old.ino);
        let subtree = |tree: &Tree, top, change: fn(Entry) -> Change| -> Result<_> {
            Ok(Some(tree.subtree(top)?.into_iter().filter(|entry| entry.scope.is_selected()).map(change).collect()))
        };
        Ok(match (old, new) {
            (Outcome::FileByFile, Outcome::FileByFile) => None,
            // Replacing a repository's files neither moves its directory, nor sets the attributes of directories.
            (_, Outcome::Unchanged | Outcome::Replaced) if is_repository => None,
            (_, Outcome::Replaced) if pair.new.is_dir() && !pair.moved => None,
            // A rename across the edge of a unit is an addition or a deletion.
            (Outcome::FileByFile, _) if new == Outcome::Replaced || leaves_repository => {
                subtree(self.sides.base, &pair.old, Change::Deleted)?
            }
            (_, Outcome::FileByFile) => subtree(self.sides.theirs, &pair.new, Change::Added)?,
            _ => Some(Vec::new()),
        })
    }

    /// Returns the outcome for the unit that an entry of the delta belongs to.
    fn outcome(&mut self, origin: Origin, entry: &Entry) -> std::result::Result<Outcome, Failure> {
        let (tree, repository) = match origin {
            Origin::Base => (self.sides.base, self.base_repositories.of(entry)?),
            Origin::Theirs => (self.sides.theirs, self.their_repositories.of(entry)?),
        };
        if let Some(repository) = repository {
            if !repository.dir.scope.is_selected() && is_setting(&repository, entry) {
                return Ok(Outcome::FileByFile);
            }
            return match self.outcomes.get(&(origin, repository.dir.slot.clone())) {
                Some(known) => Ok(*known),
                None => self.examine_repository(origin, &repository),
            };
        }
        let name = &entry.slot.name;
        if entry.is_dir() || !units::is_journal(name) && !units::may_be_database(name, entry.inode.size) {
            return Ok(Outcome::FileByFile);
        }
        let location = Location { dir: tree.parent(entry)?, stem: name.slice(..units::stem(name).len()) };
        match self.outcomes.get(&(origin, location.slot())) {
            Some(known) => Ok(*known),
            None => self.examine_database(origin, location),
        }
    }

    fn examine_repository(&mut self, origin: Origin, repository: &Repository) -> std::result::Result<Outcome, Failure> {
        let sides = self.sides;
        let found = &repository.dir;
        let (base, theirs) = match origin {
            Origin::Base => (Some(found.clone()), sides.to_theirs.new_of(found)?),
            Origin::Theirs => (sides.to_theirs.old_of(found)?, Some(found.clone())),
        };
        let ours = match &base {
            Some(base) => sides.ours_of(base)?,
            None => self.our_dir_at(found)?,
        };
        let kind = UnitKind::Repository(repository.kind);
        let read = |tree: &'a Tree, dir: &Option<Entry>| -> Result<UnitVersion<'a>> {
            let mut version = UnitVersion::read(tree, kind, dir.as_slice())?;
            if let Some(dir) = dir {
                let here = Repository { dir: dir.clone(), kind: repository.kind };
                let is_named_apart = !found.scope.is_selected();
                version.files.retain(|_, file| !is_setting(&here, file) || file.scope.is_visible() && !is_named_apart);
            }
            Ok(version)
        };
        let outcome = self.decide(&Unit {
            kind,
            path: theirs.as_ref().unwrap_or(found).path.clone(),
            base: read(sides.base, &base)?,
            ours: read(sides.ours, &ours)?,
            theirs: read(sides.theirs, &theirs)?,
        })?;
        self.remember(base.map(|dir| dir.slot.clone()), theirs.map(|dir| dir.slot.clone()), outcome);
        Ok(outcome)
    }

    fn examine_database(&mut self, origin: Origin, found: Location) -> std::result::Result<Outcome, Failure> {
        let sides = self.sides;
        let path = path::join(&found.dir.path, &found.stem);
        let (base, theirs) = match origin {
            Origin::Base => {
                let theirs = follow(&found, sides.base, sides.theirs, |entry| sides.to_theirs.new_of(entry))?;
                (Some(found), theirs)
            }
            Origin::Theirs => {
                (follow(&found, sides.theirs, sides.base, |entry| sides.to_theirs.old_of(entry))?, Some(found))
            }
        };
        let members = |tree, at: &Option<Location>| at.as_ref().map_or(Ok(Vec::new()), |at| at.members(tree));
        let ours = match &base {
            Some(base) => follow(base, sides.base, sides.ours, |entry| sides.ours_of(entry))?,
            None => None,
        };
        // Where their files would arrive. After a rename, ours may have another database there.
        let destination = match &theirs {
            Some(theirs) => self.our_dir_at(&theirs.dir)?.map(|dir| Location { dir, stem: theirs.stem.clone() }),
            None => None,
        };
        let destination = destination.filter(|at| ours.as_ref().is_none_or(|ours| ours.slot() != at.slot()));
        let base_members = members(sides.base, &base)?;
        let our_members = members(sides.ours, &ours)?;
        let in_the_way = members(sides.ours, &destination)?;
        let their_members = members(sides.theirs, &theirs)?;
        let all = || [&base_members, &our_members, &in_the_way, &their_members].into_iter().flatten();
        let is_journal = |file: &Entry| units::is_journal(&file.slot.name);
        let is_main = |file: &Entry| !is_journal(file) && units::may_be_database(&file.slot.name, file.inode.size);
        if !all().any(is_journal) || !all().any(is_main) {
            return Ok(Outcome::FileByFile);
        }

        // A database in another directory than the base's has changed, so its files get other keys.
        let kind = UnitKind::Database;
        let base_dir = base.as_ref().map(|base| &base.dir);
        let read = |tree: &'a Tree, members: &[Entry], home: Option<Entry>| -> Result<UnitVersion<'a>> {
            let mut version = UnitVersion::read(tree, kind, &[])?;
            for file in members {
                let is_at_home = home.as_ref().is_some_and(|home| home.ino == file.slot.parent);
                let key = if is_at_home { file.slot.name.to_vec() } else { [b"/", &*file.path].concat() };
                version.files.insert(key, file.clone());
            }
            Ok(version)
        };
        let our_home = base_dir.map_or(Ok(None), |dir| sides.ours_of(dir))?;
        let their_home = base_dir.map_or(Ok(None), |dir| sides.to_theirs.new_of(dir))?;
        let outcome = self.decide(&Unit {
            kind,
            path,
            base: UnitVersion::read(sides.base, kind, &base_members)?,
            ours: read(sides.ours, &[our_members, in_the_way].concat(), our_home)?,
            theirs: read(sides.theirs, &their_members, their_home)?,
        })?;
        self.remember(base.as_ref().map(Location::slot), theirs.as_ref().map(Location::slot), outcome);
        Ok(outcome)
    }

    /// Returns our directory that receives the entries of one of theirs, if there is one already.
    fn our_dir_at(&self, theirs: &Entry) -> Result<Option<Entry>> {
        let sides = self.sides;
        let mut added = Vec::new();
        let mut at = theirs.clone();
        let mut ours = loop {
            if let Some(base) = sides.to_theirs.old_of(&at)? {
                break sides.ours_of(&base)?;
            }
            let above = sides.theirs.parent(&at)?;
            added.push(std::mem::replace(&mut at, above));
        };
        for dir in added.iter().rev() {
            let Some(parent) = ours else { break };
            ours = sides.ours.lookup(&parent, &dir.slot.name)?.filter(|found| found.is_dir());
        }
        Ok(ours)
    }

    fn remember(&mut self, base: Option<Slot>, theirs: Option<Slot>, outcome: Outcome) {
        self.outcomes.extend(base.map(|slot| ((Origin::Base, slot), outcome)));
        self.outcomes.extend(theirs.map(|slot| ((Origin::Theirs, slot), outcome)));
    }

    fn decide(&mut self, unit: &Unit<'_>) -> std::result::Result<Outcome, Failure> {
        let is_restore = self.sides.goal == Goal::Restore;
        let changes = unit.ours.differences(&unit.theirs)?;
        let our_changes = if is_restore { Vec::new() } else { unit.base.differences(&unit.ours)? };
        let comparison = units::Comparison {
            ours_changed: our_changes.iter().any(|change| !change.is_cache),
            theirs_changed: !unit.base.agrees_with(&unit.theirs)?,
            sides_differ: changes.iter().any(|change| !change.is_cache),
            is_deleted: unit.ours.files.is_empty() || unit.theirs.files.is_empty(),
        };
        match comparison.merge() {
            // A restore brings back a repository's caches too, but a program may have mapped a database's.
            Merged::Ours if !is_restore || unit.kind == UnitKind::Database => return Ok(Outcome::Unchanged),
            Merged::Ours | Merged::Theirs => {}
            Merged::Conflict(kind) => {
                self.steps.conflicts.push((unit.path.clone(), kind));
                if self.prefer != Some(Side::Theirs) {
                    return Ok(Outcome::Kept);
                }
            }
        }
        for change in changes.iter().filter(|change| !change.is_cache) {
            let file = [&unit.theirs, &unit.base, &unit.ours].into_iter().find_map(|side| side.files.get(&change.key));
            if let Some(hidden) = file.filter(|file| !file.scope.is_visible()) {
                return Err(units::split_error(unit.kind, &unit.path, &hidden.path).into());
            }
        }
        self.steps.relied_on.extend(unit.ours.files.values().cloned());
        if our_changes.is_empty() {
            return Ok(Outcome::FileByFile);
        }

        let is_dir_in = |side: &UnitVersion<'_>, key: &[u8]| side.files.get(key).is_some_and(|file| file.is_dir());
        // Their directories are united with ours by name. The repository's own may have another name on each side.
        let is_followed = |key: &[u8]| key.is_empty() && is_dir_in(&unit.base, key) && is_dir_in(&unit.ours, key);
        let dirs = unit.theirs.files.iter().filter(|(key, file)| file.is_dir() && !is_followed(key));
        self.steps.arrivals.extend(dirs.map(|(_, dir)| dir.clone()));
        for key in changes.iter().map(|change| &change.key) {
            if !is_dir_in(&unit.ours, key) || !is_dir_in(&unit.theirs, key) {
                self.steps.removed.extend(unit.ours.files.get(key).cloned());
                self.steps.arrivals.extend(unit.theirs.files.get(key).filter(|file| !file.is_dir()).cloned());
            }
        }
        Ok(Outcome::Replaced)
    }
}

/// Returns where a database of `from` is in `to`: with the counterpart of its main file, or else under the same name in
/// that of its directory.
fn follow(
    at: &Location,
    from: &Tree,
    to: &Tree,
    counterpart: impl Fn(&Entry) -> Result<Option<Entry>>,
) -> Result<Option<Location>> {
    match at.main(from)?.as_ref().map_or(Ok(None), &counterpart)? {
        Some(main) => Location::of(to, &main).map(Some),
        None => Ok(counterpart(&at.dir)?.map(|dir| Location { dir, stem: at.stem.clone() })),
    }
}

fn is_setting(repository: &Repository, entry: &Entry) -> bool {
    let inner = path::below(&entry.path, &repository.dir.path).unwrap_or_default();
    units::is_setting(repository.kind, inner)
}
