//! The kernel's port to file content: bytes go in as pieces of blobs, and come out by blob
//! and offset. What maps them to files is metadata; see [`crate::model::Extent`].

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::error::{Error, Result};
use crate::ids::{BlobId, Ino, StoreId};
use crate::model::{BlobLocator, BlobSlice, Placement};
use crate::ports::disk::DiskSpace;
use crate::ports::object_store::ObjectStore;
use crate::ports::zone::Zone;

/// Who may read content. A blob is handed to other nodes as a whole, so all that is in one has the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SecurityDomain {
    /// This node alone.
    Private,
    /// The members of the zone with this id.
    Zone([u8; 16]),
}

impl SecurityDomain {
    /// That of a zone's files.
    pub fn of(zone: &dyn Zone) -> SecurityDomain {
        if zone.is_replicated() { SecurityDomain::Zone(zone.info().id) } else { SecurityDomain::Private }
    }
}

/// Where a write goes, so that a store can lay files out well.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteHint {
    /// The file.
    pub ino: Ino,
    /// Offset of the write in the file.
    pub offset: u64,
    /// Size of the file before it.
    pub size: u64,
    /// The store that the content goes to once it is sealed.
    pub store: StoreId,
    /// Who has the file; other nodes are sent the bytes soon.
    pub audience: SecurityDomain,
}

/// Content that is written but that no metadata points at yet. Until it is dropped, the
/// blobs of its pieces stay open for it; drop it once the command is proposed, or failed.
pub struct Staged {
    /// The bytes' places, in order, covering all that was written.
    pub pieces: SmallVec<[BlobSlice; 2]>,
    /// The store for the command.
    pub store: StoreId,
    /// Keeps the blobs from being sealed or dropped.
    pub pin: Box<dyn Send>,
}

/// Bytes of a blob, as a log keeps them until the blob itself is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournaledData<'a> {
    /// The blob.
    pub blob: BlobId,
    /// Where in it the bytes belong.
    pub offset: u64,
    /// The bytes.
    pub bytes: &'a [u8],
}

/// How much content a log takes in at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalLimits {
    /// Most bytes in all.
    pub total: u64,
    /// Most bytes of one image.
    pub each: usize,
}

/// What the zone log needs of content, to make both durable together and to recover.
pub trait ContentSync: Send + Sync {
    /// Makes all content written so far durable, where it is.
    fn sync(&self) -> Result<()>;

    /// The same where nobody waits for it.
    fn sync_behind(&self) -> Result<()> {
        self.sync()
    }

    /// Whether most of what is not durable is on its way to stores that are far away, and durable there soon: a sync that
    /// nobody waits for may come later.
    fn is_leaving(&self) -> bool {
        false
    }

    /// Whether the bytes of `piece` are there and unharmed. A missing blob is `Ok(false)`.
    fn verify(&self, piece: &BlobSlice) -> Result<bool>;

    /// The same for what an earlier run of this process has written and others of a zone know of: where the disk has lost it
    /// with its power, reading it fails from then on, so that it is taken from them.
    fn doubt(&self, piece: &BlobSlice) -> Result<()> {
        let _ = piece;
        Ok(())
    }

    /// Files are about to have `piece`, which another node has written; `None`: any. What was read of its blob before
    /// may be from when it was not there yet.
    fn published(&self, piece: Option<&BlobSlice>) {
        let _ = piece;
    }

    /// Gives `keep` what was written before the call and is neither durable nor was given
    /// away before, if it is little; the caller has it durable elsewhere, and may then do
    /// without [`ContentSync::sync`] for the time being. `Ok(false)` if it is too much, or
    /// can't be told: only `sync` helps then. The same after an error, which is `keep`'s own.
    /// One caller at a time; waits for no disk.
    fn images(&self, limits: JournalLimits, keep: &mut dyn FnMut(JournaledData<'_>) -> Result<()>) -> Result<bool> {
        let _ = (limits, keep);
        Ok(false)
    }

    /// Puts an image back that `images` gave away before a crash, for all reads and checks
    /// from now on; on the medium it is once `sync` has returned, and no file is changed
    /// before. An image of a blob that is sealed, or gone, is not needed any more.
    fn restore(&self, image: JournaledData<'_>) -> Result<()> {
        let _ = image;
        Err(Error::NotSupported)
    }
}

/// Keeps content.
///
/// Implementors guarantee: bytes that were written survive SIGKILL of this process when
/// `write` returns, power loss once [`ContentSync::sync`] returned; they never change;
/// memory use is bounded whatever the load.
pub trait ContentStore: ContentSync {
    /// Stores `data`. [`Error::NoSpace`] or [`Error::QuotaExceeded`] if the disk is full,
    /// [`Error::NoStore`] if the store is not there.
    fn write(&self, hint: WriteHint, data: &[u8]) -> Result<Staged>;

    /// Fills `buf` from a blob. [`Error::NotFound`] if the blob is gone, which means that
    /// the caller's extent is out of date: resolve again.
    fn read(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()>;

    /// The same for a copy, which gets checksums of its own, so that these would hide damage: what lies on a disk of this
    /// node is held against the checksums that there are of it. [`Error::Corrupt`] if it does not fit.
    fn read_to_copy(&self, blob: BlobId, offset: u64, buf: &mut [u8]) -> Result<()> {
        self.read(blob, offset, buf)
    }

    /// Whether a blob has to be fetched to be read, so that somebody who reads in order gains by
    /// [`ContentStore::want`].
    fn is_fetched(&self, blob: BlobId) -> bool {
        let _ = blob;
        false
    }

    /// Says that a range of a blob will be read soon; returns at once. `false` if that is too much for
    /// now, and to be said again later.
    fn want(&self, blob: BlobId, range: Range<u64>) -> bool {
        let _ = (blob, range);
        true
    }

    /// [`ObjectStore::depth`] of a blob's store.
    fn depth(&self, blob: BlobId) -> u64 {
        let _ = blob;
        0
    }

    /// Whether a range of a blob is read without a request to its store.
    fn is_at_hand(&self, blob: BlobId, range: Range<u64>) -> bool {
        let _ = range;
        !self.is_fetched(blob)
    }

    /// For other nodes, once a blob of this one is in a store that they may reach.
    fn receipt(&self, blob: BlobId) -> Option<BlobLocator> {
        let _ = blob;
        None
    }

    /// The store that another node's receipt names, if it is an [`ObjectStore::neighbour`] of one here.
    fn store_at(&self, address: &str) -> Option<Arc<dyn ObjectStore>> {
        let _ = address;
        None
    }

    /// Whether fsync of a file that is placed so waits until its content is in its store.
    fn fsync_uploads(&self, placement: Placement) -> bool {
        let _ = placement;
        false
    }

    /// Whether a blob is nowhere but on this machine, though its store is elsewhere.
    fn is_only_here(&self, blob: BlobId) -> bool {
        let _ = blob;
        false
    }

    /// A number that those of all blobs made so far are below.
    fn blobs_made(&self) -> u64 {
        u64::MAX
    }

    /// Whether nothing is left here of a blob that this node has made.
    fn is_gone(&self, blob: BlobId) -> bool {
        let _ = blob;
        false
    }

    /// Has the store of these blobs take them, and returns once it has.
    fn upload(&self, blobs: &[BlobId]) -> Result<()> {
        let _ = blobs;
        Ok(())
    }

    /// Whether content can be placed in a store.
    fn has_store(&self, store: StoreId) -> bool {
        store == StoreId(0)
    }

    /// Tells that the file has no open handle any more, so that what was kept for its
    /// writer may be closed.
    fn closed(&self, ino: Ino);

    /// Tells that a range of a file of the volume was read in order and lies in many small pieces.
    fn scattered(&self, ino: Ino, range: Range<u64>);

    /// Refuses with [`Error::NoSpace`] if `len` more bytes would not fit.
    fn check_space(&self, len: u64) -> Result<()>;

    /// Sets space aside for `len` bytes of reserved extents that are about to be added to `zone`, or fails with
    /// [`Error::NoSpace`]. Keep the result until the command has been proposed; from then on the extents hold the space.
    fn reserve(&self, zone: &dyn Zone, len: u64) -> Result<Box<dyn Send>> {
        let _ = zone;
        self.check_space(len).map(|()| Box::new(()) as Box<dyn Send>)
    }

    /// Space where content goes.
    fn space(&self) -> Result<DiskSpace>;
}

/// The content port of a kernel that has no store mounted: metadata works, content does not.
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

    fn scattered(&self, _ino: Ino, _range: Range<u64>) {}

    fn check_space(&self, _len: u64) -> Result<()> {
        Ok(())
    }

    fn space(&self) -> Result<DiskSpace> {
        Ok(DiskSpace::default())
    }
}
