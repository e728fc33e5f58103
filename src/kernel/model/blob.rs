//! The metadata record of a blob.

use serde::{Deserialize, Serialize};

use crate::ids::StoreId;

/// Whether a blob may still grow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BlobState {
    /// A segment that still accepts writes.
    Open,
    /// Immutable.
    Sealed,
}

/// The value at `blob/<id>`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Blob {
    /// The store that holds the blob.
    pub store: StoreId,
    /// Whether the blob is open or sealed.
    pub state: BlobState,
    /// The length in bytes. For an open blob, this is the end of the furthest extent ever created in it.
    pub len: u64,
    /// The total length of the extents that refer to the blob. Shared bytes count once per extent.
    pub live: u64,
}
