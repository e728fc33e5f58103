//! The format of an object that holds ranges of another member's blob. Integers are big-endian.
//!
//! | Bytes | Field |
//! |---|---|
//! | 8 | `NXSCOPY2` |
//! | 12 | the length of the header (4), and its XXH3 hash (8) |
//! | | the [`Header`], in postcard |
//! | | the bytes of its pieces |
//! | | the header again |
//! | 12 | its length and hash again |
//!
//! Each piece belongs to one file and has its own hash, so a damaged byte costs one piece at most. Release 0.2.0 wrote
//! `NXSCOPY1`, the length of a [`ReleasedHeader`], that header, and the bytes.

use std::ops::Range;

use nexus_kernel::model::{decode, encode};
use nexus_kernel::{BlobId, Result};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const MAGIC: &[u8; 8] = b"NXSCOPY2";
const RELEASED_MAGIC: &[u8; 8] = b"NXSCOPY1";
/// The length of a header's length and hash.
const STAMP_BYTES: usize = 12;

/// How far a copy can be relied on. Better ones are greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) enum Quality {
    /// Some of the object fails verification.
    Damaged,
    /// It was made while a member ran release 0.2.0, which could send zeros in place of content.
    Doubtful,
    /// All members sent either the content or an error.
    Good,
}

#[derive(Serialize, Deserialize)]
struct Header {
    blob: BlobId,
    quality: Quality,
    pieces: Vec<Piece>,
}

#[derive(Serialize, Deserialize)]
struct Piece {
    range: Range<u64>,
    hash: u64,
}

/// The header of release 0.2.0.
#[derive(Serialize, Deserialize)]
pub(super) struct ReleasedHeader {
    pub blob: BlobId,
    /// The start and end of each range.
    pub ranges: Vec<(u64, u64)>,
    /// The XXH3 hash of their bytes.
    pub hash: u64,
}

/// An object that is being filled.
pub(super) struct CopyWriter {
    header: Header,
    data: Vec<u8>,
}

impl CopyWriter {
    pub(crate) fn new(blob: BlobId, quality: Quality) -> CopyWriter {
        CopyWriter { header: Header { blob, quality, pieces: Vec::new() }, data: Vec::new() }
    }

    /// Adds the bytes at `offset` in the blob.
    pub(super) fn add(&mut self, offset: u64, bytes: &[u8]) {
        self.header.pieces.push(Piece { range: offset..offset + bytes.len() as u64, hash: xxh3_64(bytes) });
        self.data.extend_from_slice(bytes);
    }

    pub(super) fn blob(&self) -> BlobId {
        self.header.blob
    }

    pub(super) fn quality(&self) -> Quality {
        self.header.quality
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.header.pieces.iter().map(|piece| piece.range.clone())
    }

    /// The memory that its pieces take, which is 0 only without any.
    pub(super) fn size_bytes(&self) -> usize {
        self.data.len() + self.header.pieces.len() * size_of::<Piece>()
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>> {
        let header = encode(&self.header)?;
        let stamp = [&(header.len() as u32).to_be_bytes()[..], &xxh3_64(&header).to_be_bytes()].concat();
        Ok([&MAGIC[..], &stamp, &header, &self.data, &header, &stamp].concat())
    }
}

/// What an object turns out to hold.
pub(super) struct Contents {
    pub blob: BlobId,
    /// Its quality when it was made.
    pub quality: Quality,
    pub pieces: Vec<StoredPiece>,
    /// Whether every byte of the object is as it was written.
    pub is_whole: bool,
}

/// A range of a blob in an object.
#[derive(Clone)]
pub(super) struct StoredPiece {
    pub range: Range<u64>,
    /// Where its bytes start in the object, unless they are damaged.
    pub position: Option<usize>,
}

/// Verifies an object. Returns `None` if it is no copy, or too damaged to tell what it held.
pub(super) fn examine(object: &[u8]) -> Option<Contents> {
    let first = first_header(object);
    let last = last_header(object);
    // Either header will do. Both have the same length, so the pieces are found even if the first is damaged.
    let Some(encoded) = first.or(last) else { return examine_released(object) };
    let header: Header = decode("copy", encoded).ok()?;
    let mut position = MAGIC.len() + STAMP_BYTES + encoded.len();
    let mut pieces = Vec::new();
    for Piece { range, hash } in header.pieces {
        let end = position.checked_add(usize::try_from(range.end.checked_sub(range.start)?).ok()?)?;
        let is_intact = object.get(position..end).is_some_and(|bytes| xxh3_64(bytes) == hash);
        pieces.push(StoredPiece { range, position: is_intact.then_some(position) });
        position = end;
    }
    let is_whole = object.starts_with(MAGIC) && first == last && pieces.iter().all(|piece| piece.position.is_some());
    Some(Contents { blob: header.blob, quality: header.quality, pieces, is_whole })
}

/// The blob that an object has content of, if `start` includes its intact header.
pub(super) fn blob_in(start: &[u8]) -> Option<BlobId> {
    decode::<Header>("copy", first_header(start)?).ok().map(|header| header.blob)
}

fn first_header(object: &[u8]) -> Option<&[u8]> {
    let (stamp, rest) = object.get(MAGIC.len()..)?.split_first_chunk()?;
    let (len, hash) = parse_stamp(stamp)?;
    rest.get(..len).filter(|header| xxh3_64(header) == hash)
}

fn last_header(object: &[u8]) -> Option<&[u8]> {
    let (rest, stamp) = object.split_last_chunk()?;
    let (len, hash) = parse_stamp(stamp)?;
    rest.get(rest.len().checked_sub(len)?..).filter(|header| xxh3_64(header) == hash)
}

fn parse_stamp(stamp: &[u8; STAMP_BYTES]) -> Option<(usize, u64)> {
    Some((u32::from_be_bytes(*stamp.first_chunk()?) as usize, u64::from_be_bytes(*stamp.last_chunk()?)))
}

fn examine_released(object: &[u8]) -> Option<Contents> {
    let (len, rest) = object.strip_prefix(RELEASED_MAGIC)?.split_first_chunk()?;
    let (encoded, data) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
    let header: ReleasedHeader = decode("copy", encoded).ok()?;
    let mut position = object.len() - data.len();
    let mut pieces = Vec::new();
    for (start, end) in header.ranges {
        pieces.push(StoredPiece { range: start..end, position: Some(position) });
        position = position.checked_add(usize::try_from(end.checked_sub(start)?).ok()?)?;
    }
    let is_whole = position == object.len() && xxh3_64(data) == header.hash;
    // This format has one hash for all pieces, so none of them can be trusted.
    if !is_whole {
        for piece in &mut pieces {
            piece.position = None;
        }
    }
    Some(Contents { blob: header.blob, quality: Quality::Doubtful, pieces, is_whole })
}

/// Encodes an object as release 0.2.0 did.
#[cfg(test)]
pub(super) fn encode_released(header: &ReleasedHeader, data: &[u8]) -> Vec<u8> {
    let encoded = encode(header).unwrap();
    [&RELEASED_MAGIC[..], &(encoded.len() as u32).to_be_bytes(), &encoded, data].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_byte_is_noticed_and_costs_one_piece_at_most() {
        let pieces: [(u64, &[u8]); 3] = [(0, b"one"), (3, b"second"), (100, b"third")];
        let mut writer = CopyWriter::new(BlobId(7), Quality::Good);
        for (offset, bytes) in pieces {
            writer.add(offset, bytes);
        }
        let object = writer.encode().unwrap();
        assert!(examine(&object).unwrap().is_whole);
        for at in 0..object.len() {
            let mut flipped = object.clone();
            flipped[at] ^= 0x41;
            let contents = examine(&flipped).unwrap();
            assert!(!contents.is_whole, "byte {at}");
            let mut intact = 0;
            for (piece, (offset, bytes)) in contents.pieces.iter().zip(pieces) {
                let Some(position) = piece.position else { continue };
                assert_eq!((piece.range.start, &flipped[position..position + bytes.len()]), (offset, bytes));
                intact += 1;
            }
            assert!(intact >= 2, "byte {at}");
        }
        for len in 0..object.len() {
            assert!(examine(&object[..len]).is_none_or(|contents| !contents.is_whole), "{len} bytes");
        }
    }
}
