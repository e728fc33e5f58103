//! Drivers of [`nexus_kernel::ports::cache_store::CacheStore`]. The no-op driver is in the kernel crate.

mod memory_cache_store;
#[cfg(feature = "redis")]
mod redis_cache_store;

pub use memory_cache_store::MemoryCacheStore;
#[cfg(feature = "redis")]
pub use redis_cache_store::RedisCacheStore;
