//! A hash of a zone's whole state, for comparing replicas, recoveries and metastores.

use std::ops::ControlFlow;

use nexus_kernel::model::{history_keys, keys};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{MetaRead, Result, Table};
use xxhash_rust::xxh3::Xxh3;

/// Greater than every key. Keys are shorter than this, and either start with an inode or blob number or are text.
const LAST: [u8; 300] = [0xff; 300];
/// What follows the journal's prefix in the keys of a replica's notes on who has proposed each entry.
pub(crate) const PROPOSER_NOTES: u64 = 5;

pub(crate) fn is_proposer_note(table: Table, key: &[u8]) -> bool {
    table == Table::Sys && key.starts_with(&history_keys::key(history_keys::JOURNAL, &[PROPOSER_NOTES]))
}

/// Computes XXH3-128 over every pair of every table, except what is not part of the state: `sys/applied`, which is this
/// node's checkpoint position, and its notes on the proposers of the journal's entries.
pub(crate) fn digest(state: &dyn MetaRead) -> Result<u128> {
    let mut hash = Xxh3::new();
    let applied = keys::sys(APPLIED_KEY);
    for table in Table::ALL {
        hash.update(&[table as u8]);
        state.scan(table, &[], &LAST, &mut |key, value| {
            if (table != Table::Sys || key != applied.as_slice()) && !is_proposer_note(table, key) {
                hash.update(&(key.len() as u32).to_be_bytes());
                hash.update(key);
                hash.update(&(value.len() as u32).to_be_bytes());
                hash.update(value);
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(hash.digest128())
}
