//! [`File`] and [`OpenOptions`]: opening, reading and writing regular files.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use nexus_kernel::model::{FileKind, MAX_FILE_BYTES};
use nexus_kernel::vfs::{Follow, Handle, OpenFlags, Position, Resolved, SetAttr};
use nexus_kernel::{Error, Result};

use super::paths::{MAX_LINKS, ends_in_slash};
use super::tree::{Held, Tree};
use super::{Fs, Metadata};
use crate::error::io_error;

/// The most bytes in one read or write, which is also the largest request of a mount.
const MAX_IO_BYTES: usize = 1 << 20;
/// This API takes no locks, so no owner has any to release.
const NO_LOCK_OWNER: u64 = 0;

/// How to open a file, as in [`std::fs::OpenOptions`].
#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    flags: OpenFlags,
    create: bool,
    mode: Option<u32>,
}

impl OpenOptions {
    /// Returns options that are all off.
    pub fn new() -> OpenOptions {
        OpenOptions::default()
    }

    /// Allows reading.
    pub fn read(&mut self, read: bool) -> &mut OpenOptions {
        self.flags.read = read;
        self
    }

    /// Allows writing.
    pub fn write(&mut self, write: bool) -> &mut OpenOptions {
        self.flags.write = write;
        self
    }

    /// Allows writing, and makes every write go to the end of the file.
    pub fn append(&mut self, append: bool) -> &mut OpenOptions {
        self.flags.append = append;
        self
    }

    /// Empties an existing file.
    pub fn truncate(&mut self, truncate: bool) -> &mut OpenOptions {
        self.flags.truncate = truncate;
        self
    }

    /// Creates the file if it is missing.
    pub fn create(&mut self, create: bool) -> &mut OpenOptions {
        self.create = create;
        self
    }

    /// Creates the file, and fails if the name exists, even as a symbolic link.
    pub fn create_new(&mut self, create_new: bool) -> &mut OpenOptions {
        self.flags.exclusive = create_new;
        self
    }

    /// Sets the mode of a new file, before the umask is applied. The default is `0o666`.
    pub fn mode(&mut self, mode: u32) -> &mut OpenOptions {
        self.mode = Some(mode & 0o7777);
        self
    }

    /// Opens a regular file of `fs`.
    pub fn open(&self, fs: &Fs, path: impl AsRef<Path>) -> io::Result<File> {
        let OpenFlags { read, append, truncate, exclusive, .. } = self.flags;
        let (write, creates) = (self.flags.write || append, self.create || exclusive);
        let is_valid = if write { !(append && truncate) || exclusive } else { read && !truncate && !creates };
        if !is_valid {
            return Err(io_error(Error::Invalid));
        }
        let (tree, flags) = (&fs.tree, OpenFlags { write, ..self.flags });
        tree.resolving(|_, _| match creates {
            true => open_or_create(tree, path.as_ref(), flags, self.mode.unwrap_or(0o666)),
            false => open(tree, tree.walk(path.as_ref(), Follow::All)?, flags),
        })
    }
}

fn open(tree: &Arc<Tree>, found: Resolved<'_>, flags: OpenFlags) -> Result<File> {
    if found.attr.inode.is_dir() {
        return Err(Error::IsDirectory);
    }
    let opened = tree.fs.open(&tree.ctx(), found.id(), flags)?;
    Ok(File::new(Held::new(tree, found), opened.handle, flags))
}

/// Looks the name up before creating it, as Linux does: writing to a file needs no right to change its directory.
fn open_or_create(tree: &Arc<Tree>, path: &Path, flags: OpenFlags, mode: u32) -> Result<File> {
    let mut path = Cow::Borrowed(path);
    for _ in 0..=MAX_LINKS {
        let (dir, name) = match tree.walk_to_parent(&path) {
            Err(Error::Invalid) => return tree.walk(&path, Follow::All).and(Err(Error::IsDirectory)),
            Ok(_) if ends_in_slash(&path) => return Err(Error::IsDirectory),
            parent => parent?,
        };
        let existing = if flags.exclusive { Err(Error::NotFound) } else { tree.lookup(dir.id(), name) };
        let link = match existing {
            Ok(found) if found.attr.inode.kind == FileKind::Symlink => found,
            Ok(found) => return open(tree, found, flags),
            Err(Error::NotFound) => {
                return match tree.fs.create(&tree.ctx(), dir.id(), name, mode, flags) {
                    Ok((attr, new)) => Ok(File::new(Held { tree: tree.clone(), id: attr.node }, new.handle, flags)),
                    Err(Error::Exists | Error::Conflict) if flags.exclusive => Err(Error::Exists),
                    Err(Error::Exists | Error::Conflict) => Err(Error::Stale),
                    Err(error) => Err(error),
                };
            }
            Err(error) => return Err(error),
        };
        let target = tree.fs.readlink(&tree.ctx(), link.id())?;
        path = Cow::Owned(path.with_file_name(OsStr::from_bytes(&target)));
    }
    Err(Error::LinkLoop)
}

/// An open regular file, as [`std::fs::File`]. It does no buffering.
///
/// Dropping it closes it. A server or a replicated zone may report a failed write only then, so call [`File::close`]
/// after writing.
pub struct File {
    file: Held,
    handle: Handle,
    flags: OpenFlags,
    position: Position,
    is_closed: bool,
}

impl File {
    fn new(file: Held, handle: Handle, flags: OpenFlags) -> File {
        File { file, handle, flags, position: Position::At(0), is_closed: false }
    }

    /// Opens a file of `fs` for reading.
    pub fn open(fs: &Fs, path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().read(true).open(fs, path)
    }

    /// Opens a file of `fs` for writing. It is created if it is missing, and emptied otherwise.
    pub fn create(fs: &Fs, path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().write(true).create(true).truncate(true).open(fs, path)
    }

    /// Returns the file's attributes.
    pub fn metadata(&self) -> io::Result<Metadata> {
        let Held { tree, id } = &self.file;
        tree.fs.getattr(&tree.ctx(), *id, Some(self.handle)).map(Metadata).map_err(io_error)
    }

    /// Truncates the file, or extends it with zeros. The position stays.
    pub fn set_len(&self, size: u64) -> io::Result<()> {
        let Held { tree, id } = &self.file;
        if !self.flags.write {
            return Err(io_error(Error::Invalid));
        }
        let change = SetAttr { size: Some(size), ..SetAttr::default() };
        tree.fs.setattr(&tree.ctx(), *id, Some(self.handle), &change).map(drop).map_err(io_error)
    }

    /// Makes the file's content and attributes durable: fsync(2).
    pub fn sync_all(&self) -> io::Result<()> {
        let Held { tree, id } = &self.file;
        tree.fs.fsync(&tree.ctx(), *id, self.handle, false).map_err(io_error)
    }

    /// Closes the file, and reports any write that has failed since it returned.
    pub fn close(mut self) -> io::Result<()> {
        self.release()
    }

    fn release(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.is_closed, true) {
            return Ok(());
        }
        let (flushed, Held { tree, id }) = (self.flush(), &self.file);
        flushed.and(tree.fs.release(&tree.ctx(), *id, self.handle).map_err(io_error))
    }

    fn offset(&self) -> io::Result<u64> {
        match self.position {
            Position::At(offset) => Ok(offset),
            Position::End => Ok(self.metadata()?.len()),
        }
    }
}

impl Read for File {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if !self.flags.read {
            return Err(io_error(Error::BadHandle));
        }
        let (offset, Held { tree, id }) = (self.offset()?, &self.file);
        let (out, _) = out.split_at_mut(out.len().min(MAX_IO_BYTES));
        let count = tree.fs.read(&tree.ctx(), *id, self.handle, offset, out).map_err(io_error)?;
        self.position = Position::At(offset.saturating_add(count as u64));
        Ok(count)
    }
}

impl Write for File {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if !self.flags.write {
            return Err(io_error(Error::BadHandle));
        }
        if data.is_empty() {
            return Ok(0);
        }
        let (at, Held { tree, id }) = (if self.flags.append { Position::End } else { self.position }, &self.file);
        let data = data.get(..MAX_IO_BYTES).unwrap_or(data);
        let count = tree.fs.write(&tree.ctx(), *id, self.handle, at, data).map_err(io_error)?;
        self.position = match at {
            Position::At(offset) => Position::At(offset.saturating_add(count as u64)),
            Position::End => Position::End,
        };
        Ok(count)
    }

    /// Makes the writes visible to other machines, and reports any that have failed. It does not make them durable.
    fn flush(&mut self) -> io::Result<()> {
        let Held { tree, id } = &self.file;
        if !self.flags.write {
            return Ok(());
        }
        tree.fs.flush(&tree.ctx(), *id, self.handle, NO_LOCK_OWNER).map_err(io_error)
    }
}

impl Seek for File {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(distance) => self.offset()?.checked_add_signed(distance),
            SeekFrom::End(distance) => self.metadata()?.len().checked_add_signed(distance),
        };
        let offset = offset.filter(|offset| *offset <= MAX_FILE_BYTES).ok_or_else(|| io_error(Error::Invalid))?;
        self.position = Position::At(offset);
        Ok(offset)
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if let Err(error) = self.release() {
            tracing::warn!("cannot close inode {}: {error}", self.file.id.0);
        }
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").field("id", &self.file.id).field("flags", &self.flags).finish_non_exhaustive()
    }
}
