//! The replicated part of a zone's store. docs/internals/zone-store.md explains the design.
//!
//! | Module | Job |
//! |---|---|
//! | [`records`] | What the zone's state says about the store and its objects |
//! | `rules` | What every replica checks and records when a command concerns them |
//! | [`members`] | What the store's tasks need from the other members |
//!
//! Uploads, reads, backups and deletions need drivers, so the volume does them.

pub mod members;
pub mod records;
pub(crate) mod rules;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nexus_kernel::{BlobId, Result, StoreId};

use crate::cluster::node::JoinedZone;
use crate::cluster::rpc::BlobRange;

/// This node's access to the stores of its zones. No method may be called from an async task.
pub trait ObjectAccess: Send + Sync {
    /// Fills `buf` with verified bytes of an object, from the cache, the store or another member.
    fn read(&self, object: BlobId, offset: u64, buf: &mut [u8]) -> Result<()>;

    /// Reads verified bytes for another member, without asking a third.
    fn serve(&self, joined: &Arc<JoinedZone>, range: BlobRange) -> Result<Bytes>;

    /// Starts to fetch a range into the cache. Returns `false` under backpressure.
    fn prefetch(&self, object: BlobId, range: Range<u64>) -> bool;

    /// Whether the cache has a range.
    fn is_cached(&self, object: BlobId, range: Range<u64>) -> bool;

    /// How many bytes ahead of a reader are worth prefetching.
    fn prefetch_window(&self) -> u64;

    /// Waits until the upload backlog has room for `len` bytes. Returns the local store in which they are to wait, if
    /// that is not the usual one.
    fn admit(&self, joined: &Arc<JoinedZone>, len: u64) -> Result<Option<StoreId>>;
}
