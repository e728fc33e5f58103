//! Checks a whole patch against the quotas. Its batches are only counted, since one may need the room that a later one
//! frees.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::Step;
use super::files::{File, Files, existing};
use crate::error::{Error, Result};
use crate::ids::Ino;
use crate::model::{Amount, Quota, QuotaSet};
use crate::ports::zone::Zone;
use crate::query::history::read;
use crate::query::names::names_of;
use crate::query::quota::{QuotaDirs, quota};

/// The result of a check that did not fail.
#[derive(PartialEq, Eq)]
pub(crate) enum Verdict {
    Fits,
    /// A directory moves into or out of a quota with all that it holds, which only the state machine accounts for.
    Unknown,
}

/// Fails with `QuotaExceeded` if the patch would grow beyond a quota.
pub(super) fn check(zone: &dyn Zone, files: &Files<'_>, step: Step<'_>) -> Result<Verdict> {
    let Some(dirs) = read(zone, QuotaDirs::read)? else { return Ok(Verdict::Fits) };
    let parent_now = |dir| Ok(existing(zone, dir)?.parent);
    let final_parent = |dir| files.final_parent(zone, dir);
    let mut before = Coverage { dirs: &dirs, parent_of: &parent_now, known: HashMap::new() };
    let mut after = Coverage { dirs: &dirs, parent_of: &final_parent, known: HashMap::new() };
    let mut removed = BTreeMap::<Ino, Amount>::new();
    let mut added = BTreeMap::<Ino, Amount>::new();
    for file in &files.all {
        step()?;
        let old = zone.inode(file.ino)?;
        let mut parents = match old {
            None => Vec::new(),
            Some(old) if old.is_dir() => Vec::from_iter(Some(old.parent).filter(|parent| *parent != file.ino)),
            Some(_) => read(zone, |state| names_of(state, file.ino))?.iter().map(|name| name.parent).collect(),
        };
        let from = before.of_names(&parents)?;
        apply_names(file, &mut parents);
        let to = after.of_names(&parents)?;
        if old.is_some_and(|old| old.is_dir()) && !file.links.is_empty() && from != to {
            return Ok(Verdict::Unknown);
        }
        let old = old.as_ref().map(Amount::of).unwrap_or_default();
        let new = Amount { bytes: new_bytes(file).unwrap_or(old.bytes), inodes: 1 };
        for (sums, quotas, amount) in [(&mut removed, from, old), (&mut added, to, new)] {
            for dir in quotas {
                let sum = sums.entry(dir).or_default();
                *sum = sum.plus(amount);
            }
        }
    }
    for (dir, added) in added {
        let growth = added.minus(removed.get(&dir).copied().unwrap_or_default());
        if read(zone, |state| quota(state, dir))?.is_some_and(|quota| growth.minus(quota.room()) != Amount::default()) {
            return Err(Error::QuotaExceeded);
        }
    }
    Ok(Verdict::Fits)
}

/// Turns the directories of a file's names into those after the patch.
fn apply_names(file: &File<'_>, parents: &mut Vec<Ino>) {
    let mut lost = HashMap::<Ino, usize>::new();
    file.unlinks.iter().for_each(|name| *lost.entry(name.parent).or_default() += 1);
    parents.retain(|parent| lost.get_mut(parent).filter(|count| **count > 0).map(|count| *count -= 1).is_none());
    parents.extend(file.links.iter().map(|name| name.parent));
}

/// Returns the bytes that a file allocates after the patch, if its content changes.
fn new_bytes(file: &File<'_>) -> Option<u64> {
    let pieces = file.change?.content.as_ref()?.iter();
    Some(pieces.map(|(_, piece)| piece.allocated_bytes()).fold(0, u64::saturating_add))
}

/// Finds the quotas that cover directories, before or after the patch.
struct Coverage<'a> {
    dirs: &'a QuotaDirs,
    parent_of: &'a dyn Fn(Ino) -> Result<Ino>,
    known: HashMap<Ino, QuotaSet>,
}

impl Coverage<'_> {
    /// Returns the quotas of a file that has names in these directories.
    fn of_names(&mut self, parents: &[Ino]) -> Result<BTreeSet<Ino>> {
        let mut found = BTreeSet::new();
        for parent in parents {
            found.extend(self.inside(*parent)?);
        }
        Ok(found)
    }

    fn inside(&mut self, mut dir: Ino) -> Result<QuotaSet> {
        if self.dirs.contains(Quota::WHOLE_BRANCH) {
            return Ok(QuotaSet::from([Quota::WHOLE_BRANCH]));
        }
        let mut unknown = Vec::new();
        let mut found = loop {
            if let Some(known) = self.known.get(&dir) {
                break known.clone();
            }
            unknown.push(dir);
            match (self.parent_of)(dir)? {
                parent if parent == dir => break QuotaSet::new(),
                parent => dir = parent,
            }
        };
        for dir in unknown.into_iter().rev() {
            found.extend(self.dirs.contains(dir).then_some(dir));
            self.known.insert(dir, found.clone());
        }
        Ok(found)
    }
}
