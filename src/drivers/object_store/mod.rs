//! Drivers of [`nexus_kernel::ObjectStore`]: a local directory, memory and cloud buckets, plus layers for compression,
//! encryption and caching.

mod cached;
#[cfg(feature = "cloud")]
mod cloud;
mod credentials_file;
mod local_disk_store;
mod memory_store;
mod predecessor;
mod prefetcher;
mod store_limits;
mod transfer;
#[cfg(feature = "codec")]
mod transform;
mod url;

pub use cached::{CacheLimits, CachedStore};
#[cfg(feature = "cloud")]
pub use cloud::{
    Bucket, Claimant, CloudOptions, CloudStore, Limiter, ObjectInfo, PAGE_KEYS, Page, Precondition, ProbeStep,
    Properties, SharedThreads,
};
pub use credentials_file::CredentialsFile;
pub use local_disk_store::LocalDiskStore;
pub use memory_store::MemoryStore;
pub use predecessor::Predecessor;
pub use prefetcher::{ObjectPrefetcher, ObjectReader, Ranges};
pub use store_limits::StoreLimits;
pub use transfer::{StoreMemory, TransferMemory};
#[cfg(feature = "codec")]
pub use transform::{Compression, KeyRing, TransformStore};
pub use url::{Provider, StoreUrl};
