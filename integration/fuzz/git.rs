//! What the targets for git's objects share. Their input is a list of uncompressed records, from which they build a
//! repository. A mutation of the files themselves would almost never get past zlib's checksum and the object's id.

use std::io::Write;

use flate2::Compression;
use flate2::write::ZlibEncoder;
use nexus_history::rules::git::objects::{HashKind, ObjectKind};

const MAX_RECORDS: usize = 16;

pub(crate) struct Record<'a> {
    /// From 0 to 7, like the type of an entry in a pack.
    pub code: u8,
    pub data: &'a [u8],
}

impl Record<'_> {
    pub(crate) fn kind(&self) -> Option<ObjectKind> {
        ObjectKind::ALL.into_iter().find(|kind| *kind as u8 == self.code)
    }
}

/// Returns an input with these records for each hash function.
pub(crate) fn encode(records: &[Record<'_>]) -> Vec<Vec<u8>> {
    let mut inputs = vec![vec![0], vec![1]];
    for input in &mut inputs {
        for record in records {
            input.extend([record.code, u8::try_from(record.data.len()).unwrap()]);
            input.extend_from_slice(record.data);
        }
    }
    inputs
}

/// The first byte selects the hash function. Each record is a code, a length and that many bytes.
pub(crate) fn decode(mut input: &[u8]) -> (HashKind, Vec<Record<'_>>) {
    let hash = if input.split_off_first() == Some(&1) { HashKind::Sha256 } else { HashKind::Sha1 };
    let mut records = Vec::new();
    while let [code, len, rest @ ..] = input
        && records.len() < MAX_RECORDS
    {
        let (data, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        records.push(Record { code: code & 7, data });
        input = rest;
    }
    (hash, records)
}

pub(crate) fn compress(data: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}
