//! Replies and their wire encoding.

use std::time::Duration;

use bytes::Bytes;

use crate::handler::Errno;
use crate::protocol::attr::{Attr, Entry, FsStat};
use crate::protocol::operation::FileLock;
use crate::protocol::writer::Writer;

/// The result of OPEN, OPENDIR or CREATE.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Opened {
    /// The file handle, which Linux sends with every request on the open file.
    pub handle: u64,
    /// Flags from [`crate::abi::fopen`].
    pub flags: u32,
}

impl Opened {
    fn put(&self, out: &mut Writer<'_>) {
        out.u64(self.handle).u32(self.flags).u32(0);
    }
}

/// A handler's reply. Each operation expects a specific kind; for any other, the caller gets EIO.
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// The operation failed.
    Error(Errno),
    /// The operation succeeded and returns no data.
    Done,
    /// No reply is sent for this request.
    Silence,
    /// The inode that a name refers to.
    Entry(Entry),
    /// Attributes, and how long Linux may cache them.
    Attr(Attr, Duration),
    /// Attributes for STATX, and how long Linux may cache them.
    Statx(Attr, Duration),
    /// An open file or directory.
    Opened(Opened),
    /// A file that was created and opened.
    Created(Entry, Opened),
    /// How many bytes were written, or copied by COPY_FILE_RANGE.
    Written(u32),
    /// How many bytes COPY_FILE_RANGE_64 copied.
    Copied(u64),
    /// A symlink target, an extended attribute's value, a list of attribute names, or the output of an ioctl.
    Data(Bytes),
    /// The size of an extended attribute's value, or of the list of names.
    XattrSize(u32),
    /// Disk space and inode counts.
    Statfs(FsStat),
    /// The resulting offset of LSEEK.
    Offset(u64),
    /// The conflicting lock that GETLK found.
    Lock(FileLock),
}

impl From<Errno> for Reply {
    fn from(errno: Errno) -> Reply {
        Reply::Error(errno)
    }
}

/// An encoded reply, whose body is in the caller's buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Encoded {
    /// The `error` field of `fuse_out_header`: 0 or a negated errno.
    pub error: i32,
    /// Size of the body in bytes.
    pub len: usize,
}

impl Encoded {
    /// An error reply.
    pub(crate) fn failed(errno: Errno) -> Encoded {
        Encoded { error: -errno.number(), len: 0 }
    }
}

impl Reply {
    /// Encodes the reply's body into `buffer`. Returns `None` if there is nothing to send.
    pub(crate) fn encode(&self, buffer: &mut [u8]) -> Option<Encoded> {
        let mut out = Writer::new(buffer);
        match self {
            Reply::Error(errno) => return Some(Encoded::failed(*errno)),
            Reply::Silence => return None,
            Reply::Done => {}
            Reply::Entry(entry) => entry.put(&mut out),
            Reply::Attr(attr, ttl) => {
                out.u64(ttl.as_secs()).u32(ttl.subsec_nanos()).u32(0);
                attr.put(&mut out);
            }
            Reply::Statx(attr, ttl) => {
                out.u64(ttl.as_secs()).u32(ttl.subsec_nanos()).u32(0).zeros(16);
                attr.put_statx(&mut out);
            }
            Reply::Opened(opened) => opened.put(&mut out),
            Reply::Created(entry, opened) => {
                entry.put(&mut out);
                opened.put(&mut out);
            }
            Reply::Written(bytes) => {
                out.u32(*bytes).u32(0);
            }
            Reply::Copied(bytes) => {
                out.u64(*bytes);
            }
            Reply::Data(data) => {
                out.bytes(data);
            }
            Reply::XattrSize(len) => {
                out.u32(*len).u32(0);
            }
            Reply::Statfs(stat) => stat.put(&mut out),
            Reply::Offset(offset) => {
                out.u64(*offset);
            }
            Reply::Lock(lock) => lock.put(&mut out),
        }
        let fits = out.finish().map(|len| Encoded { error: 0, len });
        Some(fits.unwrap_or(Encoded::failed(Errno::EOVERFLOW)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::attr::Time;

    fn len(reply: Reply) -> usize {
        let encoded = reply.encode(&mut [0xff; 512]).unwrap();
        assert_eq!(encoded.error, 0);
        encoded.len
    }

    /// The expected values are the `sizeof` of the structures in `linux/fuse.h`.
    #[test]
    fn body_sizes_match_the_abi() {
        assert_eq!(len(Reply::Entry(Entry::default())), 128);
        assert_eq!(len(Reply::Attr(Attr::default(), Duration::ZERO)), 104);
        assert_eq!(len(Reply::Statx(Attr::default(), Duration::ZERO)), 32 + 256);
        assert_eq!(len(Reply::Opened(Opened::default())), 16);
        assert_eq!(len(Reply::Created(Entry::default(), Opened::default())), 144);
        assert_eq!(len(Reply::Written(1)), 8);
        assert_eq!(len(Reply::Copied(1)), 8);
        assert_eq!(len(Reply::XattrSize(1)), 8);
        assert_eq!(len(Reply::Statfs(FsStat::default())), 80);
        assert_eq!(len(Reply::Offset(1)), 8);
        assert_eq!(len(Reply::Lock(FileLock::default())), 24);
        assert_eq!(len(Reply::Done), 0);
        assert_eq!(len(Reply::Data(Bytes::from_static(b"abc"))), 3);
        assert_eq!(Reply::Silence.encode(&mut []), None);
    }

    #[test]
    fn an_oversized_reply_fails_instead_of_being_truncated() {
        let refused = Some(Encoded::failed(Errno::EOVERFLOW));
        assert_eq!(Reply::Data(Bytes::from_static(b"abc")).encode(&mut [0; 2]), refused);
        assert_eq!(Reply::Entry(Entry::default()).encode(&mut [0; 127]), refused);
    }

    #[test]
    fn errors_are_negated_and_reserved_numbers_become_eio() {
        assert_eq!(Reply::Error(Errno::new(2)).encode(&mut []), Some(Encoded { error: -2, len: 0 }));
        for odd in [0, -5, 512, 4096] {
            assert_eq!(Errno::new(odd), Errno::EIO, "{odd}");
        }
    }

    #[test]
    fn field_offsets_match_the_abi() {
        let attr = Attr {
            ino: 9,
            size: 10,
            blocks: 11,
            atime: Time { sec: -1, nsec: 1 },
            mtime: Time { sec: 2, nsec: 3 },
            ctime: Time { sec: 4, nsec: 5 },
            btime: Time { sec: 6, nsec: 7 },
            mode: 0o100_644,
            nlink: 2,
            uid: 1000,
            gid: 1001,
            rdev: 0x0801,
            blksize: 4096,
        };
        let mut buffer = [0; 512];
        Reply::Entry(Entry { node: 77, attr, ttl: Duration::new(3, 4) }).encode(&mut buffer).unwrap();
        let u64_at = |buffer: &[u8], at: usize| u64::from_ne_bytes(buffer[at..at + 8].try_into().unwrap());
        let u32_at = |buffer: &[u8], at: usize| u32::from_ne_bytes(buffer[at..at + 4].try_into().unwrap());
        assert_eq!((u64_at(&buffer, 0), u64_at(&buffer, 16), u32_at(&buffer, 32)), (77, 3, 4));
        assert_eq!((u64_at(&buffer, 40), u64_at(&buffer, 64) as i64, u32_at(&buffer, 88)), (9, -1, 1));
        assert_eq!((u32_at(&buffer, 100), u32_at(&buffer, 104), u32_at(&buffer, 120)), (0o100_644, 2, 4096));
        Reply::Statx(attr, Duration::ZERO).encode(&mut buffer).unwrap();
        let statx = &buffer[32..];
        assert_eq!((u32_at(statx, 16), u32_at(statx, 20), u32_at(statx, 24)), (2, 1000, 1001));
        assert_eq!((u64_at(statx, 32), u64_at(statx, 40)), (9, 10));
        assert_eq!((u64_at(statx, 80), u32_at(statx, 88)), (6, 7), "birth time");
        assert_eq!((u32_at(statx, 128), u32_at(statx, 132)), (8, 1), "rdev major and minor");
    }
}
