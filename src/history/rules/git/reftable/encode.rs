//! Writes one table, without prefix compression or indexes. Git adds those when it compacts the stack.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::RangeInclusive;

use flate2::Compression;
use flate2::write::ZlibEncoder;

use super::record::{
    BLOCK_HEADER_BYTES, DELETION, LOG_BLOCK, LogEntry, MAGIC, ONE_ID, PEELED_ID, REF_BLOCK, Records, SHA1_BYTES,
    SYMBOLIC, crc32,
};
use crate::rules::git::refs::target;

/// Git's default, which grows here if a record needs more.
const MIN_BLOCK_BYTES: usize = 4096;
/// A length has three bytes.
const MAX_BLOCK_BYTES: usize = (1 << 24) - 1;
/// More than the headers and the one restart point of a block take.
const BLOCK_OVERHEAD_BYTES: usize = 64;

/// Returns a table whose transactions have these update indexes, or `None` if a value is no id of that length.
pub(super) fn table(
    records: &Records,
    peeled: &BTreeMap<Vec<u8>, Vec<u8>>,
    id_bytes: usize,
    update_indexes: RangeInclusive<u64>,
) -> Option<Vec<u8>> {
    let mut refs = Vec::new();
    for (name, value) in &records.refs {
        refs.push(ref_record(name, value.as_deref(), peeled, id_bytes)?);
    }
    let mut logs = BTreeMap::new();
    for (key, entry) in &records.logs {
        let key = key.to_bytes();
        logs.insert(key.clone(), log_record(&key, entry.as_ref(), id_bytes)?);
    }
    let logs = Vec::from_iter(logs.into_values());
    let largest = refs.iter().chain(&logs).map(Vec::len).max().unwrap_or(0);
    let block_bytes = MIN_BLOCK_BYTES.max(largest + BLOCK_OVERHEAD_BYTES);
    if block_bytes > MAX_BLOCK_BYTES {
        return None;
    }

    let header = header(block_bytes, id_bytes, update_indexes);
    let mut table = header.clone();
    for (number, block) in blocks(&refs, block_bytes).iter().enumerate() {
        // Git finds the next block of refs by padding.
        if number > 0 {
            table.resize(number * block_bytes, 0);
        }
        let content = begin_block(&mut table, header.len(), REF_BLOCK, block);
        table.extend(content);
    }
    let log_position = if refs.is_empty() || logs.is_empty() { 0 } else { table.len() as u64 };
    for block in blocks(&logs, block_bytes) {
        let content = begin_block(&mut table, header.len(), LOG_BLOCK, &block);
        let mut encoder = ZlibEncoder::new(&mut table, Compression::best());
        encoder.write_all(&content).ok()?;
        encoder.finish().ok()?;
    }
    let mut footer = header;
    // The other positions are those of indexes and of the section of objects.
    for position in [0, 0, 0, log_position, 0] {
        footer.extend(position.to_be_bytes());
    }
    footer.extend(crc32(&footer).to_be_bytes());
    table.extend(footer);
    Some(table)
}

fn header(block_bytes: usize, id_bytes: usize, update_indexes: RangeInclusive<u64>) -> Vec<u8> {
    let is_sha1 = id_bytes == SHA1_BYTES;
    let mut header = MAGIC.to_vec();
    header.push(if is_sha1 { 1 } else { 2 });
    header.extend(three_bytes(block_bytes));
    header.extend(update_indexes.start().to_be_bytes());
    header.extend(update_indexes.end().to_be_bytes());
    if !is_sha1 {
        header.extend(b"s256");
    }
    header
}

/// Joins records, as many in each block as fit.
fn blocks(records: &[Vec<u8>], block_bytes: usize) -> Vec<Vec<u8>> {
    let mut blocks: Vec<Vec<u8>> = Vec::new();
    for record in records {
        match blocks.last_mut() {
            Some(open) if open.len() + record.len() + BLOCK_OVERHEAD_BYTES <= block_bytes => open.extend(record),
            _ => blocks.push(record.clone()),
        }
    }
    blocks
}

/// Appends the header of a block, and returns its content: the records, and one restart point at the first of them.
fn begin_block(table: &mut Vec<u8>, header_bytes: usize, block_type: u8, records: &[u8]) -> Vec<u8> {
    // Positions in the first block include the table's header.
    let before = if table.len() == header_bytes { header_bytes + BLOCK_HEADER_BYTES } else { BLOCK_HEADER_BYTES };
    let content = [records, &three_bytes(before), &1u16.to_be_bytes()].concat();
    table.push(block_type);
    table.extend(three_bytes(before + content.len()));
    content
}

fn ref_record(
    name: &[u8],
    value: Option<&[u8]>,
    peeled: &BTreeMap<Vec<u8>, Vec<u8>>,
    id_bytes: usize,
) -> Option<Vec<u8>> {
    // The update index counts from the table's lowest.
    let begin = |record_type| [key(name, record_type), varint(0)].concat();
    let Some(value) = value else { return Some(begin(DELETION)) };
    if let Some(target) = target(value) {
        return Some([begin(SYMBOLIC), text(target)].concat());
    }
    // Git takes a tag without its commit for a lightweight one.
    Some(match peeled.get(value) {
        Some(commit) => [begin(PEELED_ID), id(value, id_bytes)?, id(commit, id_bytes)?].concat(),
        None => [begin(ONE_ID), id(value, id_bytes)?].concat(),
    })
}

fn log_record(log_key: &[u8], entry: Option<&LogEntry>, id_bytes: usize) -> Option<Vec<u8>> {
    let Some(entry) = entry else { return Some(key(log_key, DELETION)) };
    let fields = [
        key(log_key, ONE_ID),
        id(&entry.old_id, id_bytes)?,
        id(&entry.new_id, id_bytes)?,
        text(&entry.name),
        text(&entry.email),
        varint(entry.time_s),
        entry.zone.to_be_bytes().to_vec(),
        text(&entry.message),
    ];
    Some(fields.concat())
}

/// A key that shares nothing with the one before.
fn key(key: &[u8], record_type: u64) -> Vec<u8> {
    [varint(0), varint((key.len() as u64) << 3 | record_type), key.to_vec()].concat()
}

fn id(digits: &[u8], id_bytes: usize) -> Option<Vec<u8>> {
    hex::decode(digits).ok().filter(|id| id.len() == id_bytes)
}

fn text(text: &[u8]) -> Vec<u8> {
    [&varint(text.len() as u64), text].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = vec![value as u8 & 0x7f];
    while value >= 0x80 {
        value = (value >> 7) - 1;
        bytes.insert(0, value as u8 | 0x80);
    }
    bytes
}

fn three_bytes(value: usize) -> [u8; 3] {
    let [_, high, middle, low] = (value as u32).to_be_bytes();
    [high, middle, low]
}
