//! The [`ObjectStore`] pillar: immutable blobs of any size, each written once as a stream.

use std::future::Future;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::ids::BlobId;

/// A boxed future. Drivers for local stores return futures that are immediately ready.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The data of a blob that is being stored. It is pulled in chunks, so that no blob is held in memory whole.
///
/// Implementors guarantee that the chunks add up to exactly `len` bytes unless `next` fails.
pub trait BlobSource: Send {
    /// Returns the total length in bytes.
    fn len(&self) -> u64;
    /// Returns whether the length is zero.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }
    /// Returns the next chunk of at most `max` bytes, or an empty chunk at the end.
    fn next(&mut self, max: usize) -> Result<Bytes>;
    /// Asks for chunks that point into a memory mapping of the source file and so need no heap memory. Returns whether
    /// that is supported. Call it before the first `next`.
    fn map(&mut self) -> bool {
        false
    }
    /// Returns whether this is file data, which has no effect until metadata refers to it. A store cannot tell that
    /// from the blob id, which may be obfuscated.
    fn is_content(&self) -> bool {
        false
    }
    /// Returns a local file that holds exactly these bytes and that the store may move, if there is one.
    fn local_file(&self) -> Option<&Path> {
        None
    }
}

/// The metadata of a stored blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlobInfo {
    /// The blob's id.
    pub id: BlobId,
    /// The blob's length in bytes.
    pub len: u64,
}

/// An entry in a store's listing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Listed {
    /// The blob's id.
    pub id: BlobId,
    /// The blob's length in bytes, or `None` if the listing does not show it, as for compressed blobs.
    pub len: Option<u64>,
}

/// Request, transfer and cache counters of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreStats {
    /// Upload requests: whole objects, parts, and the start and completion of multipart uploads.
    pub puts: u64,
    /// Download requests.
    pub gets: u64,
    /// Requests for an object's length.
    pub heads: u64,
    /// List requests.
    pub lists: u64,
    /// Delete requests.
    pub deletes: u64,
    /// Requests that failed after all retries.
    pub failures: u64,
    /// Attempts that got no response or a retryable one (408, 429, 5xx). Most were retried.
    pub failed_tries: u64,
    /// Requests that were delayed by the store's configured limits.
    pub throttled: u64,
    /// The total delay of throttled requests in milliseconds.
    pub throttled_ms: u64,
    /// Bytes uploaded.
    pub bytes_up: u64,
    /// Bytes downloaded.
    pub bytes_down: u64,
    /// Bytes currently in the local disk cache.
    pub cached_bytes: u64,
    /// Reads served entirely from the cache.
    pub cache_hits: u64,
    /// Bytes read by cache hits.
    pub cache_hit_bytes: u64,
    /// Reads that had to wait for the store.
    pub cache_misses: u64,
    /// Bytes read by cache misses.
    pub cache_miss_bytes: u64,
    /// Whether another daemon has claimed the store. This daemon then no longer writes to it or deletes from it.
    pub is_taken_over: bool,
}

/// What a store's requests have shown so far.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    /// The bytes of large uploads that the network has taken, including those of unfinished and failed attempts.
    pub sent_bytes: u64,
    /// Why the latest deletion was refused, if it was.
    pub refused_deletion: Option<String>,
    /// A warning with its remedy, if the store keeps deleted objects as old versions for ever.
    pub kept_versions: Option<String>,
    /// Whether the latest upload was refused for lack of space.
    pub is_full: bool,
    /// The number of objects whose latest read was refused because they are archived.
    pub archived_objects: usize,
}

/// The public id of an encryption key. It reveals nothing about the key.
pub type KeyId = [u8; 8];

/// How the error about an object in an archive tier ends.
pub const ARCHIVED: &str = "the object is archived: restore it with the provider's tools first";

/// Whether a read has failed only because of that one object, although the error is that of an outage.
pub fn is_archived(error: &Error) -> bool {
    matches!(error, Error::Unavailable(text) if text.ends_with(ARCHIVED))
}

/// A store of immutable blobs.
///
/// Implementors guarantee:
/// - `put` is atomic: a blob exists completely or not at all, and it is durable when `put` resolves. A source with a
///   `local_file` on the same file system is moved, not copied.
/// - `put` of an existing id fails with [`Error::Exists`] and changes nothing.
/// - A read beyond the end of a blob fails with [`Error::Invalid`].
/// - A read of a missing blob fails with [`Error::NotFound`]. That error is never returned by a store that is
///   unreachable ([`Error::Unavailable`]) or that is not the expected store.
/// - Deleting a missing blob succeeds. A deletion that a reachable store refuses fails with [`Error::Io`].
pub trait ObjectStore: Send + Sync {
    /// Stores a blob.
    fn put<'a>(&'a self, id: BlobId, source: &'a mut dyn BlobSource) -> BoxFuture<'a, Result<()>>;
    /// Reads a range of a blob.
    fn get<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>>;
    /// Fills `out` with the blob's bytes from `offset` on.
    fn read<'a>(&'a self, id: BlobId, offset: u64, out: &'a mut [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let bytes = self.get(id, offset..offset.saturating_add(out.len() as u64)).await?;
            if bytes.len() != out.len() {
                return Err(Error::Corrupt(format!(
                    "blob {:016x}: the store returned {} bytes for a read of {} at offset {offset}",
                    id.0,
                    bytes.len(),
                    out.len()
                )));
            }
            out.copy_from_slice(&bytes);
            Ok(())
        })
    }
    /// Starts to fetch a range of a blob whose length is `len`, without waiting. Returns `false` under
    /// backpressure; the caller may retry later.
    fn prefetch(&self, id: BlobId, len: u64, range: Range<u64>) -> bool {
        let _ = (id, len, range);
        true
    }
    /// Returns how many bytes ahead of a reader are currently worth prefetching, or 0 if unknown.
    fn prefetch_window(&self) -> u64 {
        0
    }
    /// Low-priority read, for prefetching. Requests that a caller is waiting for go first.
    fn get_low_priority<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.get(id, range)
    }
    /// Returns a blob's length, or [`Error::NotFound`].
    fn head<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<BlobInfo>>;
    /// Deletes a blob.
    fn delete<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<()>>;

    /// Deletes blobs in as few requests as the store allows. After an error, some of them may remain.
    fn delete_all<'a>(&'a self, ids: &'a [BlobId]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for id in ids {
                self.delete(*id).await?;
            }
            Ok(())
        })
    }
    /// Lists at most `limit` blobs with ids above `after`, in ascending order.
    fn list<'a>(&'a self, after: BlobId, limit: usize) -> BoxFuture<'a, Result<Vec<Listed>>>;
    /// Reads a range from the store itself, bypassing any local cache.
    fn get_uncached<'a>(&'a self, id: BlobId, range: Range<u64>) -> BoxFuture<'a, Result<Bytes>> {
        self.get(id, range)
    }
    /// Returns how many bytes of a range are in the local cache.
    fn cached(&self, id: BlobId, range: Range<u64>) -> u64 {
        let _ = (id, range);
        0
    }
    /// Marks a blob in the local cache as the most recently used, without reading it.
    fn touch(&self, id: BlobId) {
        let _ = id;
    }
    /// Evicts a blob from the local cache. Returns the number of bytes freed.
    fn evict(&self, id: BlobId) -> u64 {
        let _ = id;
        0
    }
    /// Evicts about `bytes` from the local cache, least recently used first. Returns the number of bytes freed.
    fn shrink(&self, bytes: u64) -> u64 {
        let _ = bytes;
        0
    }
    /// Returns the capacity of the local cache in bytes, if there is one.
    fn cache_limit(&self) -> Option<u64> {
        None
    }
    /// Reports that the data read from this range is corrupt. A cached copy of it is not used again.
    fn invalidate(&self, id: BlobId, range: Range<u64>) {
        let _ = (id, range);
    }
    /// Gives up ownership of the store by removing its owner marker, so that another volume can use it. Fails with
    /// [`Error::Conflict`] and keeps ownership if blobs remain.
    fn release<'a>(&'a self) -> BoxFuture<'a, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
    /// Returns a string that tells other nodes where the blobs are and how they are encoded, if other nodes may be able
    /// to reach the store. It contains no secrets.
    fn address(&self) -> Option<String> {
        None
    }
    /// Returns a read-only client for the store with this [`ObjectStore::address`], if it is in the same
    /// bucket and uses the same encoding. The client shares this store's credentials, limits and counters. It has no
    /// cache, and its futures never block.
    fn peer_store(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        let _ = address;
        None
    }
    /// Returns the counters since the store was opened, or `None` if its requests cost nothing.
    fn stats(&self) -> Option<StoreStats> {
        None
    }
    /// Returns what the requests have shown so far. Sends none.
    fn observed(&self) -> Observed {
        Observed::default()
    }
    /// Returns the keys that the store can decrypt with. The first one encrypts new blobs.
    fn key_ids(&self) -> Vec<KeyId> {
        Vec::new()
    }
    /// Returns the key that a blob is encrypted with, even if the store lacks it.
    fn key_of<'a>(&'a self, id: BlobId) -> BoxFuture<'a, Result<Option<KeyId>>> {
        let _ = id;
        Box::pin(std::future::ready(Ok(None)))
    }
    /// Returns the size to which reads should be rounded, because a smaller read costs the same. A power of
    /// two from 4 KiB to 64 KiB.
    fn block_size(&self) -> u64 {
        64 << 10
    }
    /// Returns whether the store is as fast as a local disk, so that caching its blobs gains nothing.
    fn is_local(&self) -> bool {
        true
    }
    /// Returns the file that holds the blob verbatim, if the store is on a local disk.
    fn local_path(&self, id: BlobId) -> Option<PathBuf> {
        let _ = id;
        None
    }
}
