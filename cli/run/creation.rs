//! [`Creation`]: a file or directory that is created before a sandbox starts, unless it exists.
//!
//! A sandbox can show, hide or protect only what exists.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;

use nexus_errors::{CodedResult, Context};

#[derive(Clone, Debug)]
pub(crate) struct Creation {
    pub path: PathBuf,
    pub is_dir: bool,
    /// The most permissions that it and its new parents get.
    mode: u32,
    is_optional: bool,
    is_exclusive: bool,
}

impl Creation {
    pub(crate) fn dir(path: PathBuf) -> Creation {
        Creation { path, is_dir: true, mode: 0o777, is_optional: false, is_exclusive: false }
    }

    pub(crate) fn file(path: PathBuf) -> Creation {
        Creation { is_dir: false, ..Creation::dir(path) }
    }

    /// Keeps other users out of it.
    pub(crate) fn private(self) -> Creation {
        Creation { mode: 0o700, ..self }
    }

    /// Creates no file through a dangling link, which an earlier command may have left.
    pub(crate) fn exclusive(self) -> Creation {
        Creation { is_exclusive: true, ..self }
    }

    /// Lets the run go on if it cannot be created.
    pub(crate) fn optional(self) -> Creation {
        Creation { is_optional: true, ..self }
    }

    pub(crate) fn carry_out(&self) -> CodedResult<()> {
        match self.create() {
            Err(_) if self.is_optional => Ok(()),
            result => result.with_context(|| format!("cannot create {}", self.path.display())),
        }
    }

    fn create(&self) -> io::Result<()> {
        let dir = if self.is_dir { &self.path } else { self.path.parent().unwrap_or(&self.path) };
        DirBuilder::new().recursive(true).mode(self.mode).create(dir)?;
        if !self.path.exists() {
            File::options()
                .append(true)
                .create(true)
                .create_new(self.is_exclusive)
                .mode(self.mode & 0o666)
                .open(&self.path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exclusive_creation_stops_at_a_dangling_link() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("target", dir.path().join("link")).unwrap();
        let creation = Creation::file(dir.path().join("link"));
        creation.clone().exclusive().carry_out().unwrap_err();
        assert!(!dir.path().join("target").exists());
        creation.carry_out().unwrap();
        assert!(dir.path().join("target").exists());
    }
}
