//! Records which ranges of this node's blobs the other members of a zone may read.
//!
//! The zone's metadata cannot be trusted for this: any member can propose a file with arbitrary extents, and data
//! written to a directory before it was shared is interleaved with private files. So the writer keeps its own list of
//! grants. A segment written for a zone holds nothing else (see
//! [`SecurityDomain`](nexus_kernel::ports::content::SecurityDomain)) and is granted whole.
//!
//! The file `zones/<index>/disclosed` is an append-only sequence of 32-byte records with big-endian integers:
//!
//! ```text
//!  0  8  blob id; 0 grants all blobs whose numbers are in the range
//!  8  8  start of the range
//! 16  8  end of the range
//! 24  4  zero
//! 28  4  CRC-32C of the preceding bytes
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nexus_kernel::model::{self, Extent};
use nexus_kernel::query::scan::pages;
use nexus_kernel::{BlobId, Error, Result, Table, Zone};
use parking_lot::{Mutex, RwLock};

use super::replica_store::Ranges;
use crate::cluster::node::zone_dirs::{GRANTS, replace};
use crate::cluster::raft::Span;

const RECORD_SIZE: usize = 32;

/// A blob and a byte range in it.
type Grant = (BlobId, u64, u64);

/// Byte ranges of several blobs.
pub(crate) type BlobRanges = BTreeMap<BlobId, Ranges>;

/// The blob ranges that this node has granted to one zone.
pub(crate) struct BlobGrants {
    dir: PathBuf,
    writer: u32,
    granted: RwLock<BlobRanges>,
    /// The number of records in the file. The lock also serialises writes to the file.
    records: Mutex<usize>,
}

impl BlobGrants {
    /// Loads the grants from a zone's directory.
    ///
    /// If the file is damaged or missing (0.1.0 (de83ad5) kept none), the first `existing_blobs` blobs are granted whole.
    /// The zone's files would otherwise become unreadable.
    pub(crate) fn open(dir: &Path, writer: u32, existing_blobs: u64) -> Result<BlobGrants> {
        let path = dir.join(GRANTS);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            other => Some(other.map_err(|error| failed(&path, &error))?),
        };
        let granted: Option<Vec<Grant>> = bytes.and_then(|bytes| bytes.as_chunks().0.iter().map(decode).collect());
        let grants = BlobGrants { dir: dir.to_owned(), writer, granted: RwLock::default(), records: Mutex::new(0) };
        match granted {
            Some(granted) => {
                *grants.records.lock() = granted.len();
                let mut all = grants.granted.write();
                for (blob, start, end) in granted {
                    all.entry(blob).or_default().add(start, end);
                }
            }
            None => {
                tracing::warn!(
                    "{} is missing or damaged: access checks cover only data written from now on",
                    path.display()
                );
                grants.granted.write().insert(BlobId::NONE, Ranges::of(0..existing_blobs));
                grants.rewrite(&mut grants.records.lock())?;
            }
        }
        Ok(grants)
    }

    /// Returns the parts of `range` that the zone may not read, or `None` if it may read nothing of the blob. Other
    /// members' blobs are unrestricted here, because their writers enforce the grants.
    pub(super) fn hidden(&self, blob: BlobId, range: &Range<u64>) -> Option<Vec<(u64, u64)>> {
        let granted = self.granted.read();
        if self.is_unrestricted(&granted, blob) {
            return Some(Vec::new());
        }
        Some(granted.get(&blob)?.missing(range.start, range.end))
    }

    /// Returns the ranges of a blob that the zone may read.
    pub(crate) fn granted(&self, blob: BlobId) -> Ranges {
        let granted = self.granted.read();
        if self.is_unrestricted(&granted, blob) {
            return Ranges::of(0..u64::MAX);
        }
        granted.get(&blob).cloned().unwrap_or_default()
    }

    fn is_unrestricted(&self, granted: &BlobRanges, blob: BlobId) -> bool {
        let (writer, number) = blob.origin();
        writer != self.writer || granted.get(&BlobId::NONE).is_some_and(|all| all.overlap(number..number + 1) > 0)
    }

    /// Returns whether the zone may read all of `span`.
    pub(super) fn has(&self, span: &Span) -> bool {
        let range = span.offset..span.offset.saturating_add(span.len);
        self.hidden(span.blob, &range).is_some_and(|hidden| hidden.is_empty())
    }

    /// Durably grants the blobs that this node wrote for the zone. Must be called before their metadata is proposed.
    pub(super) fn note(&self, spans: &[Span]) -> Result<()> {
        let new = spans.iter().filter(|span| !self.has(span));
        self.add(&new.map(|span| (span.blob, Ranges::of(0..u64::MAX))).collect())
    }

    /// Durably grants the ranges of this node's blobs that `zone` imported from its parent `parent`, provided that the
    /// parent could read them.
    pub(crate) fn grant_imported(&self, zone: &dyn Zone, parent: &dyn Zone) -> Result<()> {
        let mut all = BlobRanges::new();
        pages(zone, Table::Extent, 0, u64::MAX, &mut |_, value| {
            let Extent { blob, blob_offset, len } = model::decode("extent", value)?;
            if blob.is_some() && blob.origin().0 == self.writer && parent.is_granted(blob, blob_offset, len) {
                all.entry(blob).or_default().add(blob_offset, blob_offset.saturating_add(len));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.add(&all)
    }

    /// Drops the grants of deleted blobs. Blob numbers are never reused.
    pub(super) fn forget(&self, is_gone: impl Fn(BlobId) -> bool) -> Result<()> {
        let blobs: BTreeSet<BlobId> = self.granted.read().keys().copied().collect();
        let gone: BTreeSet<BlobId> = blobs.into_iter().filter(|blob| blob.is_some() && is_gone(*blob)).collect();
        let mut records = self.records.lock();
        self.granted.write().retain(|blob, _| !gone.contains(blob));
        let is_sparse = *records > 2 * self.granted.read().values().map(Ranges::len).sum::<usize>();
        if is_sparse { self.rewrite(&mut records) } else { Ok(()) }
    }

    /// Durably grants ranges. The caller must know from local records or from the operator that they are the zone's.
    pub(crate) fn add(&self, granted: &BlobRanges) -> Result<()> {
        if granted.is_empty() {
            return Ok(());
        }
        let (path, mut records) = (self.dir.join(GRANTS), self.records.lock());
        let bytes = encode_all(granted);
        // Writing at a known offset overwrites what a failed append left behind.
        let append =
            |file: File| file.write_all_at(&bytes, (*records * RECORD_SIZE) as u64).and_then(|()| file.sync_data());
        OpenOptions::new().write(true).open(&path).and_then(append).map_err(|error| failed(&path, &error))?;
        *records += bytes.len() / RECORD_SIZE;
        let mut all = self.granted.write();
        for (blob, ranges) in granted {
            all.entry(*blob).or_default().add_all(ranges);
        }
        Ok(())
    }

    fn rewrite(&self, records: &mut usize) -> Result<()> {
        let bytes = encode_all(&self.granted.read());
        let replaced = replace(&self.dir, GRANTS, &bytes);
        // A failure can come before or after the rename, so measure the file.
        let path = self.dir.join(GRANTS);
        *records = fs::metadata(&path).map_err(|error| failed(&path, &error))?.len() as usize / RECORD_SIZE;
        replaced
    }
}

fn encode_all(granted: &BlobRanges) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (blob, ranges) in granted {
        for (start, end) in ranges.iter() {
            bytes.extend(encode(&(*blob, start, end)));
        }
    }
    bytes
}

fn encode((blob, start, end): &Grant) -> Vec<u8> {
    let mut record: Vec<u8> = [blob.0, *start, *end].into_iter().flat_map(u64::to_be_bytes).chain([0; 4]).collect();
    record.extend(crc32c::crc32c(&record).to_be_bytes());
    record
}

fn decode(record: &[u8; RECORD_SIZE]) -> Option<Grant> {
    let ([blob, start, end, _], []) = record.as_chunks::<8>() else { return None };
    let grant = (BlobId(u64::from_be_bytes(*blob)), u64::from_be_bytes(*start), u64::from_be_bytes(*end));
    (encode(&grant) == *record).then_some(grant)
}

fn failed(path: &Path, error: &io::Error) -> Error {
    Error::from_io(format_args!("use {}", path.display()), error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(number: u64) -> Span {
        Span { blob: BlobId::new(1, number), offset: 10, len: 10 }
    }

    #[test]
    fn grants_persist_until_their_blobs_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(GRANTS);
        fs::write(&path, []).unwrap();
        let open = || BlobGrants::open(dir.path(), 1, 100).unwrap();
        let (list, mixed) = (open(), span(9).blob);
        list.note(&[span(5), span(6), span(7), span(8)]).unwrap();
        list.add(&[(mixed, Ranges::from_bounds([(0, 4), (4, 12), (15, 18)]))].into()).unwrap();
        let list = open();
        assert_eq!([4, 5, 9].map(|number| list.has(&span(number))), [false, true, false]);
        assert_eq!(list.hidden(mixed, &(10..20)), Some(vec![(12, 15), (18, 20)]));
        assert_eq!(list.hidden(span(4).blob, &(0..1)), None);
        list.forget(|blob| blob != span(5).blob).unwrap();
        list.note(&[span(10)]).unwrap();
        assert_eq!(fs::read(&path).unwrap().len(), 2 * RECORD_SIZE);
        assert_eq!([5, 6, 10].map(|number| open().has(&span(number))), [true, false, true]);
    }

    #[test]
    fn existing_blobs_stay_readable_if_the_file_is_lost() {
        for bytes in [None, Some([7; RECORD_SIZE])] {
            let dir = tempfile::tempdir().unwrap();
            bytes.into_iter().for_each(|bytes| fs::write(dir.path().join(GRANTS), bytes).unwrap());
            for existing_blobs in [100, 200] {
                let list = BlobGrants::open(dir.path(), 1, existing_blobs).unwrap();
                assert_eq!([99, 100].map(|number| list.has(&span(number))), [true, false]);
            }
        }
    }
}
