//! The format of READDIR and READDIRPLUS replies: consecutive entries, each aligned to eight bytes.

use crate::abi;
use crate::protocol::attr::{Attr, Entry};
use crate::protocol::reader::Reader;
use crate::protocol::request::ParseError;
use crate::protocol::writer::Writer;

/// One entry of a directory listing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ListingEntry<'a> {
    /// The file name.
    pub name: &'a [u8],
    /// The inode number, `d_ino`.
    pub ino: u64,
    /// The offset at which the listing resumes after this entry, `d_off`.
    pub next: u64,
    /// The file type, as in `st_mode`.
    pub mode: u32,
}

/// Builds the reply to READDIR or READDIRPLUS.
#[derive(Debug)]
pub struct Listing<'a> {
    buffer: &'a mut [u8],
    len: usize,
}

const DIRENT_BYTES: usize = 24;

impl<'a> Listing<'a> {
    /// Starts an empty listing in `buffer`.
    pub fn new(buffer: &'a mut [u8]) -> Listing<'a> {
        Listing { buffer, len: 0 }
    }

    /// Adds a READDIR entry. Returns `false`, and changes nothing, if it does not fit.
    #[must_use]
    pub fn add(&mut self, entry: &ListingEntry<'_>) -> bool {
        self.put(None, entry)
    }

    /// Adds a READDIRPLUS entry. Returns `false`, and changes nothing, if it does not fit.
    ///
    /// Each entry counts as a lookup, except for `.`, `..` and entries with node 0, which means that the attributes are
    /// unknown.
    #[must_use]
    pub fn add_plus(&mut self, entry: &ListingEntry<'_>, node: &Entry) -> bool {
        self.put(Some(node), entry)
    }

    fn put(&mut self, node: Option<&Entry>, entry: &ListingEntry<'_>) -> bool {
        let plain = DIRENT_BYTES + if node.is_some() { Entry::BYTES } else { 0 } + entry.name.len();
        let padded = plain.next_multiple_of(8);
        let Some(space) = self.buffer.get_mut(self.len..self.len + padded) else { return false };
        let mut out = Writer::new(space);
        if let Some(node) = node {
            node.put(&mut out);
        }
        out.u64(entry.ino).u64(entry.next).u32(entry.name.len() as u32).u32((entry.mode & 0o170_000) >> 12);
        out.bytes(entry.name).zeros(padded - plain);
        self.len += padded;
        true
    }

    /// The number of bytes written so far.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether nothing was added.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// Decodes what a [`Listing`] wrote. `plus` selects the READDIRPLUS format; otherwise every [`Entry`] is the default.
/// The entries' modes hold only the file type.
pub(crate) fn decode(bytes: &[u8], plus: bool) -> Result<Vec<(ListingEntry<'_>, Entry)>, ParseError> {
    let (mut read, mut entries) = (Reader::new(bytes), Vec::new());
    while !read.rest().is_empty() {
        let node = if plus { Entry::parse(&mut read)? } else { Entry::default() };
        let (ino, next, len, file_type) = (read.u64()?, read.u64()?, read.u32()? as usize, read.u32()?);
        let name = read.bytes(len)?;
        read.skip(len.next_multiple_of(8) - len)?;
        entries.push((ListingEntry { name, ino, next, mode: file_type << 12 }, node));
    }
    Ok(entries)
}

impl Entry {
    /// A READDIRPLUS entry without attributes. Linux looks the name up when it needs them.
    pub fn unknown(ino: u64, mode: u32) -> Entry {
        Entry { attr: Attr { ino, mode, ..Attr::default() }, ..Entry::default() }
    }
}

const _: () = assert!(Entry::BYTES == 128 && abi::OUT_HEADER == 16);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::attr::Time;

    fn entry(name: &[u8]) -> ListingEntry<'_> {
        ListingEntry { name, ino: 7, next: 8, mode: 0o040_755 }
    }

    #[test]
    fn entries_are_padded_and_complete_or_absent() {
        let mut buffer = [0xff; 24 + 8 + 24 + 8];
        let mut listing = Listing::new(&mut buffer);
        assert!(listing.add(&entry(b"abc")) && listing.add(&entry(b"12345678")));
        assert!(!listing.add(&entry(b"x")));
        assert_eq!(listing.len(), 64);
        assert_eq!(&buffer[16..32], b"\x03\0\0\0\x04\0\0\0abc\0\0\0\0\0");
        assert_eq!(&buffer[48..64], b"\x08\0\0\0\x04\0\0\x0012345678");
    }

    #[test]
    fn nodes_come_before_the_entry() {
        let mut buffer = [0xff; 160];
        let mut listing = Listing::new(&mut buffer);
        assert!(listing.add_plus(&entry(b"a"), &Entry { node: 5, ..Entry::default() }));
        assert_eq!(listing.len(), 160);
        assert_eq!((buffer[0], buffer[128], buffer[136], buffer[152]), (5, 7, 8, b'a'));
    }

    /// An entry with every field that READDIRPLUS carries.
    fn any_node() -> impl Strategy<Value = Entry> {
        let time = (any::<i64>(), 0..1_000_000_000_u32).prop_map(|(sec, nsec)| Time { sec, nsec });
        (any::<[u64; 5]>(), any::<[u32; 6]>(), [time.clone(), time.clone(), time]).prop_map(|(wide, narrow, times)| {
            let ([node, ino, size, blocks, ttl], [mode, nlink, uid, gid, rdev, blksize]) = (wide, narrow);
            let ([atime, mtime, ctime], btime) = (times, Time::default());
            let attr = Attr { ino, size, blocks, atime, mtime, ctime, btime, mode, nlink, uid, gid, rdev, blksize };
            Entry { node, attr, ttl: Duration::from_nanos(ttl) }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn listings_round_trip(
            rows in vec((vec(any::<u8>(), 1..256), any::<[u64; 2]>(), 0..16_u32, any_node()), 0..8),
            plus in any::<bool>(),
            size in 0..2048_usize,
        ) {
            let mut buffer = vec![0xff; size];
            let mut listing = Listing::new(&mut buffer);
            let mut added = Vec::new();
            for (name, [ino, next], file_type, node) in &rows {
                let entry = ListingEntry { name, ino: *ino, next: *next, mode: file_type << 12 };
                if if plus { listing.add_plus(&entry, node) } else { listing.add(&entry) } {
                    added.push((entry, if plus { *node } else { Entry::default() }));
                }
            }
            let len = listing.len();
            prop_assert_eq!(decode(&buffer[..len], plus), Ok(added));
        }

        #[test]
        fn decoding_never_panics(bytes in vec(prop_oneof![Just(0), any::<u8>()], 0..400), plus in any::<bool>()) {
            let _ = decode(&bytes, plus);
        }
    }
}
