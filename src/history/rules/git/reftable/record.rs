//! The records of a reftable, and the constants of its layout.

use std::collections::BTreeMap;

pub(super) const MAGIC: &[u8] = b"REFT";
pub(super) const REF_BLOCK: u8 = b'r';
pub(super) const LOG_BLOCK: u8 = b'g';
/// A block begins with its type and its length.
pub(super) const BLOCK_HEADER_BYTES: usize = 4;
pub(super) const SHA1_BYTES: usize = 20;
pub(super) const SHA256_BYTES: usize = 32;

/// The types of a record. A log entry has the second.
pub(super) const DELETION: u64 = 0;
pub(super) const ONE_ID: u64 = 1;
pub(super) const PEELED_ID: u64 = 2;
pub(super) const SYMBOLIC: u64 = 3;

/// `None` deletes what an older table has under the same key.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Records {
    /// A value is an object id in hexadecimal, or `ref: NAME`.
    pub refs: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    pub logs: BTreeMap<LogKey, Option<LogEntry>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LogKey {
    pub name: Vec<u8>,
    /// Counts the transactions of the stack.
    pub update_index: u64,
}

impl LogKey {
    /// Sorts the newest entry of a ref first.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        [&self.name[..], &[0], &(!self.update_index).to_be_bytes()].concat()
    }

    pub(super) fn from_bytes(key: &[u8]) -> Option<LogKey> {
        let (name, index) = key.split_last_chunk()?;
        Some(LogKey { name: name.strip_suffix(&[0])?.to_vec(), update_index: !u64::from_be_bytes(*index) })
    }
}

/// One move of a ref.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LogEntry {
    /// Both ids are in hexadecimal.
    pub old_id: Vec<u8>,
    pub new_id: Vec<u8>,
    pub name: Vec<u8>,
    pub email: Vec<u8>,
    pub time_s: u64,
    /// Git stores the digits of the time zone, so 130 stands for +0130.
    pub zone: i16,
    pub message: Vec<u8>,
}

impl LogEntry {
    /// Returns its line in a loose reflog. Git marks an empty reflog by an entry without ids, which has no line.
    pub(super) fn to_line(&self) -> Vec<u8> {
        if self.old_id.iter().chain(&self.new_id).all(|digit| *digit == b'0') {
            return Vec::new();
        }
        let time = format!("> {} {:+05}\t", self.time_s, self.zone);
        let message = self.message.strip_suffix(b"\n").unwrap_or(&self.message);
        let parts: [&[u8]; 9] =
            [&self.old_id, b" ", &self.new_id, b" ", &self.name, b" <", &self.email, time.as_bytes(), message];
        let mut line: Vec<u8> = parts.concat().iter().map(|byte| if *byte == b'\n' { b' ' } else { *byte }).collect();
        line.push(b'\n');
        line
    }

    pub(super) fn from_line(line: &[u8]) -> Option<LogEntry> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let (head, message) = split_once(line, b'\t').unwrap_or((line, b""));
        let (old_id, rest) = split_once(head, b' ')?;
        let (new_id, rest) = split_once(rest, b' ')?;
        let (name, rest) = split_once(rest, b'<')?;
        let (email, time) = split_once(rest, b'>')?;
        let (time_s, zone) = std::str::from_utf8(time).ok()?.trim().split_once(' ')?;
        Some(LogEntry {
            old_id: old_id.to_vec(),
            new_id: new_id.to_vec(),
            name: name.strip_suffix(b" ").unwrap_or(name).to_vec(),
            email: email.to_vec(),
            time_s: time_s.parse().ok()?,
            zone: zone.parse().ok()?,
            message: [message, b"\n"].concat(),
        })
    }
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|byte| *byte == separator)?;
    Some((text.get(..at)?, text.get(at + 1..)?))
}

pub(super) fn crc32(bytes: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}
