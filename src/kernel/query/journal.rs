//! Queries on the change journal.

use std::collections::HashSet;
use std::ops::Range;

use super::history::collect;
use crate::error::Result;
use crate::ids::Ino;
use crate::model::{self, JournalEntry, JournalState, history_keys};
use crate::ports::metastore::{MetaRead, Table};

/// Returns the extent of the journal. Its capacity is 0 if it has never been started.
pub fn journal_state(state: &dyn MetaRead) -> Result<JournalState> {
    let stored = state.get(Table::Sys, &JournalState::key())?;
    stored.map_or(Ok(JournalState::default()), |stored| model::decode("journal state", &stored))
}

/// Returns at most `limit` of the entries in a range, with their numbers.
pub fn journal_entries(state: &dyn MetaRead, numbers: Range<u64>, limit: usize) -> Result<Vec<(u64, JournalEntry)>> {
    if numbers.is_empty() {
        return Ok(Vec::new());
    }
    let range = (JournalState::entry_key(numbers.start), JournalState::entry_key(numbers.end));
    collect(state, range, limit, |key, value| {
        let [_, number] = history_keys::numbers(key)?;
        Ok((number, model::decode("journal entry", value)?))
    })
}

/// What somebody has changed. A directory does not count because an entry in it changed, and a rename counts only for
/// the renamed inode, the replaced one and the two paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// The files and directories.
    pub inodes: HashSet<Ino>,
    /// Their paths as in journal entries: such as `/a/b`, from the zone's root, at the time of the change.
    pub paths: HashSet<Vec<u8>>,
    /// Those of the inodes that were created. An undo or a restore creates inodes with old birth times.
    pub created: HashSet<Ino>,
}

impl Touched {
    /// Adds what a journal entry changed.
    pub fn add(&mut self, entry: &JournalEntry) {
        self.created.extend(matches!(&*entry.op, "create" | "mkdir" | "symlink").then_some(entry.ino));
        self.inodes.extend([entry.ino].into_iter().chain(entry.replaced));
        self.paths.extend([&entry.path].into_iter().chain(&entry.target).cloned());
    }

    /// Follows these changes through a later entry of somebody else. A file that takes the place of a touched one may
    /// hold its content, as after `sed -i`, so it counts as touched wherever it is moved next.
    pub fn follow(&mut self, entry: &JournalEntry) {
        let is_at_touched_path = [&entry.path].into_iter().chain(&entry.target).any(|path| self.paths.contains(path));
        if is_at_touched_path || [entry.ino].into_iter().chain(entry.replaced).any(|ino| self.inodes.contains(&ino)) {
            self.inodes.insert(entry.ino);
            self.paths.insert(entry.target.as_ref().unwrap_or(&entry.path).clone());
        }
    }
}
