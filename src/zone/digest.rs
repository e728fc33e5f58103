//! A hash of a zone's whole state, for comparing replicas, recoveries and metastores.

use std::ops::ControlFlow;

use nexus_kernel::model::keys;
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{MetaRead, Result, Table};
use xxhash_rust::xxh3::Xxh3;

/// Greater than every key. Keys are shorter than this, and either start with an inode or blob number or are text.
const LAST: [u8; 300] = [0xff; 300];

/// Computes XXH3-128 over every pair of every table, except `sys/applied`, which is this node's checkpoint position and
/// not part of the state.
pub fn digest(state: &dyn MetaRead) -> Result<u128> {
    let mut hash = Xxh3::new();
    let applied = keys::sys(APPLIED_KEY);
    for table in Table::ALL {
        hash.update(&[table as u8]);
        state.scan(table, &[], &LAST, &mut |key, value| {
            if table != Table::Sys || key != applied.as_slice() {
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
