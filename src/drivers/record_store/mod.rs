//! Drivers of [`nexus_kernel::ports::record_store::RecordStore`].

#[cfg(feature = "postgres")]
mod postgres_record_store;
#[cfg(feature = "sqlite")]
mod sqlite_record_store;

#[cfg(feature = "postgres")]
pub use postgres_record_store::PostgresRecordStore;
#[cfg(feature = "sqlite")]
pub use sqlite_record_store::SqliteRecordStore;
