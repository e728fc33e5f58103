//! [`Writer`]: writes entries in the pax format.

use std::io::{self, Write};

use super::header::{self, Header};
use super::{BLOCK_BYTES, Entry, Kind, MAX_EXTENSION_BYTES, OWN_HEADER_NAME, padding, pax};

/// Writes an archive to a stream.
pub struct Writer<W> {
    out: W,
    position: u64,
}

impl<W: Write> Writer<W> {
    pub fn new(out: W) -> Writer<W> {
        Writer { out, position: 0 }
    }

    /// Starts an entry. Exactly [`Entry::data_bytes`] must be written next. Returns `false`, and writes nothing, if its
    /// attributes are too large to be read back.
    pub fn start(&mut self, entry: &Entry) -> io::Result<bool> {
        let map = sparse_map(entry);
        let (header, records) = encode(entry, map.as_deref());
        if records.len() as u64 > MAX_EXTENSION_BYTES {
            return Ok(false);
        }
        self.pad()?;
        if !records.is_empty() {
            self.write(&extension_header(records.len() as u64).0)?;
            self.write(&records)?;
            self.pad()?;
        }
        self.write(&header.0)?;
        self.write(&map.unwrap_or_default()).map(|()| true)
    }

    /// Writes content of the current entry.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.position += bytes.len() as u64;
        self.out.write_all(bytes).map_err(write_failed)
    }

    /// Writes the end marker.
    pub fn finish(&mut self) -> io::Result<()> {
        self.pad()?;
        self.write(&[0; 2 * BLOCK_BYTES as usize])?;
        self.out.flush().map_err(write_failed)
    }

    /// Ends the archive within an entry. tar takes one that ends between entries for complete.
    pub(crate) fn abandon(&mut self, is_within_entry: bool) {
        if !is_within_entry {
            let _ = self.pad().and_then(|()| self.write(&extension_header(BLOCK_BYTES).0));
        }
        let _ = self.out.flush();
    }

    fn pad(&mut self) -> io::Result<()> {
        self.write(Header::ZERO.bytes(0..padding(self.position) as usize))
    }
}

fn write_failed(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot write the archive: {error}"))
}

fn extension_header(size: u64) -> Header {
    let mut header = Header::ZERO;
    header.set_text(header::NAME, OWN_HEADER_NAME);
    header.set_text(header::TYPE, b"x");
    let numbers = [(header::MODE, 0o644), (header::UID, 0), (header::GID, 0), (header::SIZE, size), (header::MTIME, 0)];
    for (field, number) in numbers {
        header.set_number(field, number);
    }
    header.seal();
    header
}

/// The list of data ranges that precedes the content of a file with holes, in GNU's format 1.0.
fn sparse_map(entry: &Entry) -> Option<Vec<u8>> {
    if entry.data_bytes() == entry.size {
        return None;
    }
    // GNU tar takes the file's size from the last range.
    let end = entry.data.last().is_none_or(|last| last.end < entry.size).then_some(entry.size..entry.size);
    let mut map = format!("{}\n", entry.data.len() + usize::from(end.is_some())).into_bytes();
    for range in entry.data.iter().chain(&end) {
        map.extend(format!("{}\n{}\n", range.start, range.end - range.start).bytes());
    }
    map.resize(map.len().next_multiple_of(BLOCK_BYTES as usize), 0);
    Some(map)
}

/// The header of an entry, and the pax records for what does not fit into it.
fn encode(entry: &Entry, sparse_map: Option<&[u8]>) -> (Header, Vec<u8>) {
    let (mut header, mut records, attributes) = (Header::ZERO, Vec::new(), &entry.attributes);
    let (flag, link, (major, minor)): (u8, &[u8], _) = match &entry.kind {
        Kind::File => (b'0', b"", (0, 0)),
        Kind::HardLink(target) => (b'1', target, (0, 0)),
        Kind::Symlink(target) => (b'2', target, (0, 0)),
        Kind::CharDevice(device) => (b'3', b"", *device),
        Kind::BlockDevice(device) => (b'4', b"", *device),
        Kind::Directory => (b'5', b"", (0, 0)),
        Kind::Fifo => (b'6', b"", (0, 0)),
        Kind::Unsupported(flag) => (*flag, b"", (0, 0)),
    };
    header.set_text(header::TYPE, &[flag]);

    let mut names: Vec<(&str, &[u8])> = Vec::new();
    if sparse_map.is_some() {
        // A reader that does not know the format must not extract the map under the file's name.
        header.set_text(header::NAME, &[b"./GNUSparseFile.0/", entry.path.as_slice()].concat());
        pax::push(&mut records, "GNU.sparse.major", "1");
        pax::push(&mut records, "GNU.sparse.minor", "0");
        pax::push(&mut records, "GNU.sparse.realsize", entry.size.to_string());
        names.push(("GNU.sparse.name", &entry.path));
    } else if !header.set_text(header::NAME, &entry.path) {
        names.push(("path", &entry.path));
    }
    if !header.set_text(header::LINK, link) {
        names.push(("linkpath", link));
    }
    if names.iter().any(|(_, name)| str::from_utf8(name).is_err()) {
        pax::push(&mut records, "hdrcharset", "BINARY");
    }
    names.into_iter().for_each(|(key, name)| pax::push(&mut records, key, name));

    let size = entry.data_bytes() + sparse_map.map_or(0, |map| map.len() as u64);
    for (key, field, number) in [
        ("uid", header::UID, attributes.uid.into()),
        ("gid", header::GID, attributes.gid.into()),
        ("size", header::SIZE, size),
    ] {
        if !header.set_number(field, number) {
            pax::push(&mut records, key, number.to_string());
        }
    }
    for (field, number) in [(header::MODE, attributes.mode), (header::MAJOR, major), (header::MINOR, minor)] {
        header.set_number(field, number.into());
    }
    if !header.set_number(header::MTIME, attributes.mtime.sec.cast_unsigned()) || attributes.mtime.nsec != 0 {
        pax::push(&mut records, "mtime", pax::format_time(attributes.mtime));
    }
    for (key, name) in pax::ACL_KEYS {
        attributes.acls.get(name).into_iter().for_each(|text| pax::push(&mut records, key, text));
    }
    for (name, value) in &attributes.xattrs {
        pax::push(&mut records, [pax::XATTR_PREFIX, &pax::escape(name)].concat(), value);
    }
    header.seal();
    (header, records)
}
