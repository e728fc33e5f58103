//! The file format of a metadata backup. All integers are big-endian.
//!
//! | Bytes | Field |
//! |---|---|
//! | 8 | `NXSMETA1` |
//! | 4 | length of the header |
//! | | the [`Header`], in postcard |
//!
//! Key ranges follow, sorted by table and key. Each is followed by all the pairs that it currently contains, so any
//! other key in the range has been deleted.
//!
//! | Tag byte | Followed by |
//! |---|---|
//! | 1, a range | the table (1 byte), the start key and the end key; a key is a 2-byte length and its bytes |
//! | 2, a pair | the key, a 4-byte length and the value |
//! | 0, the end | the number of pairs (8 bytes), and the CRC-32C of all preceding bytes (4 bytes) |

use std::io::{self, Read, Write};
use std::ops::ControlFlow;

use bytes::Bytes;
use nexus_kernel::model::{self, keys};
use nexus_kernel::ports::metastore::{Durability, Key, WriteBatch};
use nexus_kernel::ports::zone::APPLIED_KEY;
use nexus_kernel::{Error, Lsn, MetaRead, Metastore, Result, Table, Timestamp};
use serde::{Deserialize, Serialize};

use super::Changes;

const MAGIC: &[u8; 8] = b"NXSMETA1";
const END: u8 = 0;
const RANGE: u8 = 1;
const PAIR: u8 = 2;
/// The longest header and the longest value that a reader accepts.
const MAX_HEADER_BYTES: u32 = 16 << 20;
const MAX_VALUE_BYTES: u32 = 16 << 20;
/// The approximate size of each commit during a restore.
const BATCH_BYTES: usize = 4 << 20;

/// The header of a backup.
#[derive(Clone, Default, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The volume's id.
    pub volume: [u8; 16],
    /// When the state was captured.
    pub taken: Timestamp,
    /// For an incremental backup, the number of the backup that it builds on. `None` for a full backup.
    pub base: Option<u64>,
    /// The number of files and directories.
    pub inodes: u64,
    /// The names and contents of small files stored next to the metastore.
    pub files: Vec<(String, Vec<u8>)>,
}

/// Writes a backup of the ranges of `state` that `changes` lists. Returns the number of pairs written.
pub fn write(out: &mut dyn Write, header: &Header, changes: &Changes, state: &dyn MetaRead) -> Result<u64> {
    let mut out = Checksummed { inner: out, crc: 0 };
    let failed = |error: io::Error| Error::from_io("write a backup of the metadata", &error);
    let encoded = postcard::to_vec(header)
        .map_err(|error| Error::Corrupt(format!("cannot encode the header of a backup: {error}")))?;
    let mut begin = || {
        out.write_all(MAGIC)?;
        out.write_all(&(encoded.len() as u32).to_be_bytes())?;
        out.write_all(&encoded)
    };
    begin().map_err(failed)?;
    let applied = keys::sys(APPLIED_KEY);
    let mut pairs = 0u64;
    for (table, start, end) in changes.ranges() {
        let mut range = || {
            out.write_all(&[RANGE, table as u8])?;
            put_key(&mut out, start)?;
            put_key(&mut out, end)
        };
        range().map_err(failed)?;
        state.try_scan(table, start, end, &mut |key, value| {
            // A backup has no WAL position.
            if table == Table::Sys && key == applied.as_slice() {
                return Ok(ControlFlow::Continue(()));
            }
            pairs += 1;
            let mut pair = || {
                out.write_all(&[PAIR])?;
                put_key(&mut out, key)?;
                out.write_all(&(value.len() as u32).to_be_bytes())?;
                out.write_all(value)
            };
            pair().map_err(failed)?;
            Ok(ControlFlow::Continue(()))
        })?;
    }
    let mut end = || {
        out.write_all(&[END])?;
        out.write_all(&pairs.to_be_bytes())?;
        let crc = out.crc;
        out.inner.write_all(&crc.to_be_bytes())
    };
    end().map_err(failed)?;
    Ok(pairs)
}

fn put_key(out: &mut impl Write, key: &[u8]) -> io::Result<()> {
    let len = u16::try_from(key.len()).map_err(|_| io::Error::other("a key is too long"))?;
    out.write_all(&len.to_be_bytes())?;
    out.write_all(key)
}

/// Reads only the header of a backup.
pub fn read_header(from: &mut dyn Read) -> Result<Header> {
    let mut from = Checksummed { inner: from, crc: 0 };
    header(&mut from)
}

fn header(from: &mut Checksummed<'_, dyn Read + '_>) -> Result<Header> {
    if take::<8>(from)? != *MAGIC {
        return Err(Error::Corrupt(
            "not a metadata backup, or one in a format that this version does not support".to_owned(),
        ));
    }
    let len = u32::from_be_bytes(take(from)?);
    let bytes = take_many(from, len, MAX_HEADER_BYTES)?;
    postcard::from_bytes(&bytes).map_err(|_| damaged("its header is invalid"))
}

/// An item of a backup.
enum Part {
    /// A half-open key range, whose complete contents follow.
    Range(Table, Key, Key),
    /// A pair in the preceding range.
    Pair(Table, Key, Bytes),
}

/// Restores a backup, read from its first byte, into `metastore`, and returns its header. The metastore must be empty,
/// or hold the state of the preceding backup. After an error it is unusable.
pub fn apply(from: &mut dyn Read, metastore: &dyn Metastore) -> Result<Header> {
    // Ranges do not overlap, so one snapshot has the old keys of each, whatever has been committed for the others.
    let before = metastore.snapshot()?;
    let mut batch = Batch { metastore, changes: WriteBatch::default(), bytes: 0 };
    let header = walk(from, &mut |part| match part {
        Part::Range(table, start, end) => {
            // All old keys of the range are deleted. The pairs that follow put back those that still exist.
            let mut gone = Vec::new();
            before.scan(table, &start, &end, &mut |key, _| {
                gone.push(Key::from(key));
                ControlFlow::Continue(())
            })?;
            for key in gone {
                batch.put(table, key, None)?;
            }
            Ok(())
        }
        Part::Pair(table, key, value) => batch.put(table, key, Some(value)),
    })?;
    // The restored state is the starting point of a new WAL.
    batch.put(Table::Sys, keys::sys(APPLIED_KEY), Some(model::encode(&Lsn(0))?))?;
    batch.commit(Durability::Durable)?;
    Ok(header)
}

/// Reads a whole backup from its first byte and verifies its checksum.
pub fn verify(from: &mut dyn Read) -> Result<Header> {
    walk(from, &mut |_| Ok(()))
}

/// Passes each part of a backup to `visit`. The checksum comes last, so `visit` may see parts of a damaged backup.
fn walk(from: &mut dyn Read, visit: &mut dyn FnMut(Part) -> Result<()>) -> Result<Header> {
    let mut from = Checksummed { inner: from, crc: 0 };
    let header = header(&mut from)?;
    let mut table = None;
    let mut pairs = 0u64;
    loop {
        match take::<1>(&mut from)? {
            [RANGE] => {
                let [number] = take(&mut from)?;
                let now = Table::ALL.into_iter().find(|known| *known as u8 == number);
                let now = now.ok_or_else(|| damaged("it contains an unknown table"))?;
                visit(Part::Range(now, take_key(&mut from)?, take_key(&mut from)?))?;
                table = Some(now);
            }
            [PAIR] => {
                let table = table.ok_or_else(|| damaged("a pair precedes the first range"))?;
                let key = take_key(&mut from)?;
                let len = u32::from_be_bytes(take(&mut from)?);
                visit(Part::Pair(table, key, take_many(&mut from, len, MAX_VALUE_BYTES)?.into()))?;
                pairs += 1;
            }
            [END] => break,
            _ => return Err(damaged("it contains an unknown tag")),
        }
    }
    if u64::from_be_bytes(take(&mut from)?) != pairs {
        return Err(damaged("pairs are missing"));
    }
    // This is saved first, because reading the stored checksum changes the running one.
    let crc = from.crc;
    if u32::from_be_bytes(take(&mut from)?) != crc {
        return Err(damaged("its checksum is wrong"));
    }
    Ok(header)
}

/// Writes that are committed to a metastore in batches.
struct Batch<'a> {
    metastore: &'a dyn Metastore,
    changes: WriteBatch,
    bytes: usize,
}

impl Batch<'_> {
    fn put(&mut self, table: Table, key: Key, value: Option<Bytes>) -> Result<()> {
        self.bytes += 64 + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.changes.writes.push((table, key, value));
        if self.bytes >= crate::or_tiny(BATCH_BYTES, 2 << 10) { self.commit(Durability::Buffered) } else { Ok(()) }
    }

    fn commit(&mut self, durability: Durability) -> Result<()> {
        self.bytes = 0;
        self.metastore.commit(&std::mem::take(&mut self.changes), durability)
    }
}

/// A stream that computes the checksum of the bytes that pass through it.
struct Checksummed<'a, T: ?Sized> {
    inner: &'a mut T,
    crc: u32,
}

impl Write for Checksummed<'_, dyn Write + '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.crc = crc32c::crc32c_append(self.crc, bytes.get(..written).unwrap_or_default());
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

fn take<const N: usize>(from: &mut Checksummed<'_, dyn Read + '_>) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    fill(from, &mut bytes)?;
    Ok(bytes)
}

fn take_key(from: &mut Checksummed<'_, dyn Read + '_>) -> Result<Key> {
    let len = u16::from_be_bytes(take(from)?);
    let mut key = Key::from_elem(0, len.into());
    fill(from, &mut key)?;
    Ok(key)
}

fn take_many(from: &mut Checksummed<'_, dyn Read + '_>, len: u32, max: u32) -> Result<Vec<u8>> {
    if len > max {
        return Err(damaged("it contains an invalid length"));
    }
    let mut bytes = vec![0; len as usize];
    fill(from, &mut bytes)?;
    Ok(bytes)
}

fn fill(from: &mut Checksummed<'_, dyn Read + '_>, out: &mut [u8]) -> Result<()> {
    from.inner.read_exact(out).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged("it is truncated"),
        _ => Error::from_io("read a backup of the metadata", &error),
    })?;
    from.crc = crc32c::crc32c_append(from.crc, out);
    Ok(())
}

fn damaged(why: &str) -> Error {
    Error::Corrupt(format!("a backup of the metadata is damaged: {why}"))
}
