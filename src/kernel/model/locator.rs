//! [`BlobLocator`]: what another node needs to read a blob from its writer's store.

use serde::{Deserialize, Serialize};

use crate::ids::BlobId;

/// Value at `receipt/<blob>` in `sys`: a blob is in a bucket. Only a hint; what is read by it is held against it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobLocator {
    /// The store, by [`crate::ObjectStore::address`].
    pub address: String,
    /// Bytes of the blob.
    pub len: u64,
    /// CRC-32C of each [`BlobLocator::CHUNK`] of it, the last one shorter.
    pub sums: Vec<u32>,
}

impl BlobLocator {
    /// Bytes that have a checksum together. Part of the format.
    pub const CHUNK: u64 = 512 << 10;
    /// What the names of all begin with.
    pub const PREFIX: &str = "receipt/";

    /// Name of a blob's.
    pub fn key(blob: BlobId) -> String {
        format!("{}{:016x}", BlobLocator::PREFIX, blob.0)
    }
}
