//! Parses one table. It is read from start to end, so its indexes and restart points are not needed.

use std::collections::BTreeMap;

use flate2::{Decompress, FlushDecompress, Status};
use nexus_kernel::{Error, Result};

use super::Sections;
use super::record::{
    BLOCK_HEADER_BYTES, DELETION, LOG_BLOCK, LogEntry, LogKey, MAGIC, ONE_ID, PEELED_ID, REF_BLOCK, Records,
    SHA1_BYTES, SHA256_BYTES, SYMBOLIC, crc32,
};
use crate::rules::git::refs::{is_plain_name, is_root_name};

/// After its copy of the header, the footer has five positions and a checksum.
const FOOTER_FIELD_BYTES: usize = 5 * 8 + 4;
/// What a record takes in memory, besides its bytes.
const RECORD_OVERHEAD_BYTES: usize = 100;

pub(crate) struct Table {
    pub records: Records,
    pub peeled: BTreeMap<Vec<u8>, Vec<u8>>,
    pub id_bytes: usize,
    pub max_update_index: u64,
}

/// The memory that is left. A small table can expand to far more than its size.
pub(crate) struct Budget(u64);

impl Budget {
    pub(super) fn new(bytes: u64) -> Budget {
        Budget(bytes)
    }

    fn spend(&mut self, bytes: usize) -> Result<()> {
        self.0 = self.0.checked_sub(bytes as u64).ok_or(Error::FileTooLarge)?;
        Ok(())
    }
}

/// The bytes that have not been read yet.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn from(bytes: &'a [u8], position: usize) -> Result<Input<'a>> {
        bytes.get(position..).map(Input).ok_or(Error::NotSupported)
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8]> {
        self.0.split_off(..count).ok_or(Error::NotSupported)
    }

    /// Reads a big-endian number of up to eight bytes.
    fn number(&mut self, count: usize) -> Result<u64> {
        Ok(self.take(count)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads seven bits from each byte. Each continuation also adds one, so that a number has only one encoding.
    fn varint(&mut self) -> Result<u64> {
        let mut byte = self.number(1)?;
        let mut value = byte & 0x7f;
        while byte & 0x80 != 0 {
            byte = self.number(1)?;
            let shifted = value.checked_add(1).and_then(|value| value.checked_mul(0x80));
            value = shifted.ok_or(Error::NotSupported)? | byte & 0x7f;
        }
        Ok(value)
    }

    fn text(&mut self) -> Result<&'a [u8]> {
        let count = self.varint()?;
        self.take(count as usize)
    }

    fn id(&mut self, id_bytes: usize) -> Result<Vec<u8>> {
        Ok(hex::encode(self.take(id_bytes)?).into_bytes())
    }

    /// Reads the key of a record, which shares its start with the one before. Returns the record's type.
    fn key(&mut self, key: &mut Vec<u8>) -> Result<u64> {
        let shared = self.varint()? as usize;
        let length_and_type = self.varint()?;
        if shared > key.len() {
            return Err(Error::NotSupported);
        }
        key.truncate(shared);
        key.extend_from_slice(self.take((length_and_type >> 3) as usize)?);
        Ok(length_and_type & 7)
    }
}

/// Fails with [`Error::NotSupported`] if the table is damaged, or of an unknown version.
pub(super) fn table(bytes: &[u8], sections: Sections, budget: &mut Budget) -> Result<Table> {
    budget.spend(bytes.len())?;
    let mut header = Input(bytes);
    let is_table = header.take(MAGIC.len())? == MAGIC;
    let version = header.number(1)?;
    // The size of a block and the lowest update index.
    header.take(3 + 8)?;
    let max_update_index = header.number(8)?;
    let id_bytes = match version {
        1 => SHA1_BYTES,
        2 => match header.take(4)? {
            b"sha1" => SHA1_BYTES,
            b"s256" => SHA256_BYTES,
            _ => return Err(Error::NotSupported),
        },
        _ => return Err(Error::NotSupported),
    };
    let header_bytes = bytes.len() - header.0.len();
    let footer_start = bytes.len().checked_sub(header_bytes + FOOTER_FIELD_BYTES).ok_or(Error::NotSupported)?;
    let (body, footer) = bytes.split_at(footer_start);
    let (checked, checksum) = footer.split_last_chunk().ok_or(Error::NotSupported)?;
    if !is_table || crc32(checked) != u32::from_be_bytes(*checksum) {
        return Err(Error::NotSupported);
    }

    if body.get(header_bytes).is_some_and(|first| ![REF_BLOCK, LOG_BLOCK].contains(first)) {
        return Err(Error::NotSupported);
    }

    let table = Table { records: Records::default(), peeled: BTreeMap::new(), id_bytes, max_update_index };
    let mut decoder = Decoder { body, header_bytes, table, budget };
    decoder.ref_blocks()?;
    if sections == Sections::RefsAndLogs {
        // The fourth position is that of the logs. It is 0 both without any, and if they come first.
        let position = Input::from(footer, header_bytes + 3 * 8)?.number(8)? as usize;
        decoder.log_blocks(position.max(header_bytes))?;
    }
    Ok(decoder.table)
}

struct Decoder<'a> {
    /// The table without its footer.
    body: &'a [u8],
    header_bytes: usize,
    table: Table,
    budget: &'a mut Budget,
}

/// Returns the records of a block's content, which ends with restart points and their number.
fn records_in(content: &[u8]) -> Result<Input<'_>> {
    let (rest, count) = content.split_last_chunk().ok_or(Error::NotSupported)?;
    let end = rest.len().checked_sub(3 * usize::from(u16::from_be_bytes(*count))).ok_or(Error::NotSupported)?;
    Ok(Input(rest.split_at(end).0))
}

/// Whether a ref can be shown as a file. Git writes no name with a control character, so that is damage.
fn is_usable(name: &[u8]) -> Result<bool> {
    if name.iter().any(u8::is_ascii_control) {
        return Err(Error::NotSupported);
    }
    Ok(is_plain_name(name) || is_root_name(name))
}

impl Decoder<'_> {
    /// Returns the length of a block's content, if a block of that type begins at `position`.
    fn content_bytes(&self, position: usize, block_type: u8) -> Result<Option<usize>> {
        if self.body.get(position) != Some(&block_type) {
            return Ok(None);
        }
        let length = Input::from(self.body, position + 1)?.number(3)? as usize;
        // The length of the first block includes the table's header.
        let before = if position == self.header_bytes { position + BLOCK_HEADER_BYTES } else { BLOCK_HEADER_BYTES };
        length.checked_sub(before).map(Some).ok_or(Error::NotSupported)
    }

    fn ref_blocks(&mut self) -> Result<()> {
        let mut position = self.header_bytes;
        while let Some(content_bytes) = self.content_bytes(position, REF_BLOCK)? {
            let mut rest = Input::from(self.body, position + BLOCK_HEADER_BYTES)?;
            self.ref_records(records_in(rest.take(content_bytes)?)?)?;
            let padding = rest.0.iter().take_while(|byte| **byte == 0).count();
            position += BLOCK_HEADER_BYTES + content_bytes + padding;
        }
        Ok(())
    }

    fn ref_records(&mut self, mut input: Input<'_>) -> Result<()> {
        let id_bytes = self.table.id_bytes;
        let mut name = Vec::new();
        while !input.0.is_empty() {
            let record_type = input.key(&mut name)?;
            self.budget.spend(name.len() + RECORD_OVERHEAD_BYTES)?;
            // The order of the tables decides between records, so the update index is not needed.
            input.varint()?;
            let value = match record_type {
                DELETION => None,
                ONE_ID => Some(input.id(id_bytes)?),
                PEELED_ID => {
                    let tag = input.id(id_bytes)?;
                    self.table.peeled.insert(tag.clone(), input.id(id_bytes)?);
                    Some(tag)
                }
                SYMBOLIC => Some([b"ref: ", input.text()?].concat()),
                _ => return Err(Error::NotSupported),
            };
            if is_usable(&name)? {
                self.table.records.refs.insert(name.clone(), value);
            }
        }
        Ok(())
    }

    fn log_blocks(&mut self, mut position: usize) -> Result<()> {
        while let Some(content_bytes) = self.content_bytes(position, LOG_BLOCK)? {
            self.budget.spend(content_bytes)?;
            let compressed = Input::from(self.body, position + BLOCK_HEADER_BYTES)?;
            let mut content = Vec::with_capacity(content_bytes + 1);
            let mut inflater = Decompress::new(true);
            let status = inflater.decompress_vec(compressed.0, &mut content, FlushDecompress::Finish);
            if !matches!(status, Ok(Status::StreamEnd)) || content.len() != content_bytes {
                return Err(Error::NotSupported);
            }
            self.log_records(records_in(&content)?)?;
            position += BLOCK_HEADER_BYTES + inflater.total_in() as usize;
        }
        Ok(())
    }

    fn log_records(&mut self, mut input: Input<'_>) -> Result<()> {
        let id_bytes = self.table.id_bytes;
        let mut key = Vec::new();
        while !input.0.is_empty() {
            let record_type = input.key(&mut key)?;
            self.budget.spend(key.len() + RECORD_OVERHEAD_BYTES)?;
            let entry = match record_type {
                DELETION => None,
                ONE_ID => Some(LogEntry {
                    old_id: input.id(id_bytes)?,
                    new_id: input.id(id_bytes)?,
                    name: input.text()?.to_vec(),
                    email: input.text()?.to_vec(),
                    time_s: input.varint()?,
                    zone: input.number(2)? as i16,
                    message: input.text()?.to_vec(),
                }),
                _ => return Err(Error::NotSupported),
            };
            let key = LogKey::from_bytes(&key).ok_or(Error::NotSupported)?;
            if is_usable(&key.name)? {
                self.table.records.logs.insert(key, entry);
            }
        }
        Ok(())
    }
}
