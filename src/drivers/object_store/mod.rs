//! Drivers of [`nexus_kernel::ObjectStore`]: a folder on a local disk, memory, a bucket in the
//! cloud, compression and encryption before that, and a cache on the local disk.

mod cached;
#[cfg(feature = "cloud")]
mod cloud;
#[cfg(feature = "codec")]
mod coded;
mod local_disk_store;
mod memory_store;
mod objects_read;
mod profile;
mod store_limits;
mod transfer;
mod url;

pub use cached::{CacheLimits, CachedStore};
#[cfg(feature = "cloud")]
pub use cloud::{
    Bucket, Claimant, CloudOptions, CloudStore, Limiter, ObjectInfo, PAGE_KEYS, Page, Precondition, ProbeStep,
    Properties,
};
#[cfg(feature = "codec")]
pub use coded::{CodedStore, Compression, Key, KeyRing};
pub use local_disk_store::LocalDiskStore;
pub use memory_store::MemoryStore;
pub use objects_read::{ObjectRead, ObjectsRead, Ranges};
pub use profile::CredentialsFile;
pub use store_limits::StoreLimits;
pub use transfer::{StoreMemory, TransferMemory};
pub use url::{Provider, StoreUrl};
