//! Notes beside each entry of the journal which member has proposed it.
//!
//! An entry has no field for that, and members of earlier releases write no such notes. So the notes are no part of the
//! replicated state: no command reads them, digests omit them, and those members get Raft snapshots without them.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::command::ZONE_CONTENT_VERSION;
use nexus_kernel::machine::Applied;
use nexus_kernel::model::JournalState;
use nexus_kernel::model::history_keys::{self, JOURNAL};
use nexus_kernel::ports::metastore::{Key, MetaSnapshot, Visitor};
use nexus_kernel::{MetaRead, Result, Table};

use super::versions::announced;
use crate::cluster::raft::log::entry::{MemberId, Membership};
use crate::digest::{PROPOSER_NOTES, is_proposer_note};

fn key(entry: u64) -> Key {
    history_keys::key(JOURNAL, &[PROPOSER_NOTES, entry])
}

/// The name of the member that has proposed an entry of the journal, if this replica knows it.
pub fn journal_proposer(state: &dyn MetaRead, entry: u64) -> Result<Option<String>> {
    Ok(state.get(Table::Sys, &key(entry))?.map(|name| String::from_utf8_lossy(&name).into_owned()))
}

/// Adds a note for each entry that a command adds, and deletes those of the entries that it deletes.
pub fn note(applied: &mut Applied, by: MemberId, membership: &Membership) {
    let mut notes = Vec::new();
    for (table, written, value) in &applied.writes {
        if *table == Table::Sys
            && written.first() == Some(&JOURNAL)
            && let Some(entry) = written.last_chunk().copied().map(u64::from_be_bytes)
            && *written == JournalState::entry_key(entry)
        {
            notes.push((Table::Sys, key(entry), value.is_some().then(|| Bytes::from(membership.distinct_name(by)))));
        }
    }
    applied.writes.append(&mut notes);
}

/// The state to send to `member`. An earlier release would count the notes in its digest, and never delete them.
pub fn state_for(member: MemberId, state: Arc<dyn MetaSnapshot>) -> Arc<dyn MetaSnapshot> {
    match announced(&*state, member) {
        Ok(Some(version)) if version >= ZONE_CONTENT_VERSION => state,
        _ => Arc::new(WithoutNotes(state)),
    }
}

struct WithoutNotes(Arc<dyn MetaSnapshot>);

fn visit_unless_note(table: Table, key: &[u8], value: &[u8], visit: &mut Visitor<'_>) -> ControlFlow<()> {
    if is_proposer_note(table, key) { ControlFlow::Continue(()) } else { visit(key, value) }
}

impl MetaRead for WithoutNotes {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        if is_proposer_note(table, key) { Ok(None) } else { self.0.get(table, key) }
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.0.scan(table, start, end, &mut |key, value| visit_unless_note(table, key, value, visit))
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.0.scan_back(table, start, end, &mut |key, value| visit_unless_note(table, key, value, visit))
    }
}

#[cfg(test)]
mod tests {
    use nexus_drivers::metastore::MemoryMetastore;
    use nexus_kernel::model::{self, keys};
    use nexus_kernel::ports::metastore::{Durability, WriteBatch};
    use nexus_kernel::{Metastore, Outcome};

    use super::super::versions::version_key;
    use super::*;

    #[test]
    fn notes_live_as_long_as_their_entries_and_reach_no_digest_and_no_earlier_release() {
        let store = MemoryMetastore::new();
        let write = |key: Key, value: Option<Bytes>| {
            let writes = vec![(Table::Sys, key, value)];
            let mut applied = Applied { outcome: Outcome::default(), writes, inodes: Default::default() };
            note(&mut applied, MemberId(1), &Membership::default());
            let mut batch = WriteBatch::default();
            batch.writes.extend(applied.writes);
            store.commit(&batch, Durability::Buffered).unwrap();
        };
        for (id, version) in [(1, ZONE_CONTENT_VERSION), (2, ZONE_CONTENT_VERSION - 1)] {
            write(keys::sys(&version_key(MemberId(id))), Some(model::encode(&version).unwrap()));
        }
        let sent = |id| state_for(MemberId(id), store.snapshot().unwrap());
        write(JournalState::entry_key(7), Some(Bytes::new()));
        assert_eq!(journal_proposer(&*sent(1), 7).unwrap(), Some(MemberId(1).to_string()));
        for id in [2, 3] {
            sent(id).scan(Table::Sys, &key(0), &key(8), &mut |_, _| panic!("a note was sent")).unwrap();
            assert_eq!(crate::digest(&*sent(id)).unwrap(), crate::digest(&*sent(1)).unwrap());
        }
        write(JournalState::entry_key(7), None);
        assert_eq!(journal_proposer(&*sent(1), 7).unwrap(), None);
    }
}
