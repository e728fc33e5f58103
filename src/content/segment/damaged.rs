//! Ranges of segments that do not hold what an earlier run wrote there: its disk lost them with its power, after others
//! of a zone were told of them. Nobody reads them, and their segments are not sealed, until the bytes are back.
//!
//! File `segments/damaged`: the list, as the log encodes it, so that a restart before that does not forget it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::content::ContentSync;
use nexus_kernel::disk::Disk;
use nexus_kernel::model::{self, Piece};
use nexus_kernel::{BlobId, Error, Result};
use parking_lot::Mutex;

use crate::store::SegmentStore;
use crate::layout::{Layout, replace_file};

/// What is known to be damaged.
pub struct Damaged {
    disk: Arc<dyn Disk>,
    layout: Layout,
    any: AtomicBool,
    pieces: Mutex<Vec<Piece>>,
}

fn end(piece: &Piece) -> u64 {
    piece.blob_offset.saturating_add(piece.len)
}

impl Damaged {
    /// What an earlier run knew of.
    pub fn open(disk: Arc<dyn Disk>, layout: Layout) -> Result<Damaged> {
        let pieces: Vec<Piece> = match disk.open(&layout.damaged()) {
            Ok(file) => {
                let bytes = file.read_new(usize::try_from(file.len()?).map_err(|_| Error::Invalid)?, 0)?;
                model::decode("list", &bytes).map_err(|error| {
                    let path = layout.damaged();
                    Error::Corrupt(format!(
                        "{} can't be read ({error}); without it, parts of files of zones that were lost with the power read as \
                         zeros",
                        path.display()
                    ))
                })?
            }
            Err(Error::NotFound) => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(Damaged { disk, layout, any: AtomicBool::new(!pieces.is_empty()), pieces: Mutex::new(pieces) })
    }

    /// [`Error::Corrupt`] if any of these bytes is damaged.
    pub fn check(&self, blob: BlobId, offset: u64, len: u64) -> Result<()> {
        let to = offset.saturating_add(len);
        let is_hit = |piece: &Piece| piece.blob == blob && piece.blob_offset < to && end(piece) > offset;
        match self.any.load(Ordering::Acquire) && self.pieces.lock().iter().any(is_hit) {
            true => Err(Error::Corrupt(format!("blob {:016x} lost bytes from {offset} on with the power", blob.0))),
            false => Ok(()),
        }
    }

    /// Whether anything of a blob is damaged.
    pub fn has(&self, blob: BlobId) -> bool {
        self.any.load(Ordering::Acquire) && self.pieces.lock().iter().any(|piece| piece.blob == blob)
    }

    /// All of it.
    pub fn all(&self) -> Vec<Piece> {
        if self.any.load(Ordering::Acquire) { self.pieces.lock().clone() } else { Vec::new() }
    }

    /// Notes a piece, at once for all readers.
    pub fn add(&self, piece: Piece) -> Result<()> {
        self.change(|pieces| {
            if !pieces.contains(&piece) {
                pieces.push(piece);
            }
        })
    }

    /// It is whole again, or nobody needs it any more.
    pub fn forget(&self, piece: &Piece) -> Result<()> {
        self.change(|pieces| pieces.retain(|other| other != piece))
    }

    fn change(&self, change: impl FnOnce(&mut Vec<Piece>)) -> Result<()> {
        let mut pieces = self.pieces.lock();
        let before = pieces.len();
        change(&mut pieces);
        self.any.store(!pieces.is_empty(), Ordering::Release);
        if pieces.len() == before {
            return Ok(());
        }
        replace_file(&*self.disk, &self.layout.damaged(), &model::encode(&*pieces)?)
    }
}

impl SegmentStore {
    /// Holds what an earlier run has written against its checksum, where that may not have come to the disk.
    pub(crate) fn doubt_left_over(&self, piece: &Piece) -> Result<()> {
        let is_left_over = self.segments.read().get(&piece.blob).is_some_and(|segment| segment.is_inherited());
        if !is_left_over || self.verify(piece)? {
            return Ok(());
        }
        tracing::error!(
            "{} bytes at {} of blob {:016x} were lost with the power: they are taken from other members",
            piece.len,
            piece.blob_offset,
            piece.blob.0
        );
        self.damaged.add(*piece)
    }

    /// What an earlier run has written and the disk has lost, as [`ContentSync::doubt`] has found.
    pub fn damaged(&self) -> Vec<Piece> {
        self.damaged.all()
    }

    /// Puts the bytes of a damaged piece back where they belong, durably; none, if nobody needs them any more.
    /// [`Error::Corrupt`] if they are not the ones.
    pub fn mend(&self, piece: &Piece, bytes: Option<&[u8]>) -> Result<()> {
        let segment = self.segments.read().get(&piece.blob).cloned();
        if let (Some(bytes), Some(segment)) = (bytes, segment) {
            if bytes.len() as u64 != piece.len || crc32c::crc32c(bytes) != piece.crc {
                return Err(Error::Corrupt(format!("other bytes came for blob {:016x}", piece.blob.0)));
            }
            let file = self.disk.open(segment.path())?;
            file.write_at(bytes, piece.blob_offset)?;
            file.sync_data()?;
            segment.extend_tail(piece.blob_offset.saturating_add(piece.len));
        }
        self.damaged.forget(piece)
    }
}
