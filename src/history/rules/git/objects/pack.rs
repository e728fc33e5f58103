//! [`Pack`]: finds and decodes the objects in a pack with an index of version 2 (see gitformat-pack(5)).

use std::cmp::Ordering;

use nexus_kernel::Ino;

use super::object::{HashKind, Object, ObjectError, ObjectId, ObjectKind, Result};
use super::reader::Reader;

pub(super) const INDEX_HEADER: &[u8] = b"\xfftOc\0\0\0\x02";
/// The bit of an offset in the index that makes it the position of an offset of 64 bits.
pub(super) const LARGE_OFFSET: u32 = 1 << 31;
/// Where the ids start in an index: after the header, and a count for each first byte.
const IDS_START: usize = INDEX_HEADER.len() + 256 * 4;
/// The longest chain of deltas that git writes. It also ends a cycle.
const MAX_DELTA_DEPTH: usize = 4095;
/// Enough for an entry's type, size and base.
const MAX_ENTRY_HEADER_BYTES: usize = 64;
const OFFSET_DELTA: u8 = 6;
const ID_DELTA: u8 = 7;

const BAD_INDEX: ObjectError = ObjectError::Damaged("the index of a pack");
const BAD_ENTRY: ObjectError = ObjectError::Damaged("an entry of a pack");

pub(crate) struct Pack {
    file: Ino,
    index: Ino,
    hash: HashKind,
    /// For each first byte, the number of ids that start with it or a smaller one.
    fanout: Vec<u32>,
}

/// The compressed data of an object or a delta.
struct Stream {
    offset: u64,
    size_bytes: u64,
}

/// How an object is stored.
struct Chain {
    kind: ObjectKind,
    base: Stream,
    /// The last one applies first.
    deltas: Vec<Stream>,
}

impl Pack {
    pub(super) fn open(reader: &Reader<'_>, file: Ino, index: Ino, hash: HashKind) -> Result<Pack> {
        let start = reader.read(index, 0, IDS_START)?;
        if start.len() != IDS_START {
            return Err(BAD_INDEX);
        }
        let counts = start.strip_prefix(INDEX_HEADER).ok_or(BAD_INDEX)?;
        let fanout = counts.as_chunks().0.iter().map(|count| u32::from_be_bytes(*count)).collect();
        Ok(Pack { file, index, hash, fanout })
    }

    /// Returns the offset of an object's entry.
    pub(super) fn find(&self, reader: &Reader<'_>, id: &ObjectId) -> Result<Option<u64>> {
        let count_through = |byte: usize| self.fanout.get(byte).map_or(0, |count| u64::from(*count));
        let first_byte = id.as_bytes().first().map_or(0, |byte| usize::from(*byte));
        let id_bytes = self.hash.id_bytes();
        let mut low = first_byte.checked_sub(1).map_or(0, count_through);
        let mut high = count_through(first_byte);
        let position = loop {
            if low >= high {
                return Ok(None);
            }
            let middle = low.midpoint(high);
            match (*reader.read(self.index, IDS_START as u64 + middle * id_bytes as u64, id_bytes)?).cmp(id.as_bytes())
            {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => break middle,
            }
        };
        // The ids are followed by as many checksums, as many offsets, and the large offsets.
        let count = count_through(255);
        let offsets = IDS_START as u64 + count * (id_bytes as u64 + 4);
        let offset = reader.read(self.index, offsets + position * 4, 4)?;
        let offset = u32::from_be_bytes(offset.try_into().map_err(|_| BAD_INDEX)?);
        if offset & LARGE_OFFSET == 0 {
            return Ok(Some(offset.into()));
        }
        let offset = reader.read(self.index, offsets + count * 4 + u64::from(offset & !LARGE_OFFSET) * 8, 8)?;
        let offset = i64::from_be_bytes(offset.try_into().map_err(|_| BAD_INDEX)?);
        u64::try_from(offset).map(Some).map_err(|_| BAD_INDEX)
    }

    /// Returns the type of the object at `offset`, without decompressing anything.
    pub(super) fn kind(&self, reader: &Reader<'_>, offset: u64) -> Result<ObjectKind> {
        Ok(self.chain(reader, offset)?.kind)
    }

    pub(super) fn read(&self, reader: &Reader<'_>, offset: u64) -> Result<Object> {
        let inflate = |stream: &Stream| reader.inflate(self.file, stream.offset, reader.admit(stream.size_bytes)?);
        let chain = self.chain(reader, offset)?;
        let mut data = inflate(&chain.base)?;
        for delta in chain.deltas.iter().rev() {
            let delta = inflate(delta)?;
            let mut input = delta.as_slice();
            let base_bytes = read_size(&mut input).ok_or(BAD_ENTRY)?;
            let size = reader.admit(read_size(&mut input).ok_or(BAD_ENTRY)?)?;
            if base_bytes != data.len() as u64 {
                return Err(BAD_ENTRY);
            }
            data = apply_delta(&data, input, size).ok_or(BAD_ENTRY)?;
        }
        Ok(Object { kind: chain.kind, data })
    }

    fn chain(&self, reader: &Reader<'_>, mut offset: u64) -> Result<Chain> {
        let mut deltas = Vec::new();
        while deltas.len() <= MAX_DELTA_DEPTH {
            let header = reader.read(self.file, offset, MAX_ENTRY_HEADER_BYTES)?;
            let mut input = header.as_slice();
            let first = *input.split_off_first().ok_or(BAD_ENTRY)?;
            let high_bits = if first & 0x80 == 0 { 0 } else { read_size(&mut input).ok_or(BAD_ENTRY)? };
            let size_bytes = high_bits.saturating_mul(16) | u64::from(first & 0x0F);
            let stream = |input: &[u8]| Stream { offset: offset + (header.len() - input.len()) as u64, size_bytes };
            let base = match (first >> 4) & 7 {
                OFFSET_DELTA => read_distance(&mut input).and_then(|distance| offset.checked_sub(distance)),
                ID_DELTA => {
                    let id = input.split_off(..self.hash.id_bytes()).and_then(|id| ObjectId::from_bytes(self.hash, id));
                    self.find(reader, &id.ok_or(BAD_ENTRY)?)?
                }
                number => {
                    let kind = ObjectKind::ALL.into_iter().find(|kind| *kind as u8 == number).ok_or(BAD_ENTRY)?;
                    return Ok(Chain { kind, base: stream(input), deltas });
                }
            };
            deltas.push(stream(input));
            offset = base.ok_or(BAD_ENTRY)?;
        }
        Err(BAD_ENTRY)
    }
}

/// Reads a number that has seven bits in each byte, the lowest first.
fn read_size(input: &mut &[u8]) -> Option<u64> {
    let mut size = 0;
    for shift in (0..63).step_by(7) {
        let byte = input.split_off_first()?;
        size |= u64::from(byte & 0x7F) << shift;
        if byte & 0x80 == 0 {
            return Some(size);
        }
    }
    None
}

/// Reads the distance to a delta's base: seven bits in each byte, the highest first, with one added at each continuation.
fn read_distance(input: &mut &[u8]) -> Option<u64> {
    let mut distance = 0u64;
    loop {
        let byte = input.split_off_first()?;
        distance |= u64::from(byte & 0x7F);
        if byte & 0x80 == 0 {
            return Some(distance);
        }
        distance = distance.checked_add(1)?.checked_mul(0x80)?;
    }
}

/// Runs the instructions of a delta, which must give exactly `size` bytes.
fn apply_delta(base: &[u8], mut input: &[u8], size: usize) -> Option<Vec<u8>> {
    let mut result = Vec::with_capacity(size);
    while let Some(&instruction) = input.split_off_first() {
        let part = if instruction & 0x80 == 0 {
            input.split_off(..usize::from(instruction)).filter(|literal| !literal.is_empty())?
        } else {
            // The low bits say which of four bytes of an offset and three of a length follow.
            let mut fields = [0; 8];
            for (bit, field) in fields.iter_mut().enumerate().take(7) {
                if instruction & (1 << bit) != 0 {
                    *field = *input.split_off_first()?;
                }
            }
            let fields = u64::from_le_bytes(fields);
            let len = match (fields >> 32) as usize {
                0 => 0x10000,
                len => len,
            };
            base.get(fields as u32 as usize..)?.get(..len)?
        };
        if part.len() > size - result.len() {
            return None;
        }
        result.extend_from_slice(part);
    }
    (result.len() == size).then_some(result)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_delta_copies_and_inserts_within_its_bounds() {
        let delta = [0x91, 2, 3, 2, b'x', b'y'];
        assert_eq!(apply_delta(b"abcdef", &delta, 5).unwrap(), b"cdexy");
        assert_eq!(apply_delta(b"abcdef", &delta, 4), None);
        assert_eq!(apply_delta(b"abcdef", &delta, 6), None);
        assert_eq!(apply_delta(b"abcd", &delta, 5), None);
    }

    proptest! {
        #[test]
        fn no_delta_gives_another_size_than_it_states(base: Vec<u8>, delta: Vec<u8>, size in 0..300usize) {
            prop_assert!(apply_delta(&base, &delta, size).is_none_or(|result| result.len() == size));
        }
    }
}
