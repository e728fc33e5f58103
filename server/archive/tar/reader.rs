//! [`Reader`]: reads the entries of an untrusted archive in bounded memory.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use nexus_kernel::Timestamp;
use nexus_kernel::model::MAX_FILE_BYTES;

use super::header::{self, Header, is_header, parse_number, until_nul};
use super::{
    Attributes, BLOCK_BYTES, Entry, Kind, MAX_EXTENSION_BYTES, MAX_RANGES, NO_ID, OWN_HEADER_NAME, invalid, padding,
    pax,
};

/// How much is read after the end marker, so that the writer of a pipe can finish its padding.
const MAX_TRAILER_BYTES: u64 = 16 << 20;
/// The most extended attributes of one entry.
const MAX_XATTRS: usize = 1 << 16;
/// Stands for an ACL of macOS or FreeBSD. No volume takes this attribute, so an import reports that it is left out.
const NFS4_ACL: &[u8] = b"system.nfs4_acl";

/// Reads an archive from a stream.
pub struct Reader<R> {
    input: R,
    position: u64,
    /// Where the content of the current entry ends.
    entry_end: u64,
    /// What global headers have set for all later entries.
    global: Inherited,
    /// Whether `export` wrote the archive. It always writes an end marker, which some other programs leave out.
    is_export: bool,
    warning: Option<&'static str>,
}

/// The values that may come from a global header.
#[derive(Clone, Copy, Default)]
struct Inherited {
    uid: Option<u32>,
    gid: Option<u32>,
    mtime: Option<Timestamp>,
}

/// What extended headers say about the next entry.
#[derive(Default)]
struct Extensions {
    inherited: Inherited,
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// libarchive repeats each attribute under a keyword of its own, where the name's escaping is unambiguous.
    libarchive_xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    acls: BTreeMap<&'static [u8], Vec<u8>>,
    sparse_path: Option<Vec<u8>>,
    sparse_size: Option<u64>,
    sparse_version: u32,
    /// Offsets and lengths in turn.
    sparse_map: Vec<u64>,
}

impl Extensions {
    fn add(&mut self, mut records: &[u8]) -> io::Result<()> {
        while records.first().is_some_and(|byte| *byte != 0) {
            let (key, value) = pax::pop(&mut records)?;
            if let Some(name) = key.strip_prefix(pax::XATTR_PREFIX) {
                self.xattrs.insert(pax::unescape(name), value.to_vec());
            } else if let Some(name) = key.strip_prefix(b"LIBARCHIVE.xattr.") {
                let unpadded = value.split(|byte| *byte == b'=').next().unwrap_or_default();
                let value = STANDARD_NO_PAD.decode(unpadded).map_err(|_| invalid("an attribute is not base64"))?;
                self.libarchive_xattrs.insert(percent_encoding::percent_decode(name).collect(), value);
            } else if !value.is_empty() {
                self.set(key, value)?;
            }
            if self.xattrs.len().max(self.libarchive_xattrs.len()) > MAX_XATTRS {
                return Err(invalid(format!("an entry has more than {MAX_XATTRS} extended attributes")));
            }
        }
        Ok(())
    }

    fn set(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        match key {
            b"path" => self.path = Some(value.to_vec()),
            b"linkpath" => self.link = Some(value.to_vec()),
            b"size" => self.size = Some(pax::decimal(value)?),
            b"uid" => self.inherited.uid = Some(pax::decimal(value).unwrap_or(NO_ID)),
            b"gid" => self.inherited.gid = Some(pax::decimal(value).unwrap_or(NO_ID)),
            b"mtime" => self.inherited.mtime = Some(pax::parse_time(value)?),
            b"RHT.security.selinux" => drop(self.xattrs.insert(b"security.selinux".to_vec(), value.to_vec())),
            b"SCHILY.acl.ace" => drop(self.xattrs.insert(NFS4_ACL.to_vec(), value.to_vec())),
            b"GNU.sparse.name" => self.sparse_path = Some(value.to_vec()),
            b"GNU.sparse.size" | b"GNU.sparse.realsize" => self.sparse_size = Some(pax::decimal(value)?),
            b"GNU.sparse.major" => self.sparse_version = pax::decimal(value)?,
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" | b"GNU.sparse.map" => {
                for number in value.split(|byte| *byte == b',') {
                    push_bounded(&mut self.sparse_map, pax::decimal(number)?)?;
                }
            }
            _ => self.acls.extend(pax::ACL_KEYS.iter().filter(|acl| acl.0 == key).map(|acl| (acl.1, value.to_vec()))),
        }
        Ok(())
    }
}

impl<R: Read> Reader<R> {
    pub fn new(input: R) -> Reader<R> {
        Reader { input, position: 0, entry_end: 0, global: Inherited::default(), is_export: false, warning: None }
    }

    /// What was unusual about the end of the archive, once that has been reached.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        self.warning
    }

    /// The number of bytes read so far.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Skips what is left of the current entry, and returns the next one, or `None` at the end of the archive.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let (mut extensions, mut allowed) = (Extensions::default(), MAX_EXTENSION_BYTES);
        extensions.inherited = self.global;
        loop {
            self.skip_content()?;
            let is_between_entries = allowed == MAX_EXTENSION_BYTES;
            let header = match self.header()? {
                Some(header) if !header.is_zero() => header,
                Some(_) if is_between_entries => return self.check_trailer().map(|()| None),
                None if is_between_entries && self.position > 0 && !self.is_export => {
                    self.warning =
                        Some("the archive has no end marker: if it was cut short, its last files are missing");
                    return Ok(None);
                }
                _ => return Err(truncated()),
            };
            let flag = header.type_flag();
            self.is_export |= flag == b'x' && header.path() == OWN_HEADER_NAME;
            if !matches!(flag, b'x' | b'X' | b'g' | b'L' | b'K' | b'V') {
                return self.entry(&header, extensions).map(Some);
            }
            let size: u64 = header.number(header::SIZE)?;
            if size > allowed {
                return Err(invalid(format!(
                    "an entry has over {} MiB of extended headers",
                    MAX_EXTENSION_BYTES >> 20
                )));
            }
            let mut body = vec![0; size as usize];
            self.entry_end = self.position + size;
            self.read(&mut body)?;
            match flag {
                // The label of a tape.
                b'V' => continue,
                b'g' => {
                    let mut global = Extensions { inherited: self.global, ..Extensions::default() };
                    global.add(&body)?;
                    (self.global, extensions.inherited) = (global.inherited, global.inherited);
                    continue;
                }
                b'L' => extensions.path = Some(until_nul(&body).to_vec()),
                b'K' => extensions.link = Some(until_nul(&body).to_vec()),
                _ => extensions.add(&body)?,
            }
            allowed -= size;
        }
    }

    /// Fills `buffer` with the next bytes.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.input.read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => truncated(),
            _ => error,
        })?;
        self.position += buffer.len() as u64;
        Ok(())
    }

    fn skip_content(&mut self) -> io::Result<()> {
        let rest = (self.entry_end + padding(self.entry_end)).saturating_sub(self.position);
        let skipped = io::copy(&mut self.input.by_ref().take(rest), &mut io::sink())?;
        self.position += skipped;
        if skipped == rest { Ok(()) } else { Err(truncated()) }
    }

    /// Reads a header or a zero block, or returns `None` at the end of the input.
    fn header(&mut self) -> io::Result<Option<Header>> {
        let is_first = self.position == 0;
        let mut block = Vec::with_capacity(BLOCK_BYTES as usize);
        self.position += self.input.by_ref().take(BLOCK_BYTES).read_to_end(&mut block)? as u64;
        if block.is_empty() {
            return Ok(None);
        }
        match block.try_into().map(Header) {
            Ok(header) if header.is_zero() || header.has_valid_checksum() => Ok(Some(header)),
            _ if is_first => Err(invalid("it is not a tar archive")),
            Ok(_) => Err(invalid("a header has a wrong checksum")),
            Err(_) => Err(truncated()),
        }
    }

    /// Checks what follows the first zero block. Data right after it is an entry whose header was wiped, and a later header
    /// starts a second archive. Anything else, such as a signature, is not part of the archive.
    fn check_trailer(&mut self) -> io::Result<()> {
        let mut trailer = Vec::new();
        self.input.by_ref().take(MAX_TRAILER_BYTES).read_to_end(&mut trailer)?;
        let Some(data_at) = trailer.iter().position(|byte| *byte != 0) else { return Ok(()) };
        if data_at < BLOCK_BYTES as usize || trailer.chunks(BLOCK_BYTES as usize).any(is_header) {
            return Err(invalid("data follows its end marker: it is damaged, or several archives were joined"));
        }
        self.warning = Some("ignored the data that follows the archive's end marker");
        Ok(())
    }

    fn entry(&mut self, header: &Header, mut extensions: Extensions) -> io::Result<Entry> {
        let path = extensions.sparse_path.take().or(extensions.path.take()).unwrap_or_else(|| header.path());
        let link = extensions.link.take().unwrap_or_else(|| header.text(header::LINK).to_vec());
        let device = || io::Result::Ok((header.number(header::MAJOR)?, header.number(header::MINOR)?));
        let flag = header.type_flag();
        let kind = match flag {
            b'0' | 0 if path.ends_with(b"/") => Kind::Directory,
            b'1' => Kind::HardLink(link),
            b'2' => Kind::Symlink(link),
            b'3' => Kind::CharDevice(device()?),
            b'4' => Kind::BlockDevice(device()?),
            b'5' | b'D' => Kind::Directory,
            b'6' => Kind::Fifo,
            // GNU's continued files and lists of names, and Solaris's ACLs, attributes and inodes.
            b'M' | b'N' | b'A' | b'E' | b'I' => Kind::Unsupported(flag),
            // POSIX has unknown types extracted as files.
            _ => Kind::File,
        };
        let stored = match (flag, extensions.size) {
            // No content follows these, whatever their size field says.
            (b'2'..=b'6', _) | (b'1', None) => 0,
            (_, Some(size)) => size,
            (_, None) => header.number(header::SIZE)?,
        };
        if flag == b'S' {
            extensions.sparse_size = Some(header.number(header::GNU_REAL_SIZE)?);
            extensions.sparse_map = self.gnu_sparse_map(header)?;
        }
        let end = self.position.checked_add(stored).filter(|end| *end <= MAX_FILE_BYTES);
        self.entry_end = end.ok_or_else(|| invalid("an entry is too large"))?;
        let (size, data) = if kind == Kind::File { self.layout(&mut extensions)? } else { (0, Vec::new()) };

        let Extensions { inherited, mut xattrs, libarchive_xattrs, acls, .. } = extensions;
        if !libarchive_xattrs.is_empty() {
            xattrs.retain(|name, _| name == NFS4_ACL);
            xattrs.extend(libarchive_xattrs);
        }
        let seconds = || header.number(header::MTIME).map(|sec| Timestamp { sec, nsec: 0 });
        let attributes = Attributes {
            mode: header.number::<u32>(header::MODE)? & 0o7777,
            uid: inherited.uid.unwrap_or_else(|| header.number(header::UID).unwrap_or(NO_ID)),
            gid: inherited.gid.unwrap_or_else(|| header.number(header::GID).unwrap_or(NO_ID)),
            mtime: inherited.mtime.map_or_else(seconds, Ok)?,
            xattrs,
            acls,
        };
        Ok(Entry { path, kind, attributes, size, data })
    }

    /// The size of a file, and the ranges that its content in the archive fills.
    fn layout(&mut self, extensions: &mut Extensions) -> io::Result<(u64, Vec<Range<u64>>)> {
        let stored = self.entry_end - self.position;
        let (size, map) = match (extensions.sparse_size, extensions.sparse_version) {
            (None, 0) if extensions.sparse_map.is_empty() => (stored, vec![0, stored]),
            (Some(size), 0) => (size, std::mem::take(&mut extensions.sparse_map)),
            (Some(size), 1) => (size, self.pax_sparse_map()?),
            _ => return Err(invalid("a sparse file has an unknown format")),
        };
        let mismatch = || invalid("the map of a sparse file does not match its size");
        let ((pairs, odd), mut ranges, mut end, mut total) = (map.as_chunks::<2>(), Vec::new(), 0, 0);
        for [offset, length] in pairs.iter().copied().filter(|[_, length]| *length > 0) {
            end = offset.checked_add(length).filter(|next| offset >= end && *next <= size).ok_or_else(mismatch)?;
            total += length;
            ranges.push(offset..end);
        }
        let is_valid = odd.is_empty() && self.entry_end.checked_sub(self.position) == Some(total);
        if is_valid { Ok((size, ranges)) } else { Err(mismatch()) }
    }

    /// Reads the map in a GNU header and the blocks after it.
    fn gnu_sparse_map(&mut self, first: &Header) -> io::Result<Vec<u64>> {
        let (mut map, mut list) = (Vec::new(), first.bytes(header::GNU_RANGES).to_vec());
        loop {
            let (fields, is_continued) = list.as_chunks::<12>();
            for field in fields.iter().take_while(|field| **field != [0; 12]) {
                push_bounded(&mut map, parse_number(field)?)?;
            }
            if is_continued == [0] {
                return Ok(map);
            }
            let mut block = Header::ZERO;
            self.read(&mut block.0)?;
            list = block.bytes(header::GNU_MORE_RANGES).to_vec();
        }
    }

    /// Reads the map that starts a file's content: a count and that many pairs, one number on each line.
    fn pax_sparse_map(&mut self) -> io::Result<Vec<u64>> {
        let mut map = Vec::new();
        for _ in 0..self.decimal_line()?.saturating_mul(2) {
            push_bounded(&mut map, self.decimal_line()?)?;
        }
        self.read(&mut vec![0; padding(self.position) as usize]).map(|()| map)
    }

    fn decimal_line(&mut self) -> io::Result<u64> {
        const MAX_DIGITS: usize = 20;
        let (mut line, mut byte) = (Vec::new(), [0]);
        while line.len() <= MAX_DIGITS {
            self.read(&mut byte)?;
            if byte == *b"\n" {
                return pax::decimal(&line);
            }
            line.extend(byte);
        }
        Err(invalid("the map of a sparse file is malformed"))
    }
}

/// A map may have one further range, which marks the end of the file.
fn push_bounded(map: &mut Vec<u64>, number: u64) -> io::Result<()> {
    if map.len() / 2 > MAX_RANGES {
        return Err(invalid(format!("a sparse file has more than {MAX_RANGES} parts")));
    }
    map.push(number);
    Ok(())
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the archive ends early")
}
