//! Copies files with their holes, times and extended attributes.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use nexus_kernel::model::FileKind;
use nexus_kernel::{Error, Result, Timestamp};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::{Location, OrError, Status};

/// An extended attribute.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Xattr {
    pub name: Vec<u8>,
    pub value: Vec<u8>,
}

/// Makes the content of `to` that of `from`. They share their blocks if the file system can do that.
pub(crate) fn copy_content(mut from: &File, mut to: &File) -> Result<()> {
    // After a truncation to zero, even of an empty file, ext4 writes the file out when it is closed.
    if Status::of(to)?.inode.size > 0 {
        to.set_len(0).or_error()?;
    }
    let size = Status::of(from)?.inode.size;
    if size == 0 || rustix::fs::ioctl_ficlone(to, from).is_ok() {
        return Ok(());
    }
    let mut at = 0;
    while at < size {
        let start = match rustix::fs::seek(from, rustix::fs::SeekFrom::Data(at)) {
            Err(Errno::NXIO) => break,
            start => start.or_error()?,
        };
        at = rustix::fs::seek(from, rustix::fs::SeekFrom::Hole(start)).or_error()?;
        from.seek(SeekFrom::Start(start)).and_then(|_| to.seek(SeekFrom::Start(start))).or_error()?;
        std::io::copy(&mut from.take(at - start), &mut to).or_error()?;
    }
    // The rest is a hole only if it can be read. Otherwise the size was wrong, and the copy must not be padded to it.
    let ends_in_hole = at < size && from.read_at(&mut [0], size - 1).or_error()? == 1;
    if ends_in_hole { to.set_len(size).or_error() } else { Ok(()) }
}

/// Creates a copy of a file of any kind, with all its attributes. That of a directory is empty.
pub(crate) fn copy_entry(from: &Location<'_>, status: &Status, to: &Location<'_>) -> Result<()> {
    let inode = &status.inode;
    match inode.kind {
        FileKind::Regular => {
            let source = from.open_regular()?;
            let copy = to.open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?;
            copy_content(&source, &copy).inspect_err(|_| drop(to.remove(false)))?;
        }
        FileKind::Directory | FileKind::Mount => rustix::fs::mkdirat(&to.dir, to.name, Mode::RWXU).or_error()?,
        FileKind::Symlink => rustix::fs::symlinkat(from.read_link()?, &to.dir, to.name).or_error()?,
        kind => {
            let kind = FileType::from_raw_mode(kind.mode_bits());
            rustix::fs::mknodat(&to.dir, to.name, kind, Mode::empty(), inode.rdev.into()).or_error()?;
        }
    }
    to.restore_owner(inode.uid, inode.gid);
    write_xattrs(to, &read_xattrs(from))?;
    if inode.kind != FileKind::Symlink {
        to.set_mode(inode.mode)?;
    }
    set_times(to, Some(inode.atime), inode.mtime)
}

pub(crate) fn set_times(file: &Location<'_>, atime: Option<Timestamp>, mtime: Timestamp) -> Result<()> {
    let time = |time: Timestamp| Timespec { tv_sec: time.sec, tv_nsec: time.nsec.into() };
    let last_access = atime.map_or(Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT }, time);
    let times = Timestamps { last_access, last_modification: time(mtime) };
    rustix::fs::utimensat(&file.dir, file.name, &times, AtFlags::SYMLINK_NOFOLLOW).or_error()
}

/// Returns the extended attributes that can be read, by name. Security labels are the machine's, and are left out.
pub(crate) fn read_xattrs(file: &Location<'_>) -> Vec<Xattr> {
    let path = file.as_path();
    let mut names = vec![0; rustix::fs::llistxattr_query(&path).unwrap_or(0)];
    if names.is_empty() || rustix::fs::llistxattr(&path, &mut names).is_err() {
        return Vec::new();
    }
    let read = |name: &[u8]| {
        let mut value = vec![0; rustix::fs::lgetxattr_query(&path, name).ok()?];
        let len = rustix::fs::lgetxattr(&path, name, &mut value).ok()?;
        value.truncate(len);
        Some(Xattr { name: name.to_vec(), value })
    };
    let names = names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !name.starts_with(b"security."));
    let mut all: Vec<_> = names.filter_map(read).collect();
    all.sort();
    all
}

/// Makes a file's extended attributes exactly these, as far as its file system has any.
pub(crate) fn write_xattrs(file: &Location<'_>, wanted: &[Xattr]) -> Result<()> {
    let present = read_xattrs(file);
    // Every file on NFS 4 has an ACL, which can be replaced but not removed.
    let is_removable = |old: &&Xattr| !old.name.starts_with(b"system.nfs4_");
    for surplus in present.iter().filter(is_removable).filter(|old| wanted.iter().all(|new| new.name != old.name)) {
        rustix::fs::lremovexattr(file.as_path(), &*surplus.name).or_error()?;
    }
    for Xattr { name, value } in wanted.iter().filter(|new| !present.contains(new)) {
        match rustix::fs::lsetxattr(file.as_path(), &**name, value, XattrFlags::empty()).or_error() {
            Ok(()) | Err(Error::NotSupported) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
