//! Splits the time since a run began into *intervals*, at the snapshots that were taken when a file changed hands.

use std::collections::HashSet;

use nexus_kernel::model::Snapshot;
use nexus_kernel::{Ino, Result};
use nexus_services::{LoggedChange, Party};

use super::Touched;
use crate::changes::view::View;
use crate::rules::{FileStat, Files, path};

/// Passes the changes since a run began to a visitor, in order.
pub(crate) type ReadLog<'a> = &'a dyn Fn(&mut dyn FnMut(LoggedChange)) -> crate::error::Result<()>;

/// The run's directory at one moment.
pub(crate) struct Boundary {
    pub snapshot: Snapshot,
    pub view: View,
}

/// Who changed which files between two boundaries.
#[derive(Default)]
pub(crate) struct Authors {
    pub agent: Touched,
    pub others: Touched,
    /// The files that others changed after the agent's first change.
    pub others_later: HashSet<Ino>,
}

impl Authors {
    /// Makes one interval of a whole run whose versions were not kept. The order of its changes is not known.
    pub(super) fn of_whole_run(agent: Touched, others: Touched) -> Authors {
        Authors { others_later: others.inodes.clone(), agent, others }
    }

    fn add(&mut self, change: &LoggedChange) {
        // Paths are left out: two programs that use one name for their temporary files have not shared a file.
        let inodes = [change.entry.ino].into_iter().chain(change.entry.replaced);
        let created = matches!(&*change.entry.op, "create" | "mkdir" | "symlink").then_some(change.entry.ino);
        if change.party == Party::Run {
            // No boundary separates this from a change by others. A file that replaces theirs may hold its content, as
            // after `sed -i`, so it counts as theirs too.
            if inodes.clone().any(|ino| self.others.inodes.contains(&ino)) {
                self.others.inodes.insert(change.entry.ino);
            }
            self.agent.inodes.extend(inodes);
            self.agent.created.extend(created);
        } else {
            if !self.agent.inodes.is_empty() {
                self.others_later.extend(inodes.clone());
            }
            self.others.inodes.extend(inodes);
            self.others.created.extend(created);
        }
    }
}

/// The directory as the agent found it in an interval. Others may have changed some files earlier in the same interval.
pub(crate) struct AsFound<'a> {
    pub start: &'a View,
    pub end: &'a View,
    pub authors: &'a Authors,
}

impl AsFound<'_> {
    fn side(&self, path: &[u8]) -> Result<&View> {
        let Authors { agent, others_later, .. } = self.authors;
        let mut inodes = self.start.resolve(path)?.into_iter().chain(self.end.resolve(path)?);
        let has_changed_since = inodes.any(|ino| agent.inodes.contains(&ino) || others_later.contains(&ino));
        Ok(if has_changed_since { self.start } else { self.end })
    }
}

impl Files for AsFound<'_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        self.side(path)?.stat(path)
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let names: HashSet<_> = self.start.names_in(dir)?.into_iter().chain(self.end.names_in(dir)?).collect();
        let mut found = Vec::new();
        for name in names {
            found.extend(self.exists(&path::join(dir, &name))?.then_some(name));
        }
        Ok(found)
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.side(path)?.read_at(path, offset, len)
    }
}

/// Returns the authors of each interval. `first_entries` has the number of the first journal entry of each but the first.
pub(super) fn split(first_entries: &[u64], read_log: ReadLog<'_>) -> crate::error::Result<Vec<Authors>> {
    let mut intervals: Vec<_> = (0..=first_entries.len()).map(|_| Authors::default()).collect();
    read_log(&mut |change| {
        if let Some(interval) = intervals.get_mut(first_entries.partition_point(|first| *first <= change.number)) {
            interval.add(&change);
        }
    })?;
    Ok(intervals)
}

/// Returns whether anybody else has changed one of the agent's files, even if that has been undone since.
pub(super) fn has_shared_file(agent: &Touched, read_log: ReadLog<'_>) -> crate::error::Result<bool> {
    let mut found = false;
    read_log(&mut |LoggedChange { party, entry, .. }| {
        found |=
            party == Party::Others && [entry.ino].iter().chain(&entry.replaced).any(|ino| agent.inodes.contains(ino));
    })?;
    Ok(found)
}
