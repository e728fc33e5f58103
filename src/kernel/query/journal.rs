//! Queries on the change journal.

use std::ops::Range;

use super::history::collect;
use crate::error::Result;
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
