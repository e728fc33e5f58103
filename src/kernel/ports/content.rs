//! [`ContentStore`]: stores file data as slices of blobs.
//!
//! The mapping from files to blobs is metadata and is kept by the zone; see [`crate::model::Extent`].

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::error::{Error, Result};
use crate::ids::{BlobId, Ino, StoreId};
use crate::model::{BlobLocator, BlobSlice, Placement};
use crate::ports::disk::DiskSpace;
use crate::ports::object_store::ObjectStore;
use crate::ports::zone::Zone;

/// The set of nodes that may read some content. Blobs are sent to other nodes whole, so one blob never mixes domains.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SecurityDomain {
    /// This node only.
    Private,
    /// The members of the zone with this id.
    Zone([u8; 16]),
}

impl SecurityDomain {
    /// Returns the domain of a zone's files.
    pub fn of(zone: &dyn Zone) -> SecurityDomain {
        if zone.is_replicated() { SecurityDomain::Zone(zone.info().id) } else { SecurityDomain::Private }
    }
}

/// Describes a write, so that the store can lay files out contiguously.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteHint {
    /// The file being written.
    pub ino: Ino,
    /// The file offset of the write.
    pub offset: u64,
    /// The file's size before the write.
    pub size: u64,
    /// The store that receives the data once its blob is sealed.
    pub store: StoreId,
    /// The file's security domain. Data of a replicated zone is sent to its other members soon after the write.
    pub audience: SecurityDomain,
}

/// Data that has been written but that no metadata refers to yet.
///
/// Its blobs stay open while this value lives. Drop it once the command has been proposed or has failed.
pub struct Staged {
    /// The blob slices that hold the data, in order.
    pub pieces: SmallVec<BlobSlice, 2>,
    /// The store to name in the command.
    pub store: StoreId,
    /// Keeps the blobs from being sealed or dropped.
    pub pin: Box<dyn Send>,
}

/// File data that is journaled in the WAL until its blob is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournaledData<'a> {
    /// The blob that the data belongs to.
    pub blob: BlobId,
    /// The offset in the blob.
    pub offset: u64,
    /// The data.
    pub bytes: &'a [u8],
}

/// Limits on how much file data the WAL journals at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalLimits {
    /// The maximum total size in bytes.
    pub total: u64,
    /// The maximum size of one [`JournaledData`] in bytes.
    pub each: usize,
}

/// The part of a content store that the WAL needs, to make data durable together with metadata and to recover.
///
/// Implementors guarantee that everything written before a successful [`ContentSync::sync`] survives power loss.
pub trait ContentSync: Send + Sync {
    /// Makes all content written so far durable in its current location.
    fn sync(&self) -> Result<()>;

    /// Gives the guarantee of [`ContentSync::sync`] when no caller is waiting for it.
    fn background_sync(&self) -> Result<()> {
        self.sync()
    }

    /// Returns whether most unsynced data is being uploaded to remote stores, where it will soon be
    /// durable. A background sync may then be postponed.
    fn is_uploading(&self) -> bool {
        false
    }

    /// Returns whether the bytes of `piece` exist and match its checksum. A missing blob is `Ok(false)`.
    fn verify(&self, piece: &BlobSlice) -> Result<bool>;

    /// Verifies a slice that an earlier run wrote and that other members of a zone know about. If a
    /// power loss destroyed it, reads of it fail from now on, so that it is fetched from those members.
    fn verify_recovered(&self, piece: &BlobSlice) -> Result<()> {
        let _ = piece;
        Ok(())
    }

    /// Invalidates cached reads before files start to refer to `piece`, which another node wrote. `None` means any
    /// slice. Data read from the blob earlier may predate the slice.
    fn invalidate(&self, piece: Option<&BlobSlice>) {
        let _ = piece;
    }

    /// Data journaling: passes to `keep` all data written before the call that is neither durable nor already
    /// journaled. Once the caller has made it durable elsewhere, it may postpone [`ContentSync::sync`].
    ///
    /// Returns `Ok(false)` if the data exceeds `limits` or cannot be determined; the caller must then call `sync`. It
    /// must also do so after an error, which always comes from `keep`. Calls must not overlap. Never waits for the
    /// disk.
    fn journal(&self, limits: JournalLimits, keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>) -> Result<bool> {
        let _ = (limits, keep);
        Ok(false)
    }

    /// Replays data that [`ContentSync::journal`] journaled before a crash. All later reads and checks see it, but no
    /// file is changed until the next `sync`, which makes it durable. Data of a sealed or deleted blob is ignored.
    fn replay(&self, data: JournaledData<'_>) -> Result<()> {
        let _ = data;
        Err(Error::NotSupported)
    }
}

/// Stores file data.
///
/// Implementors guarantee:
/// - Data survives SIGKILL of this process once `write` returns, and power loss once [`ContentSync::sync`] returns.
/// - Written data never changes.
/// - Memory use is bounded under any load.
pub trait ContentStore: ContentSync {
    /// Stores `data`. Fails with [`Error::NoSpace`] or [`Error::QuotaExceeded`] if the disk is full, and with
    /// [`Error::NoStore`] if the hinted store does not exist.
    fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged>;

    /// Fills `buf` from a blob. [`Error::NotFound`] means that the blob has been deleted and the caller's extent is
    /// stale: look the extent up again.
    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()>;

    /// Verified read, for the files of replicated zones and for data that is about to be copied. Even data on a local
    /// disk is verified against the checksums that were made when it was written. Fails with [`Error::Corrupt`] on a
    /// mismatch.
    fn read_verified(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.read(blob, offset, buf)
    }

    /// Returns the ranges of one of this node's blobs that it is known to be unable to serve, disjoint and in order.
    /// For a missing blob that is `0..u64::MAX`.
    fn damaged_ranges(&self, blob: BlobId) -> Vec<Range<u64>> {
        let _ = blob;
        Vec::new()
    }

    /// Returns a counter that grows whenever damage to this node's blobs is found or repaired.
    fn damage_events(&self) -> u64 {
        0
    }

    /// Returns whether a blob is remote, so that sequential reads benefit from prefetching with [`ContentStore::prefetch`].
    fn is_remote(&self, blob: BlobId) -> bool {
        let _ = blob;
        false
    }

    /// Starts to fetch a range of a blob and returns at once. Returns `false` under backpressure; the caller
    /// may retry later.
    fn prefetch(&self, blob: BlobId, range: Range<u64>) -> bool {
        let _ = (blob, range);
        true
    }

    /// Returns [`ObjectStore::prefetch_window`] of the blob's store.
    fn prefetch_window(&self, blob: BlobId) -> u64 {
        let _ = blob;
        0
    }

    /// Returns whether a range of a blob can be read without a request to its store.
    fn is_cached(&self, blob: BlobId, range: Range<u64>) -> bool {
        let _ = range;
        !self.is_remote(blob)
    }

    /// Returns where one of this node's blobs is, once it is in a store that other nodes may be able to
    /// reach.
    fn locator(&self, blob: BlobId) -> Option<BlobLocator> {
        let _ = blob;
        None
    }

    /// Returns the store at the address in another node's [`BlobLocator`], if it is a peer store
    /// ([`ObjectStore::peer_store`]) of a store configured here.
    fn peer_store(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        let _ = address;
        None
    }

    /// Returns whether fsync of a file with this placement waits until the data has been uploaded.
    fn fsync_uploads(&self, placement: Placement) -> bool {
        let _ = placement;
        false
    }

    /// Returns whether a blob belongs in a remote store but exists only on this machine.
    fn is_pending_upload(&self, blob: BlobId) -> bool {
        let _ = blob;
        false
    }

    /// Lists all blobs for which [`ContentStore::is_pending_upload`] holds, or returns `None` if it cannot.
    fn pending_uploads(&self) -> Option<Vec<BlobId>> {
        None
    }

    /// Returns an exclusive upper bound on the counters of all blobs that this node has created.
    fn blobs_made(&self) -> u64 {
        u64::MAX
    }

    /// Returns whether a blob that this node created has been deleted completely here.
    fn is_gone(&self, blob: BlobId) -> bool {
        let _ = blob;
        false
    }

    /// Uploads these blobs to their stores and waits until that is done.
    fn upload(&self, blobs: &[BlobId]) -> Result<()> {
        let _ = blobs;
        Ok(())
    }

    /// Returns whether `store` exists and can receive content.
    fn has_store(&self, store: StoreId) -> bool {
        store == StoreId(0)
    }

    /// Reports that a file's last handle was closed, so that its write stream can be closed too.
    fn closed(&self, ino: Ino);

    /// Reports that a range of a file in the volume's own zone was read sequentially and consists
    /// of many small extents.
    fn note_fragmented(&self, ino: Ino, range: Range<u64>);

    /// Fails with [`Error::NoSpace`] if `len` more bytes would not fit.
    fn check_space(&self, len: u64) -> Result<()>;

    /// Reserves disk space for `len` bytes of reserved extents that are about to be added to `zone`, or fails with
    /// [`Error::NoSpace`]. Keep the returned guard until the command has been proposed; from then on the extents hold
    /// the space.
    fn reserve(&self, zone: &dyn Zone, len: u64) -> Result<Box<dyn Send>> {
        let _ = zone;
        self.check_space(len).map(|()| Box::new(()) as Box<dyn Send>)
    }

    /// Returns the capacity and free space of the disk that receives content.
    fn space(&self) -> Result<DiskSpace>;
}

/// The content store of a kernel that has none. Metadata operations work; reads and writes fail.
#[derive(Debug, Default, Clone, Copy)]
pub struct NoContent;

impl ContentSync for NoContent {
    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn verify(&self, _piece: &BlobSlice) -> Result<bool> {
        Ok(false)
    }
}

impl ContentStore for NoContent {
    fn write(&self, _hint: WriteHint, _data: &[u8]) -> Result<Staged> {
        Err(Error::NoStore)
    }

    fn read(&self, _blob: BlobId, _offset: u64, _buf: &mut [u8]) -> Result<()> {
        Err(Error::NoStore)
    }

    fn closed(&self, _ino: Ino) {}

    fn note_fragmented(&self, _ino: Ino, _range: Range<u64>) {}

    fn check_space(&self, _len: u64) -> Result<()> {
        Ok(())
    }

    fn space(&self) -> Result<DiskSpace> {
        Ok(DiskSpace::default())
    }
}
