//! File attributes and file system statistics in replies.

use std::time::Duration;

use crate::protocol::reader::Reader;
use crate::protocol::request::ParseError;
use crate::protocol::writer::Writer;

/// A timestamp like `struct timespec`: signed seconds since 1970, plus non-negative nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Time {
    /// Seconds.
    pub sec: i64,
    /// Nanoseconds, below 1,000,000,000.
    pub nsec: u32,
}

/// A file's attributes: `fuse_attr`, plus the birth time, which only STATX carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Attr {
    /// `st_ino`.
    pub ino: u64,
    /// Size in bytes.
    pub size: u64,
    /// Allocated space in units of 512 bytes.
    pub blocks: u64,
    /// Last access.
    pub atime: Time,
    /// Last modification of the data.
    pub mtime: Time,
    /// Last change of the data or metadata.
    pub ctime: Time,
    /// Creation time.
    pub btime: Time,
    /// File type and permissions, as in `st_mode`.
    pub mode: u32,
    /// Number of hard links.
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Device number, in Linux's 32-bit encoding.
    pub rdev: u32,
    /// `st_blksize`.
    pub blksize: u32,
}

impl Attr {
    /// Size of `fuse_attr` in bytes.
    pub(crate) const BYTES: usize = 88;

    pub(crate) fn put(&self, out: &mut Writer<'_>) {
        out.u64(self.ino).u64(self.size).u64(self.blocks);
        out.u64(self.atime.sec as u64).u64(self.mtime.sec as u64).u64(self.ctime.sec as u64);
        out.u32(self.atime.nsec).u32(self.mtime.nsec).u32(self.ctime.nsec);
        out.u32(self.mode).u32(self.nlink).u32(self.uid).u32(self.gid).u32(self.rdev).u32(self.blksize).u32(0);
    }

    /// Decodes `fuse_attr`, which has no birth time.
    fn parse(read: &mut Reader<'_>) -> Result<Attr, ParseError> {
        let (ino, size, blocks) = (read.u64()?, read.u64()?, read.u64()?);
        let seconds = [read.u64()?, read.u64()?, read.u64()?];
        let [atime, mtime, ctime] = seconds.map(|sec| read.u32().map(|nsec| Time { sec: sec as i64, nsec }));
        let (atime, mtime, ctime, btime) = (atime?, mtime?, ctime?, Time::default());
        let (mode, nlink, uid, gid) = (read.u32()?, read.u32()?, read.u32()?, read.u32()?);
        let (rdev, blksize, _flags) = (read.u32()?, read.u32()?, read.u32()?);
        Ok(Attr { ino, size, blocks, atime, mtime, ctime, btime, mode, nlink, uid, gid, rdev, blksize })
    }

    /// Encodes `fuse_statx`. Linux fills in the file system's own device number.
    pub(crate) fn put_statx(&self, out: &mut Writer<'_>) {
        const BASIC_AND_BIRTH: u32 = 0x7ff | 0x800;
        out.u32(BASIC_AND_BIRTH).u32(self.blksize).u64(0).u32(self.nlink).u32(self.uid).u32(self.gid);
        out.u16(self.mode as u16).u16(0).u64(self.ino).u64(self.size).u64(self.blocks).u64(0);
        for time in [self.atime, self.btime, self.ctime, self.mtime] {
            out.u64(time.sec as u64).u32(time.nsec).u32(0);
        }
        // Splits the device number as Linux's `new_decode_dev()` does.
        out.u32((self.rdev & 0xfff00) >> 8).u32((self.rdev & 0xff) | ((self.rdev >> 12) & 0xfff00));
        out.u32(0).u32(0).zeros(14 * 8);
    }
}

/// The result of a lookup: `fuse_entry_out`. Node 0 is a negative entry, which Linux caches for `ttl`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Entry {
    /// The node id by which Linux will refer to the inode.
    pub node: u64,
    /// Attributes.
    pub attr: Attr,
    /// How long Linux may cache the name and the attributes.
    pub ttl: Duration,
}

impl Entry {
    /// Size of `fuse_entry_out` in bytes.
    pub(crate) const BYTES: usize = 40 + Attr::BYTES;

    pub(crate) fn put(&self, out: &mut Writer<'_>) {
        let (sec, nsec) = (self.ttl.as_secs(), self.ttl.subsec_nanos());
        // Node ids are never reused, so the generation is always 0.
        out.u64(self.node).u64(0).u64(sec).u64(sec).u32(nsec).u32(nsec);
        self.attr.put(out);
    }

    /// Decodes what [`Entry::put`] wrote.
    pub(crate) fn parse(read: &mut Reader<'_>) -> Result<Entry, ParseError> {
        let (node, _generation, sec, _attr_sec) = (read.u64()?, read.u64()?, read.u64()?, read.u64()?);
        let (nsec, _attr_nsec) = (read.u32()?, read.u32()?);
        let ttl = Duration::from_secs(sec).saturating_add(Duration::from_nanos(nsec.into()));
        Ok(Entry { node, attr: Attr::parse(read)?, ttl })
    }
}

/// The result of statfs(2): `fuse_kstatfs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs, reason = "the names are those of struct statfs")]
pub struct FsStat {
    pub blocks: u64,
    pub bfree: u64,
    pub bavail: u64,
    pub files: u64,
    pub ffree: u64,
    pub bsize: u32,
    pub namelen: u32,
}

impl FsStat {
    pub(crate) fn put(&self, out: &mut Writer<'_>) {
        out.u64(self.blocks).u64(self.bfree).u64(self.bavail).u64(self.files).u64(self.ffree);
        out.u32(self.bsize).u32(self.namelen).u32(self.bsize).u32(0).zeros(24);
    }
}
