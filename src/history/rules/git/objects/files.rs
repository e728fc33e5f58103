//! [`GitFiles`]: where a repository's objects are read from, in a volume or elsewhere.

use std::cell::RefCell;

use nexus_kernel::{Error, Ino, Result};

use crate::rules::Files;

/// The files of a git directory. Paths start there, and no symbolic link is followed.
pub(crate) struct GitFiles<'a> {
    files: &'a dyn Files,
    paths: RefCell<Vec<Vec<u8>>>,
}

impl<'a> GitFiles<'a> {
    pub(super) fn new(files: &'a dyn Files) -> GitFiles<'a> {
        GitFiles { files, paths: RefCell::default() }
    }

    /// Returns the number by which a regular file is read, if there is one.
    pub(super) fn find(&self, path: &[u8]) -> Result<Option<Ino>> {
        if self.files.size_of(path)?.is_none() {
            return Ok(None);
        }
        let mut paths = self.paths.borrow_mut();
        paths.push(path.to_vec());
        Ok(Some(Ino(paths.len() as u64 - 1)))
    }

    /// Returns the names in a directory, or none if it is missing.
    pub(super) fn names(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        self.files.names_in(dir)
    }

    /// Returns `len` bytes of a file, or fewer at its end.
    pub(super) fn read(&self, file: Ino, offset: u64, len: usize) -> Result<Vec<u8>> {
        self.files.read_at(self.paths.borrow().get(file.0 as usize).ok_or(Error::NotFound)?, offset, len as u64)
    }
}
