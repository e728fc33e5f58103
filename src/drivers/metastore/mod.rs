//! Drivers of [`nexus_kernel::Metastore`]: redb on a disk, and memory.

mod memory_metastore;
mod redb_metastore;

pub use memory_metastore::MemoryMetastore;
pub use redb_metastore::{RedbMetastore, RedbOptions};
pub use redb_metastore::{ReserveLoan, SharedReserve};
