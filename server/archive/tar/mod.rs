//! The tar format: writes POSIX pax, and reads pax, ustar, v7 and GNU archives.
//!
//! Extended attributes, ACLs and holes use the pax keywords that GNU tar and libarchive share: `SCHILY.xattr.*`,
//! `SCHILY.acl.*` and `GNU.sparse.*`.

pub mod acl;
mod header;
mod pax;
mod reader;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use nexus_kernel::Timestamp;

pub(crate) use header::is_header;
pub use reader::Reader;
pub use writer::Writer;

/// The unit of an archive.
pub(crate) const BLOCK_BYTES: u64 = 512;
/// The most data ranges of a sparse file.
pub(crate) const MAX_RANGES: usize = 1 << 20;
/// Stands for an owner or group that Linux cannot represent.
pub(crate) const NO_ID: u32 = u32::MAX;
/// The name of the extended headers that [`Writer`] writes. Other programs put the entry's name into theirs.
const OWN_HEADER_NAME: &[u8] = b"./PaxHeader";
/// The most bytes in the extended headers of one entry.
const MAX_EXTENSION_BYTES: u64 = 16 << 20;

/// The type of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Kind {
    File,
    Directory,
    Symlink(Vec<u8>),
    /// A further name for the entry with this path.
    HardLink(Vec<u8>),
    Fifo,
    /// With the major and minor number.
    CharDevice((u32, u32)),
    BlockDevice((u32, u32)),
    /// A type flag whose content is not a whole file, such as the rest of one from another tape.
    Unsupported(u8),
}

/// The attributes of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Attributes {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: Timestamp,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// ACLs in their text form, by the name of their extended attribute.
    pub acls: BTreeMap<&'static [u8], Vec<u8>>,
}

/// An entry without its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub path: Vec<u8>,
    pub kind: Kind,
    pub attributes: Attributes,
    /// The size of a file, with its holes.
    pub size: u64,
    /// The parts of a file that follow in the archive, in ascending order. The rest is holes.
    pub data: Vec<Range<u64>>,
}

impl Entry {
    /// The bytes of content that follow in the archive.
    pub fn data_bytes(&self) -> u64 {
        self.data.iter().map(|range| range.end - range.start).sum()
    }
}

/// The bytes that fill up the last block of `len` bytes.
fn padding(len: u64) -> u64 {
    len.wrapping_neg() % BLOCK_BYTES
}

fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}
