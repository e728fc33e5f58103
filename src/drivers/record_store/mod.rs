//! Drivers of [`nexus_kernel::ports::record_store::RecordStore`].

mod sqlite_record_store;

pub use sqlite_record_store::SqliteRecordStore;
