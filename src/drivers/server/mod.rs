//! What the drivers of database and cache servers share: URLs that hide their password, and a connection pool.

#[cfg(any(feature = "postgres", feature = "redis"))]
pub(crate) mod pool;
pub(crate) mod url;

pub use url::ServerUrl;
