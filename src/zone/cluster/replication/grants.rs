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

use std::collections::BTreeSet;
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

/// The blob ranges that this node has granted to one zone.
pub struct BlobGrants {
    dir: PathBuf,
    writer: u32,
    granted: RwLock<BTreeSet<Grant>>,
    /// The number of records in the file. The lock also serialises writes to the file.
    records: Mutex<usize>,
}

impl BlobGrants {
    /// Loads the grants from a zone's directory.
    ///
    /// If the file is damaged or missing (0.1.0 (de83ad5) kept none), the first `existing_blobs` blobs are granted whole.
    /// The zone's files would otherwise become unreadable.
    pub fn open(dir: &Path, writer: u32, existing_blobs: u64) -> Result<BlobGrants> {
        let path = dir.join(GRANTS);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            other => Some(other.map_err(|error| failed(&path, &error))?),
        };
        let granted: Option<Vec<Grant>> = bytes.and_then(|bytes| bytes.chunks_exact(RECORD_SIZE).map(decode).collect());
        let grants = BlobGrants { dir: dir.to_owned(), writer, granted: RwLock::default(), records: Mutex::new(0) };
        match granted {
            Some(granted) => {
                *grants.records.lock() = granted.len();
                grants.granted.write().extend(granted);
            }
            None => {
                tracing::warn!(
                    "{} is missing or damaged: access checks cover only data written from now on",
                    path.display()
                );
                grants.granted.write().insert((BlobId::NONE, 0, existing_blobs));
                grants.rewrite(&mut grants.records.lock())?;
            }
        }
        Ok(grants)
    }

    /// Returns the parts of `range` that the zone may not read, or `None` if it may read nothing of the blob. Other
    /// members' blobs are unrestricted here, because their writers enforce the grants.
    pub fn hidden(&self, blob: BlobId, range: &Range<u64>) -> Option<Vec<(u64, u64)>> {
        let (granted, (writer, number)) = (self.granted.read(), blob.origin());
        let of = |blob| granted.range((blob, 0, 0)..=(blob, u64::MAX, u64::MAX)).map(|(_, start, end)| *start..*end);
        if writer != self.writer || of(BlobId::NONE).any(|numbers| numbers.contains(&number)) {
            return Some(Vec::new());
        }
        of(blob).next()?;
        let mut allowed = Ranges::default();
        let touching = of(blob).take_while(|grant| grant.start < range.end).filter(|grant| grant.end > range.start);
        touching.for_each(|grant| allowed.add(grant.start, grant.end));
        Some(allowed.missing(range.start, range.end))
    }

    /// Returns whether the zone may read all of `span`.
    pub fn has(&self, span: &Span) -> bool {
        let range = span.offset..span.offset.saturating_add(span.len);
        self.hidden(span.blob, &range).is_some_and(|hidden| hidden.is_empty())
    }

    /// Durably grants the blobs that this node wrote for the zone. Must be called before their metadata is proposed.
    pub fn note(&self, spans: &[Span]) -> Result<()> {
        let new = spans.iter().filter(|span| !self.has(span));
        self.add(new.map(|span| (span.blob, 0, u64::MAX)).collect())
    }

    /// Durably grants the ranges of this node's blobs that `zone` imported from its parent `parent`, provided that the
    /// parent could read them.
    pub fn grant_imported(&self, zone: &dyn Zone, parent: &dyn Zone) -> Result<()> {
        let mut all = BTreeSet::new();
        pages(zone, Table::Extent, 0, u64::MAX, &mut |_, value| {
            let Extent { blob, blob_offset, len } = model::decode("extent", value)?;
            if blob.is_some() && blob.origin().0 == self.writer && parent.is_entitled(blob, blob_offset, len) {
                all.insert((blob, blob_offset, blob_offset.saturating_add(len)));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.add(merged(all))
    }

    /// Drops the grants of deleted blobs. Blob numbers are never reused.
    pub fn forget(&self, is_gone: impl Fn(BlobId) -> bool) -> Result<()> {
        let blobs: BTreeSet<BlobId> = self.granted.read().iter().map(|(blob, ..)| *blob).collect();
        let gone: BTreeSet<BlobId> = blobs.into_iter().filter(|blob| blob.is_some() && is_gone(*blob)).collect();
        let mut records = self.records.lock();
        self.granted.write().retain(|(blob, ..)| !gone.contains(blob));
        let is_sparse = *records > 2 * self.granted.read().len();
        if is_sparse { self.rewrite(&mut records) } else { Ok(()) }
    }

    fn add(&self, granted: BTreeSet<Grant>) -> Result<()> {
        if granted.is_empty() {
            return Ok(());
        }
        let (path, mut records) = (self.dir.join(GRANTS), self.records.lock());
        let bytes: Vec<u8> = granted.iter().flat_map(encode).collect();
        // Writing at a known offset overwrites what a failed append left behind.
        let append =
            |file: File| file.write_all_at(&bytes, (*records * RECORD_SIZE) as u64).and_then(|()| file.sync_data());
        OpenOptions::new().write(true).open(&path).and_then(append).map_err(|error| failed(&path, &error))?;
        *records += granted.len();
        self.granted.write().extend(granted);
        Ok(())
    }

    fn rewrite(&self, records: &mut usize) -> Result<()> {
        let bytes: Vec<u8> = self.granted.read().iter().flat_map(encode).collect();
        let replaced = replace(&self.dir, GRANTS, &bytes);
        // A failure can come before or after the rename, so measure the file.
        let path = self.dir.join(GRANTS);
        *records = fs::metadata(&path).map_err(|error| failed(&path, &error))?.len() as usize / RECORD_SIZE;
        replaced
    }
}

/// Merges adjacent and overlapping ranges.
fn merged(granted: BTreeSet<Grant>) -> BTreeSet<Grant> {
    let mut all: Vec<Grant> = Vec::new();
    for (blob, start, end) in granted {
        match all.last_mut() {
            Some((last, _, until)) if *last == blob && start <= *until => *until = end.max(*until),
            _ => all.push((blob, start, end)),
        }
    }
    all.into_iter().collect()
}

fn encode((blob, start, end): &Grant) -> Vec<u8> {
    let mut record: Vec<u8> = [blob.0, *start, *end].into_iter().flat_map(u64::to_be_bytes).chain([0; 4]).collect();
    record.extend(crc32c::crc32c(&record).to_be_bytes());
    record
}

fn decode(record: &[u8]) -> Option<Grant> {
    let ([blob, start, end, _], []) = record.as_chunks::<8>() else { return None };
    let grant = (BlobId(u64::from_be_bytes(*blob)), u64::from_be_bytes(*start), u64::from_be_bytes(*end));
    (encode(&grant) == record).then_some(grant)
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
        list.add(merged([(mixed, 0, 4), (mixed, 4, 12), (mixed, 15, 18)].into())).unwrap();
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
