//! The read path: linearizable reads through a read lease, or through ReadIndex when there is no lease.

pub(super) mod barrier;
mod distant_readers;
pub(super) mod lease;
pub(super) mod lease_grantor;
pub(super) mod outage;
pub(super) mod read_index;
pub(super) mod recent_indexes;
