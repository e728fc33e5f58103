//! [`GitFiles`]: where a repository's objects are read from, in a volume or elsewhere.

use nexus_kernel::model::FileKind;
use nexus_kernel::{Ino, Result};

use crate::changes::view::View;

/// The files of a git directory. Paths start there, and no symbolic link is followed.
pub trait GitFiles {
    /// Returns the number by which a regular file is read, if there is one.
    fn find(&self, path: &[u8]) -> Result<Option<Ino>>;
    /// Returns the names in a directory, or none if it is missing.
    fn names(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>>;
    /// Returns `len` bytes of a file, or fewer at its end.
    fn read(&self, file: Ino, offset: u64, len: usize) -> Result<Vec<u8>>;
}

pub struct InView<'a> {
    pub view: &'a View,
    pub git_dir: Ino,
}

impl GitFiles for InView<'_> {
    fn find(&self, path: &[u8]) -> Result<Option<Ino>> {
        Ok(self.view.find(self.git_dir, path)?.filter(|file| file.inode.kind == FileKind::Regular).map(|file| file.ino))
    }

    fn names(&self, dir: &[u8]) -> Result<Vec<Vec<u8>>> {
        let entries = self.view.find(self.git_dir, dir)?.map(|dir| self.view.list(dir.ino)).transpose()?;
        Ok(entries.into_iter().flatten().map(|entry| entry.name.to_vec()).collect())
    }

    fn read(&self, file: Ino, offset: u64, len: usize) -> Result<Vec<u8>> {
        self.view.read(file, offset, len as u64)
    }
}
