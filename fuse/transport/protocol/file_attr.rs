//! The ioctls behind chattr(1) and lsattr(1), which Linux forwards as IOCTL requests.

use rustix::ioctl::opcode;

use crate::protocol::operation::Operation;
use crate::protocol::reader::Reader;
use crate::protocol::reply::Reply;
use crate::protocol::request::ParseError;

/// `FUSE_IOCTL_COMPAT`: from a 32-bit process on a 64-bit kernel.
const COMPAT: u32 = 1;
/// `FUSE_IOCTL_32BIT`: `long` has 32 bits.
const NARROW: u32 = 1 << 3;
/// Size of `fuse_ioctl_out` in bytes.
pub(crate) const IOCTL_OUT_BYTES: usize = 16;
/// `struct fsxattr`.
type FsXattr = [u32; 7];
/// `FS_XFLAG_HASATTR`, which cannot be set.
const HAS_ATTR: u32 = 1 << 31;

/// The two families of ioctls for the same attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileAttrFormat {
    /// `FS_IOC_GETFLAGS` and `FS_IOC_SETFLAGS`.
    Flags,
    /// `FS_IOC_FSGETXATTR` and `FS_IOC_FSSETXATTR`.
    Extended,
}

impl FileAttrFormat {
    /// The bits for immutable and for append-only, from `linux/fs.h`.
    fn bits(self) -> (u32, u32) {
        match self {
            FileAttrFormat::Flags => (0x10, 0x20),
            FileAttrFormat::Extended => (0x08, 0x10),
        }
    }
}

/// File attributes, as chattr(1) names them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FileAttr {
    /// `i`.
    pub immutable: bool,
    /// `a`.
    pub append_only: bool,
    /// The request also sets other attributes. Ignored in replies.
    pub others: bool,
}

impl FileAttr {
    /// The reply to [`Operation::GetFileAttr`].
    pub fn reply(self, format: FileAttrFormat) -> Reply {
        let (immutable, append_only) = format.bits();
        let word = if self.immutable { immutable } else { 0 } | if self.append_only { append_only } else { 0 };
        let mut data = word.to_ne_bytes().to_vec();
        if format == FileAttrFormat::Extended {
            data.resize(size_of::<FsXattr>(), 0);
        }
        ioctl_reply(&data)
    }

    /// The reply to a successful [`Operation::SetFileAttr`].
    pub fn accepted() -> Reply {
        ioctl_reply(&[])
    }

    fn parse(format: FileAttrFormat, payload: &[u8]) -> Result<FileAttr, ParseError> {
        let mut read = Reader::new(payload);
        let ((immutable, append_only), word) = (format.bits(), read.u32()?);
        let mut others = word & !(immutable | append_only);
        if format == FileAttrFormat::Extended {
            let [extent_size, _extents, project, cow_extent_size] =
                [read.u32()?, read.u32()?, read.u32()?, read.u32()?];
            others = others & !HAS_ATTR | extent_size | project | cow_extent_size;
        }
        Ok(FileAttr { immutable: word & immutable != 0, append_only: word & append_only != 0, others: others != 0 })
    }
}

/// `fuse_ioctl_out` for a result of 0, followed by `data`.
fn ioctl_reply(data: &[u8]) -> Reply {
    Reply::Data([&[0; IOCTL_OUT_BYTES], data].concat().into())
}

/// Parses an IOCTL request.
pub(super) fn parse_ioctl<'a>(mut op: Reader<'_>, payload: &[u8]) -> Result<Operation<'a>, ParseError> {
    op.skip(8)?;
    let (flags, command) = (op.u32()?, op.u32()?);
    ioctl_operation(flags, command, payload)
}

/// The operation for an ioctl `command` with the given `FUSE_IOCTL_*` flags and input.
///
/// Linux checks ownership and `CAP_LINUX_IMMUTABLE` only for the command numbers of its own word size. It forwards
/// the others unchecked, so those must not count as requests for attributes.
pub(crate) fn ioctl_operation<'a>(flags: u32, command: u32, payload: &[u8]) -> Result<Operation<'a>, ParseError> {
    let (get_flags, set_flags) = match flags & NARROW {
        0 => (opcode::read::<u64>(b'f', 1), opcode::write::<u64>(b'f', 2)),
        _ => (opcode::read::<u32>(b'f', 1), opcode::write::<u32>(b'f', 2)),
    };
    let set = |format| FileAttr::parse(format, payload).map(Operation::SetFileAttr);
    match command as rustix::ioctl::Opcode {
        _ if flags & COMPAT != 0 => Ok(Operation::Ioctl { command }),
        number if number == get_flags => Ok(Operation::GetFileAttr(FileAttrFormat::Flags)),
        number if number == set_flags => set(FileAttrFormat::Flags),
        number if number == opcode::read::<FsXattr>(b'X', 31) => Ok(Operation::GetFileAttr(FileAttrFormat::Extended)),
        number if number == opcode::write::<FsXattr>(b'X', 32) => set(FileAttrFormat::Extended),
        _ => Ok(Operation::Ioctl { command }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: u32, command: rustix::ioctl::Opcode, words: &[u32]) -> Result<Operation<'static>, ParseError> {
        let bytes = |words: &[u32]| words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<u8>>();
        parse_ioctl(Reader::new(&bytes(&[0, 0, flags, command as _])), &bytes(words))
    }

    #[test]
    fn both_formats_give_the_same_attributes() {
        let set =
            |immutable, append_only, others| Ok(Operation::SetFileAttr(FileAttr { immutable, append_only, others }));
        let (flags, extended) = (opcode::write::<u64>(b'f', 2), opcode::write::<FsXattr>(b'X', 32));
        assert_eq!(parse(0, flags, &[0x10]), set(true, false, false));
        assert_eq!(parse(0, flags, &[0x20 | 0x40]), set(false, true, true));
        assert_eq!(parse(0, extended, &[0x10, 0, 9, 0, 0, 0, 0]), set(false, true, false));
        assert_eq!(parse(0, extended, &[0x08, 0, 0, 42, 0, 0, 0]), set(true, false, true));
        assert_eq!(parse(0, extended, &[0x08]), Err(ParseError::Short));
    }

    #[test]
    fn commands_that_linux_forwards_unchecked_set_nothing() {
        let (wide, narrow) = (opcode::write::<u64>(b'f', 2), opcode::write::<u32>(b'f', 2));
        for (flags, command) in [(0, narrow), (NARROW, wide), (NARROW | COMPAT, narrow)] {
            assert!(matches!(parse(flags, command, &[0]), Ok(Operation::Ioctl { .. })));
        }
        assert!(matches!(parse(NARROW, narrow, &[0]), Ok(Operation::SetFileAttr(_))));
    }
}
