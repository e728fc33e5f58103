//! Converts a handler's [`Reply`] into calls on fuser's reply objects.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    FileHandle, FileType, FopenFlags, Generation, INodeNo, LockType, ReplyAttr, ReplyCopyFileRange, ReplyCreate,
    ReplyData, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx,
    ReplyWrite, ReplyXattr, StatxAttr,
};

use crate::handler::Errno;
use crate::protocol::attr::{Attr, Entry, FsStat, Time};
use crate::protocol::file_attr::IOCTL_OUT_BYTES;
use crate::protocol::reader::Reader;
use crate::protocol::reply::{Opened, Reply};

/// Node ids are never reused, so they need no generation.
pub(super) const GENERATION: Generation = Generation(0);

/// One of fuser's reply objects.
pub(crate) trait SendReply: Send + 'static {
    /// Sends `reply`, or EIO if it is the wrong kind of reply for the request.
    fn send(self, reply: Reply);
}

impl SendReply for ReplyEmpty {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Done => self.ok(),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyEntry {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Entry(entry) => {
                let (attr, attr_ttl) = entry_attr(&entry);
                self.entry_with_ttls(&attr_ttl, &entry.ttl, &attr, GENERATION);
            }
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyAttr {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Attr(attr, ttl) => self.attr(&ttl, &file_attr(&attr)),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyStatx {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Statx(attr, ttl) => {
                self.statx(&ttl, &StatxAttr { btime: Some(system_time(attr.btime)), ..file_attr(&attr).into() });
            }
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyOpen {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Opened(opened) => self.opened(FileHandle(opened.handle), open_flags(opened)),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyCreate {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Created(entry, opened) => {
                let ((attr, attr_ttl), handle) = (entry_attr(&entry), FileHandle(opened.handle));
                self.created_with_ttls(&attr_ttl, &entry.ttl, &attr, GENERATION, handle, open_flags(opened));
            }
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyWrite {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Written(bytes) => self.written(bytes),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyCopyFileRange {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Copied(bytes) => self.copied(bytes),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyData {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Data(data) => self.data(&data),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyXattr {
    fn send(self, reply: Reply) {
        match reply {
            Reply::XattrSize(len) => self.size(len),
            Reply::Data(data) => self.data(&data),
            // An empty value has the same encoding as a reply without a body.
            Reply::Done => self.data(&[]),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyStatfs {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Statfs(FsStat { blocks, bfree, bavail, files, ffree, bsize, namelen }) => {
                self.statfs(blocks, bfree, bavail, files, ffree, bsize, namelen, bsize);
            }
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyLseek {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Offset(offset) => self.offset(offset),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyLock {
    fn send(self, reply: Reply) {
        match reply {
            Reply::Lock(lock) => self.locked(lock.start, lock.end, lock_type(lock.kind), lock.pid),
            other => self.error(failure(other)),
        }
    }
}

impl SendReply for ReplyIoctl {
    fn send(self, reply: Reply) {
        match reply {
            // The handler's data starts with `fuse_ioctl_out`, whose first field is the result.
            Reply::Data(data) => match (Reader::new(&data).u32(), data.get(IOCTL_OUT_BYTES..)) {
                (Ok(result), Some(output)) => self.ioctl(result as i32, output),
                _ => self.error(failure(Reply::Data(data))),
            },
            other => self.error(failure(other)),
        }
    }
}

/// The error to send for a reply that is not the request's kind of success.
fn failure(reply: Reply) -> fuser::Errno {
    match reply {
        Reply::Error(error) => errno(error),
        other => {
            tracing::error!("the handler returned the wrong kind of reply for a FUSE request: {other:?}");
            fuser::Errno::EIO
        }
    }
}

fn lock_type(kind: u32) -> LockType {
    match kind as i32 {
        libc::F_RDLCK => LockType::Read,
        libc::F_WRLCK => LockType::Write,
        _ => LockType::Unlock,
    }
}

/// Converts an error number.
pub(super) fn errno(errno: Errno) -> fuser::Errno {
    fuser::Errno::from_i32(errno.number())
}

/// The flags of an OPEN reply. A handler cannot register a backing file, so passthrough is never valid.
fn open_flags(opened: Opened) -> FopenFlags {
    FopenFlags::from_bits_retain(opened.flags) - FopenFlags::FOPEN_PASSTHROUGH
}

/// The attributes of an entry, and how long Linux may cache them.
///
/// fuser sends `ino` as the node id too, so it must hold the node id. If the real inode number differs, the attributes
/// expire at once, and `stat` gets the real number from GETATTR.
pub(super) fn entry_attr(entry: &Entry) -> (fuser::FileAttr, Duration) {
    let ttl = if entry.node == entry.attr.ino { entry.ttl } else { Duration::ZERO };
    (file_attr(&Attr { ino: entry.node, ..entry.attr }), ttl)
}

fn file_attr(attr: &Attr) -> fuser::FileAttr {
    fuser::FileAttr {
        ino: INodeNo(attr.ino),
        size: attr.size,
        blocks: attr.blocks,
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: file_type(attr.mode),
        perm: (attr.mode & 0o7777) as u16,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: attr.blksize,
        flags: 0,
    }
}

/// The file type in an `st_mode`. A negative entry has none, and Linux ignores it there.
pub(super) fn file_type(mode: u32) -> FileType {
    match mode & libc::S_IFMT {
        libc::S_IFDIR => FileType::Directory,
        libc::S_IFLNK => FileType::Symlink,
        libc::S_IFIFO => FileType::NamedPipe,
        libc::S_IFCHR => FileType::CharDevice,
        libc::S_IFBLK => FileType::BlockDevice,
        libc::S_IFSOCK => FileType::Socket,
        _ => FileType::RegularFile,
    }
}

/// Converts a timestamp. On Linux, `SystemTime` covers the whole range of a valid [`Time`].
fn system_time(time: Time) -> SystemTime {
    let seconds = Duration::from_secs(time.sec.unsigned_abs());
    let whole = if time.sec < 0 { UNIX_EPOCH.checked_sub(seconds) } else { UNIX_EPOCH.checked_add(seconds) };
    whole.and_then(|whole| whole.checked_add(Duration::from_nanos(time.nsec.into()))).unwrap_or(UNIX_EPOCH)
}

/// Converts a timestamp from a request.
pub(super) fn timestamp(time: SystemTime) -> Time {
    let nanos = match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    Time { sec: nanos.div_euclid(1_000_000_000) as i64, nsec: nanos.rem_euclid(1_000_000_000) as u32 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn timestamps_round_trip(
            sec in prop_oneof![any::<i64>(), -2..2_i64, Just(i64::MIN), Just(i64::MAX)],
            nsec in prop_oneof![0..1_000_000_000_u32, Just(0)],
        ) {
            prop_assert_eq!(timestamp(system_time(Time { sec, nsec })), Time { sec, nsec });
        }
    }
}
