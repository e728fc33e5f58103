//! [`PathFs`]: whole files of any [`FileSystem`], by path. It follows no symbolic link.

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use nexus_history::rules::path::names;
use nexus_history::rules::{FileStat, Files};
use nexus_hostfs::parts::{OrError, split, unless_absent};
use nexus_hostfs::{Budget, HostFs, Recorder, Tree};
use nexus_kernel::command::{NewKind, RenameMode};
use nexus_kernel::fs::DirEntry;
use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::vfs::{Handle, OpenFlags, Position, Resolved, SetAttr, SetTime};
use nexus_kernel::{Clock, Error, FileId, FileSystem, RequestContext, Result, SystemClock};

use super::blobs::{Blob, Blobs, CHUNK_BYTES};
use super::change::{Content, Version, bytes, raw};

pub(crate) const CTX: &RequestContext = &RequestContext::ROOT;

pub struct PathFs {
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) root: FileId,
    /// Gives the directory that stands for another.
    pub(super) replace: Box<dyn Fn(FileId) -> FileId + Send + Sync>,
}

/// An open file, which is read or written from its start.
pub(crate) struct Stream<'a> {
    pub fs: &'a dyn FileSystem,
    pub file: FileId,
    pub handle: Handle,
    offset: u64,
}

impl<'a> Stream<'a> {
    fn new(fs: &'a dyn FileSystem, file: FileId, handle: Handle) -> Stream<'a> {
        Stream { fs, file, handle, offset: 0 }
    }

    pub(crate) fn open(fs: &'a dyn FileSystem, file: FileId, flags: OpenFlags) -> Result<Stream<'a>> {
        Ok(Stream::new(fs, file, fs.open(CTX, file, flags)?.handle))
    }

    pub(crate) fn read_up_to(self, len: u64) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        self.take(len).read_to_end(&mut content).or_error()?;
        Ok(content)
    }

    pub(crate) fn fill(&mut self, content: &mut dyn Read) -> Result<()> {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let len = content.read(&mut buffer).or_error()?;
            if len == 0 {
                return self.fs.flush(CTX, self.file, self.handle, 0);
            }
            if self.fs.write(
                CTX,
                self.file,
                self.handle,
                Position::At(self.offset),
                buffer.get(..len).unwrap_or_default(),
            )? < len
            {
                return Err(Error::NoSpace);
            }
            self.offset += len as u64;
        }
    }
}

impl Read for Stream<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.fs.read(CTX, self.file, self.handle, self.offset, out).map_err(io::Error::other)?;
        self.offset += len as u64;
        Ok(len)
    }
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        let _ = self.fs.release(CTX, self.file, self.handle);
    }
}

/// All entries of an open directory, without attributes.
pub(crate) fn read_entries(fs: &dyn FileSystem, dir: FileId, handle: Handle) -> Result<Vec<DirEntry>> {
    let mut entries: Vec<DirEntry> = Vec::new();
    loop {
        let count = entries.len();
        fs.readdir(CTX, dir, handle, entries.last().map_or(0, |last| last.cookie), false, &mut |entry| {
            entries.push(entry);
            ControlFlow::Continue(())
        })?;
        if entries.len() == count {
            return Ok(entries);
        }
    }
}

pub(crate) fn is_dot(name: &[u8]) -> bool {
    matches!(name, b"." | b"..")
}

pub(crate) fn list_names(fs: &dyn FileSystem, dir: FileId) -> Result<Vec<Vec<u8>>> {
    let handle = fs.opendir(CTX, dir)?;
    let entries = read_entries(fs, dir, handle);
    fs.releasedir(CTX, dir, handle)?;
    Ok(entries?.iter().filter(|entry| !is_dot(&entry.name)).map(|entry| entry.name.to_vec()).collect())
}

struct Unlimited;

impl Budget for Unlimited {
    fn take(&self, _: u64) -> bool {
        true
    }

    fn give_back(&self, _: u64) {}
}

/// Serves a tree whose record, in the folder `scratch`, nobody reads.
pub(crate) fn serve(tree: Tree, scratch: &Path) -> Result<Arc<HostFs>> {
    unless_absent(std::fs::remove_dir_all(scratch).or_error())?;
    std::fs::create_dir_all(scratch).or_error()?;
    HostFs::unwatched(Recorder::open(tree, scratch, Arc::new(Unlimited))?)
}

impl PathFs {
    /// The files below the directory `root`.
    pub fn new(fs: Arc<dyn FileSystem>, root: FileId) -> PathFs {
        PathFs { fs, root, replace: Box::new(|dir| dir) }
    }

    pub(super) fn child(&self, dir: FileId, name: &[u8]) -> Result<Option<Resolved<'_>>> {
        let Some(found) = unless_absent(Resolved::lookup(&*self.fs, CTX, dir, name))? else { return Ok(None) };
        let shown = (self.replace)(found.id());
        if shown == found.id() { Ok(Some(found)) } else { Resolved::lookup(&*self.fs, CTX, shown, b".").map(Some) }
    }

    pub(super) fn find(&self, path: &[u8]) -> Result<Option<Resolved<'_>>> {
        let mut at = Resolved::lookup(&*self.fs, CTX, self.root, b".")?;
        for name in names(path) {
            if is_dot(name) || !at.attr.inode.is_dir() {
                return Ok(None);
            }
            let Some(next) = self.child(at.id(), name)? else { return Ok(None) };
            at = next;
        }
        Ok(Some(at))
    }

    pub(super) fn inode(&self, path: &[u8]) -> Result<Option<Inode>> {
        Ok(self.find(path)?.map(|found| found.attr.inode))
    }

    fn parent(&self, path: &[u8]) -> Result<Resolved<'_>> {
        self.find(split(path).0)?.filter(|dir| dir.attr.inode.is_dir()).ok_or(Error::NotFound)
    }

    /// What is at a path. Its content is added to `blobs`, if those are given.
    pub(super) fn version(&self, path: &[u8], blobs: Option<&Blobs>) -> Result<Option<Version>> {
        let Some(found) = self.find(path)? else { return Ok(None) };
        let content = match found.attr.inode.kind {
            FileKind::Regular => {
                let mut stream = Stream::open(&*self.fs, found.id(), OpenFlags::READ)?;
                Content::File(if let Some(blobs) = blobs { blobs.add(&mut stream)? } else { Blob::of(&mut stream)? })
            }
            FileKind::Directory | FileKind::Mount => Content::Directory,
            FileKind::Symlink => Content::Symlink(raw(&self.fs.readlink(CTX, found.id())?)),
            _ => Content::Special,
        };
        Ok(Some(Version::new(content, &found.attr.inode)))
    }

    /// Creates a file of any kind. After a failure, there is none.
    pub(super) fn create(&self, path: &[u8], version: &Version, blobs: &Blobs) -> Result<()> {
        let (kind, mode) = match &version.content {
            Content::File(blob) => {
                let mut content = blobs.open(blob)?;
                return self.create_file(path, version, |stream| stream.fill(&mut content));
            }
            // Its entries are still to come.
            Content::Directory => (NewKind::Directory, version.mode | 0o700),
            Content::Symlink(target) => (NewKind::Symlink(bytes(target).to_vec()), 0o777),
            Content::Special => return Err(Error::NotSupported),
        };
        let owner = RequestContext::new(version.uid, version.gid);
        let made = self.fs.mknod(&owner, self.parent(path)?.id(), split(path).1, kind, mode)?;
        self.fs.forget(made.node, 1);
        Ok(())
    }

    /// Creates a regular file with the attributes of `like`. After a failure, there is none.
    pub(super) fn create_file(
        &self,
        path: &[u8],
        like: &Version,
        fill: impl FnOnce(&mut Stream<'_>) -> Result<()>,
    ) -> Result<()> {
        let owner = RequestContext::new(like.uid, like.gid);
        let (attr, opened) =
            self.fs.create(&owner, self.parent(path)?.id(), split(path).1, like.mode, OpenFlags::WRITE)?;
        let mut stream = Stream::new(&*self.fs, attr.node, opened.handle);
        let exact = SetAttr { mode: Some(like.mode), mtime: Some(SetTime::At(like.mtime)), ..SetAttr::default() };
        let filled = fill(&mut stream).and_then(|()| self.fs.setattr(CTX, attr.node, None, &exact));
        drop(stream);
        self.fs.forget(attr.node, 1);
        if filled.is_err() {
            let _ = self.remove(path);
        }
        filled.map(drop)
    }

    /// Replaces a file of git, or removes it if `new` is empty. Fails with `Exists` if git has locked it, or it is no longer `old`.
    pub(super) fn replace_under_lock(&self, path: &[u8], like: &Inode, old: Option<&[u8]>, new: &[u8]) -> Result<()> {
        let like =
            Version { mode: like.mode & 0o666, mtime: SystemClock.now(), ..Version::new(Content::Special, like) };
        let lock = [path, b".lock"].concat();
        // Only under git's lock is it certain that no other edit is lost.
        self.create_file(&lock, &like, |stream| match self.content(path, old.unwrap_or_default().len() as u64) {
            Ok(now) if now.as_deref() == old => stream.fill(&mut &*new),
            Ok(_) | Err(Error::FileTooLarge) => Err(Error::Exists),
            Err(error) => Err(error),
        })?;
        if new.is_empty() { self.remove(path).and(self.remove(&lock)) } else { self.install(&lock, path) }
    }

    /// Puts a new file in the place of another in the same directory, or else removes it.
    pub(super) fn install(&self, temporary: &[u8], path: &[u8]) -> Result<()> {
        let dir = self.parent(path)?;
        let rename = || {
            self.fs.rename(CTX, (dir.id(), split(temporary).1), (dir.id(), split(path).1), RenameMode::Replace, false)
        };
        let installed = self.sync(temporary).and_then(|()| rename());
        if installed.is_err() {
            let _ = self.remove(temporary);
        }
        installed
    }

    /// Removes a file or an empty directory, if there is one.
    pub(super) fn remove(&self, path: &[u8]) -> Result<()> {
        match self.inode(path)? {
            Some(inode) if inode.is_dir() => self.fs.rmdir(CTX, self.parent(path)?.id(), split(path).1),
            Some(_) => self.fs.unlink(CTX, self.parent(path)?.id(), split(path).1),
            None => Ok(()),
        }
    }

    /// Makes a file or a directory's entries durable.
    pub(super) fn sync(&self, path: &[u8]) -> Result<()> {
        match self.find(path)? {
            Some(found) if found.attr.inode.is_dir() => {
                let handle = self.fs.opendir(CTX, found.id())?;
                self.fs.fsyncdir(CTX, found.id(), handle).and(self.fs.releasedir(CTX, found.id(), handle))
            }
            Some(found) if found.attr.inode.kind == FileKind::Regular => {
                let stream = Stream::open(&*self.fs, found.id(), OpenFlags::READ)?;
                self.fs.fsync(CTX, found.id(), stream.handle, false)
            }
            _ => Ok(()),
        }
    }
}

impl Files for PathFs {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        Ok(self.inode(path)?.map(FileStat::from))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        match self.find(dir)? {
            Some(found) if found.attr.inode.is_dir() => list_names(&*self.fs, found.id()),
            _ => Ok(Vec::new()),
        }
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        let found = self.find(path)?.ok_or(Error::NotFound)?;
        let stream = Stream::open(&*self.fs, found.id(), OpenFlags::READ)?;
        let mut content = vec![0; len.min(found.attr.inode.size.saturating_sub(offset)) as usize];
        let read = self.fs.read(CTX, found.id(), stream.handle, offset, &mut content)?;
        content.truncate(read);
        Ok(content)
    }
}
