//! Notes beside each entry of the journal which member has proposed it.
//!
//! An entry has no field for that, and a replica lacks the notes of the entries that an old release has applied. So the
//! notes are no part of the replicated state: no command reads them, and digests omit them.

use bytes::Bytes;
use nexus_kernel::machine::Applied;
use nexus_kernel::model::JournalState;
use nexus_kernel::model::history_keys::{self, JOURNAL};
use nexus_kernel::ports::metastore::Key;
use nexus_kernel::{MetaRead, Result, Table};

use crate::cluster::raft::log::entry::{MemberId, Membership};
use crate::digest::PROPOSER_NOTES;

fn key(entry: u64) -> Key {
    history_keys::key(JOURNAL, &[PROPOSER_NOTES, entry])
}

/// The name of the member that has proposed an entry of the journal, if this replica knows it.
pub fn journal_proposer(state: &dyn MetaRead, entry: u64) -> Result<Option<String>> {
    Ok(state.get(Table::Sys, &key(entry))?.map(|name| String::from_utf8_lossy(&name).into_owned()))
}

/// Adds a note for each entry that a command adds, and deletes those of the entries that it deletes.
pub(super) fn note(applied: &mut Applied, by: MemberId, membership: &Membership) {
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

#[cfg(test)]
mod tests {
    use nexus_drivers::metastore::MemoryMetastore;
    use nexus_kernel::ports::metastore::{Durability, WriteBatch};
    use nexus_kernel::{Metastore, Outcome};

    use super::*;

    #[test]
    fn notes_live_as_long_as_their_entries_and_reach_no_digest() {
        let store = MemoryMetastore::new();
        let write = |key: Key, value: Option<Bytes>| {
            let writes = vec![(Table::Sys, key, value)];
            let mut applied = Applied { outcome: Outcome::default(), writes, inodes: Default::default() };
            note(&mut applied, MemberId(1), &Membership::default());
            let mut batch = WriteBatch::default();
            batch.writes.extend(applied.writes);
            store.commit(&batch, Durability::Buffered).unwrap();
        };
        let state = || store.snapshot().unwrap();
        write(JournalState::entry_key(7), Some(Bytes::new()));
        assert_eq!(journal_proposer(&*state(), 7).unwrap(), Some(MemberId(1).to_string()));
        let digest = crate::digest::digest(&*state()).unwrap();
        write(key(8), Some(Bytes::from("another")));
        assert_eq!(crate::digest::digest(&*state()).unwrap(), digest);
        write(JournalState::entry_key(7), None);
        assert_eq!(journal_proposer(&*state(), 7).unwrap(), None);
    }
}
