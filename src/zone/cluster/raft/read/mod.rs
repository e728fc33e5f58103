//! The read path: linearizable reads through a read lease, or through ReadIndex when there is no lease.

pub mod barrier;
mod distant_readers;
pub mod lease;
pub mod lease_grantor;
pub mod outage;
pub mod read_index;
pub mod recent_indexes;
