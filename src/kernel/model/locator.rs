//! [`BlobLocator`]: what another node needs to read a blob directly from its writer's bucket.

use serde::{Deserialize, Serialize};

use crate::ids::BlobId;

/// The bucket address and checksums of a blob, stored at `receipt/<blob>` in the `sys` table. It is only a hint: data
/// read through it is verified against its checksums.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BlobLocator {
    /// The store's [`crate::ObjectStore::address`].
    pub address: String,
    /// The blob's length in bytes.
    pub len: u64,
    /// The CRC-32C of each [`BlobLocator::CHUNK`] of the blob. The last chunk may be shorter.
    pub sums: Vec<u32>,
}

impl BlobLocator {
    /// The number of bytes that one checksum covers. Part of the format.
    pub const CHUNK: u64 = 512 << 10;
    /// The prefix of all locator keys.
    pub(crate) const PREFIX: &str = "receipt/";

    /// Returns the `sys` key of a blob's locator.
    pub fn key(blob: BlobId) -> String {
        format!("{}{:016x}", BlobLocator::PREFIX, blob.0)
    }
}
