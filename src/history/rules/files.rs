//! [`Files`] and [`Draft`]: how the rules read a state of a directory, and how they edit the planned one.

use std::collections::{BTreeMap, BTreeSet};

use nexus_kernel::model::{FileKind, Inode};
use nexus_kernel::{Error, Result, Timestamp};

use super::path;

/// The size of the largest file that is compared and merged line by line.
pub const MAX_TEXT_BYTES: u64 = 8 << 20;

/// What the rules need to know of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileStat {
    pub kind: FileKind,
    pub size_bytes: u64,
    pub mtime: Timestamp,
}

impl From<Inode> for FileStat {
    fn from(inode: Inode) -> FileStat {
        FileStat { kind: inode.kind, size_bytes: inode.size, mtime: inode.mtime }
    }
}

/// One state of a directory. Paths start there, and implementors follow no symbolic link.
pub trait Files {
    /// Describes the file at a path, if there is one.
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>>;
    /// Returns the names in a directory, or none if there is no such directory.
    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>>;
    /// Returns `len` bytes of a regular file, or fewer at its end.
    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>>;

    fn exists(&self, path: &[u8]) -> Result<bool> {
        Ok(self.stat(path)?.is_some())
    }

    fn is_dir(&self, path: &[u8]) -> Result<bool> {
        Ok(self.stat(path)?.is_some_and(|stat| stat.kind == FileKind::Directory))
    }

    /// Returns the size of the regular file at a path, if there is one.
    fn size_of(&self, path: &[u8]) -> Result<Option<u64>> {
        Ok(self.stat(path)?.filter(|stat| stat.kind == FileKind::Regular).map(|stat| stat.size_bytes))
    }

    /// Whether both trees have a regular file at a path, with the same content.
    fn has_same_file(&self, other: &dyn Files, path: &[u8]) -> Result<bool> {
        const CHUNK_BYTES: u64 = 1 << 20;
        let Some(size_bytes) = self.size_of(path)? else { return Ok(false) };
        if other.size_of(path)? != Some(size_bytes) {
            return Ok(false);
        }
        for offset in (0..size_bytes).step_by(CHUNK_BYTES as usize) {
            if self.read_at(path, offset, CHUNK_BYTES)? != other.read_at(path, offset, CHUNK_BYTES)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the paths of a directory's entries.
    fn paths_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        Ok(self.names_in(dir)?.iter().map(|name| path::join(dir, name)).collect())
    }

    /// Returns the content of the regular file at a path, if there is one. Fails if it exceeds `max_bytes`.
    fn content(&self, path: &[u8], max_bytes: u64) -> Result<Option<Vec<u8>>> {
        match self.size_of(path)? {
            Some(size_bytes) if size_bytes > max_bytes => Err(Error::FileTooLarge),
            Some(size_bytes) => self.read_at(path, 0, size_bytes).map(Some),
            None => Ok(None),
        }
    }
}

/// The planned result so far. Reads show the edits, and none of them reaches the user's files yet.
pub trait Draft: Files {
    /// Creates or replaces a regular file, with the directories that are missing. Returns `false` if a directory is in
    /// its place, or a file in that of a directory.
    fn put(&self, path: &[u8], content: &[u8]) -> Result<bool>;
    /// Removes a file or an empty directory. Returns whether there was one.
    fn remove(&self, path: &[u8]) -> Result<bool>;
}

/// The files below one directory of other [`Files`].
#[derive(Clone, Copy)]
pub struct Subtree<'a> {
    pub files: &'a dyn Files,
    pub dir: &'a [u8],
}

impl Files for Subtree<'_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        self.files.stat(&path::join(self.dir, path))
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        self.files.names_in(&path::join(self.dir, dir))
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.files.read_at(&path::join(self.dir, path), offset, len)
    }
}

/// Other [`Files`], without some entries.
pub(crate) struct Without<'a> {
    pub files: &'a dyn Files,
    pub removed: &'a BTreeSet<Vec<u8>>,
}

impl Files for Without<'_> {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        if self.removed.contains(path) { Ok(None) } else { self.files.stat(path) }
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let mut names = self.files.names_in(dir)?;
        names.retain(|name| !self.removed.contains(&path::join(dir, name)));
        Ok(names)
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        self.files.read_at(path, offset, len)
    }
}

/// Regular files in memory, by path. The directories above them are implied.
#[derive(Clone, Default)]
pub struct MemoryFiles(pub BTreeMap<Vec<u8>, Vec<u8>>);

impl Files for MemoryFiles {
    fn stat(&self, path: &[u8]) -> Result<Option<FileStat>> {
        let stat = |kind, len: usize| FileStat { kind, size_bytes: len as u64, mtime: Timestamp::default() };
        Ok(match self.0.get(path) {
            Some(content) => Some(stat(FileKind::Regular, content.len())),
            None => path::entries_below(&self.0, path).next().map(|_| stat(FileKind::Directory, 0)),
        })
    }

    fn names_in(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let mut names = BTreeSet::new();
        for (path, _) in path::entries_below(&self.0, dir) {
            names.extend(path::below(path, dir).and_then(|rest| path::names(rest).next()));
        }
        Ok(names.into_iter().map(<[u8]>::to_vec).collect())
    }

    fn read_at(&self, path: &[u8], offset: u64, len: u64) -> Result<Vec<u8>> {
        let rest = self.0.get(path).ok_or(Error::NotFound)?.get(offset as usize..).unwrap_or_default();
        Ok(rest.get(..len as usize).unwrap_or(rest).to_vec())
    }
}
