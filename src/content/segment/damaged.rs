//! [`DamagedRanges`]: segment data lost in a power failure after other members of a zone had learned of it.
//!
//! Reads of these ranges fail, and their segments are not sealed, until the data is restored from another member. The
//! list is kept in `segments/damaged`, in the WAL's encoding, so that it survives a restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::model::{self, BlobSlice};
use nexus_kernel::ports::disk::Disk;
use nexus_kernel::{BlobId, Error, Result};
use parking_lot::Mutex;

use crate::layout::{Layout, replace_file};

/// The persistent list of damaged ranges.
pub(crate) struct DamagedRanges {
    disk: Arc<dyn Disk>,
    layout: Layout,
    any: AtomicBool,
    changes: AtomicU64,
    pieces: Mutex<Vec<BlobSlice>>,
}

fn end(piece: &BlobSlice) -> u64 {
    piece.blob_offset.saturating_add(piece.len)
}

impl DamagedRanges {
    /// Loads the list.
    pub(super) fn open(disk: Arc<dyn Disk>, layout: Layout) -> Result<DamagedRanges> {
        let pieces: Vec<BlobSlice> = match disk.open(&layout.damaged()) {
            Ok(file) => {
                let bytes = file.read_new(usize::try_from(file.len()?).map_err(|_| Error::Invalid)?, 0)?;
                model::decode("list", &bytes).map_err(|error| {
                    let path = layout.damaged();
                    Error::Corrupt(format!(
                        "cannot read {} ({error}); without it, zone data that was lost in a power failure reads as \
                         zeros",
                        path.display()
                    ))
                })?
            }
            Err(Error::NotFound) => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(DamagedRanges {
            disk,
            layout,
            any: AtomicBool::new(!pieces.is_empty()),
            changes: AtomicU64::new(0),
            pieces: Mutex::new(pieces),
        })
    }

    /// Fails with [`Error::Corrupt`] if the range overlaps a damaged one.
    pub(crate) fn check(&self, blob: BlobId, offset: u64, len: u64) -> Result<()> {
        let to = offset.saturating_add(len);
        let is_hit = |piece: &BlobSlice| piece.blob == blob && piece.blob_offset < to && end(piece) > offset;
        match self.any.load(Ordering::Acquire) && self.pieces.lock().iter().any(is_hit) {
            true => {
                Err(Error::Corrupt(format!("blob {:016x} lost data at offset {offset} in a power failure", blob.0)))
            }
            false => Ok(()),
        }
    }

    /// Whether any range of the blob is damaged.
    pub(crate) fn has(&self, blob: BlobId) -> bool {
        self.any.load(Ordering::Acquire) && self.pieces.lock().iter().any(|piece| piece.blob == blob)
    }

    /// All damaged ranges.
    pub(crate) fn all(&self) -> Vec<BlobSlice> {
        if self.any.load(Ordering::Acquire) { self.pieces.lock().clone() } else { Vec::new() }
    }

    /// How often the list has changed.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Marks a range as damaged. Readers see this immediately.
    pub(crate) fn add(&self, piece: BlobSlice) -> Result<()> {
        self.change(|pieces| {
            if !pieces.contains(&piece) {
                pieces.push(piece);
            }
        })
    }

    /// Removes a range that has been restored or is no longer needed.
    pub(crate) fn forget(&self, piece: &BlobSlice) -> Result<()> {
        self.change(|pieces| pieces.retain(|other| other != piece))
    }

    fn change(&self, change: impl FnOnce(&mut Vec<BlobSlice>)) -> Result<()> {
        let mut pieces = self.pieces.lock();
        let before = pieces.len();
        change(&mut pieces);
        self.any.store(!pieces.is_empty(), Ordering::Release);
        if pieces.len() == before {
            return Ok(());
        }
        self.changes.fetch_add(1, Ordering::AcqRel);
        replace_file(&*self.disk, &self.layout.damaged(), &model::encode(&*pieces)?)
    }
}
