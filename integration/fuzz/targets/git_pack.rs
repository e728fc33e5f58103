//! A git pack and its index. A record is an object, a delta, or bytes to overwrite in one of the finished files.
//!
//! A second implementation of deltas predicts each object, so that the index has its true id.

use std::collections::BTreeMap;

use nexus_history::rules::MemoryFiles;
use nexus_history::rules::git::objects::{HashKind, Object, ObjectError, ObjectId, ObjectKind, ObjectStore};

use crate::git::{self, Record};

/// The data of these two is a position of 16 bits and the new bytes.
const DAMAGE_PACK: u8 = 0;
const DAMAGE_INDEX: u8 = 5;
/// The data of these two is the number of the base's entry and the delta.
const OFFSET_DELTA: u8 = 6;
const ID_DELTA: u8 = 7;
/// Results of these sizes are valid, but too slow to fuzz.
const SLOW_SIZES: std::ops::RangeInclusive<usize> = (128 << 10)..=(128 << 20);

struct Entry {
    id: ObjectId,
    offset: usize,
    /// `None` for an invalid delta.
    expected: Option<Object>,
}

pub fn seeds() -> Vec<Vec<u8>> {
    let records = [
        Record { code: ObjectKind::Blob as u8, data: b"abcdef" },
        Record { code: OFFSET_DELTA, data: b"\0\x06\x05\x91\x02\x03\x02xy" },
        Record { code: ID_DELTA, data: b"\x01\x05\x06\x90\x05\x01z" },
        Record { code: DAMAGE_PACK, data: b"\0\0PACK" },
        Record { code: DAMAGE_INDEX, data: b"\0\x01tOc" },
    ];
    [git::encode(&records[..3]), git::encode(&records)].concat()
}

pub fn run(input: &[u8]) -> bool {
    let (hash, records) = git::decode(input);
    let (damage, records): (Vec<_>, Vec<_>) =
        records.into_iter().partition(|record| matches!(record.code, DAMAGE_PACK | DAMAGE_INDEX));
    let mut pack = b"PACK\0\0\0\x02".to_vec();
    pack.extend((records.len() as u32).to_be_bytes());
    let mut entries = Vec::new();
    for record in &records {
        let Some(entry) = append(&mut pack, record, &entries, hash) else { return false };
        entries.push(entry);
    }
    let mut index = index_of(&entries);
    for record in &damage {
        let file = if record.code == DAMAGE_PACK { &mut pack } else { &mut index };
        let [high, low, bytes @ ..] = record.data else { continue };
        let start = usize::from(u16::from_be_bytes([*high, *low])) % file.len();
        for (old, new) in file[start..].iter_mut().zip(bytes) {
            *old = *new;
        }
    }

    let files = MemoryFiles([(b"objects/pack/a.pack".to_vec(), pack), (b"objects/pack/a.idx".to_vec(), index)].into());
    let Ok(store) = ObjectStore::open(&files, hash) else {
        assert!(!damage.is_empty(), "an intact index is refused");
        return false;
    };
    let mut is_accepted = true;
    for entry in &entries {
        match store.read(&entry.id) {
            Ok(object) => {
                let expected = entry.expected.as_ref().unwrap();
                assert_eq!((object.kind, &object.data), (expected.kind, &expected.data));
                assert!(store.kind_of(&entry.id).unwrap().is_none_or(|kind| kind == object.kind));
            }
            Err(error) => {
                if damage.is_empty() {
                    assert!(entry.expected.is_none(), "a valid entry is refused: {error}");
                    assert!(!matches!(error, ObjectError::Invalid(..)), "an invalid delta is applied");
                }
                is_accepted = false;
            }
        }
    }
    is_accepted
}

/// Appends an entry to a pack. Returns `None` if the input is to be skipped.
fn append(pack: &mut Vec<u8>, record: &Record<'_>, earlier: &[Entry], hash: HashKind) -> Option<Entry> {
    // An invalid entry has an id that depends only on its number, so that deltas can form cycles.
    let placeholder = |number: u8| ObjectId::from_bytes(hash, &[number; 32][..hash.id_bytes()]).unwrap();
    let offset = pack.len();
    let mut data = record.data;
    let mut reference = Vec::new();
    let expected = if let Some(kind) = record.kind() {
        Some(Object { kind, data: data.to_vec() })
    } else {
        let number = *data.split_off_first()?;
        let base = earlier.get(usize::from(number));
        if record.code == ID_DELTA {
            reference.extend_from_slice(base.map_or(placeholder(number), |base| base.id).as_bytes());
        } else {
            let distance = base.map_or(0, |base| offset - base.offset);
            if distance >= 128 {
                reference.push(0x80 | (distance / 128 - 1) as u8);
            }
            reference.push((distance % 128) as u8);
        }
        let mut header = data;
        if read_size(&mut header).is_some() && read_size(&mut header).is_some_and(|size| SLOW_SIZES.contains(&size)) {
            return None;
        }
        base.and_then(|base| apply_delta(base.expected.as_ref()?, data))
    };
    pack.extend([0x80 | (record.code << 4) | (data.len() % 16) as u8, (data.len() / 16) as u8]);
    pack.extend(reference);
    pack.extend(git::compress(data));
    let id = expected.as_ref().map_or(placeholder(earlier.len() as u8), |object| object.id(hash));
    Some(Entry { id, offset, expected })
}

fn index_of(entries: &[Entry]) -> Vec<u8> {
    // The first of two equal objects wins, since it may be the base of the second.
    let mut offsets = BTreeMap::new();
    for entry in entries {
        offsets.entry(entry.id).or_insert(entry.offset as u32);
    }
    let mut index = b"\xfftOc\0\0\0\x02".to_vec();
    for byte in 0..=u8::MAX {
        index.extend((offsets.keys().filter(|id| id.as_bytes()[0] <= byte).count() as u32).to_be_bytes());
    }
    index.extend(offsets.keys().flat_map(ObjectId::as_bytes));
    index.resize(index.len() + 4 * offsets.len(), 0);
    // Every other offset is in the table for large ones.
    for (position, offset) in offsets.values().enumerate() {
        let field: u32 = if position & 1 == 0 { *offset } else { 0x8000_0000 | position as u32 };
        index.extend(field.to_be_bytes());
    }
    index.extend(offsets.values().flat_map(|offset| u64::from(*offset).to_be_bytes()));
    index
}

fn read_size(input: &mut &[u8]) -> Option<usize> {
    let last = input.iter().take(9).position(|byte| *byte < 0x80)?;
    Some(input.split_off(..=last)?.iter().rfold(0, |size, byte| size * 128 + usize::from(byte & 0x7F)))
}

fn apply_delta(base: &Object, mut delta: &[u8]) -> Option<Object> {
    let base_bytes = read_size(&mut delta)?;
    let size_bytes = read_size(&mut delta)?;
    let mut data = Vec::new();
    while let Some(&instruction) = delta.split_off_first() {
        match instruction {
            0 => return None,
            1..0x80 => data.extend_from_slice(delta.split_off(..usize::from(instruction))?),
            _ => {
                let start = read_operand(&mut delta, instruction & 0x0F)?;
                let len = read_operand(&mut delta, (instruction >> 4) & 7)?;
                let len = if len == 0 { 0x10000 } else { len };
                data.extend_from_slice(base.data.get(start..start + len)?);
            }
        }
    }
    (base.data.len() == base_bytes && data.len() == size_bytes).then_some(Object { kind: base.kind, data })
}

/// Reads a little-endian number, of which only the bytes that `mask` selects are stored.
fn read_operand(delta: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = 0;
    for bit in 0..4 {
        if mask & (1 << bit) != 0 {
            value |= usize::from(*delta.split_off_first()?) << (8 * bit);
        }
    }
    Some(value)
}
