//! [`Side`]: the two file systems that `cp` copies between, and how it reads them.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nexus::Fs;

use super::common::PREFIX;

/// Where a path is.
#[derive(Clone, Copy)]
pub(crate) enum Side<'a> {
    Local,
    Nexus(&'a Fs),
}

impl Side<'_> {
    /// A path as the user would write it.
    pub(super) fn show(self, path: &Path) -> OsString {
        [if let Side::Local = self { "" } else { PREFIX }.as_ref(), path.as_os_str()].into_iter().collect()
    }

    /// The `st_mode` of a file.
    pub(super) fn mode(self, path: &Path, follow: bool) -> io::Result<u32> {
        Ok(match (self, follow) {
            (Side::Local, true) => std::fs::metadata(path)?.mode(),
            (Side::Local, false) => std::fs::symlink_metadata(path)?.mode(),
            (Side::Nexus(fs), true) => fs.metadata(path)?.mode(),
            (Side::Nexus(fs), false) => fs.symlink_metadata(path)?.mode(),
        })
    }

    /// The names in a directory. [`Fs::read_dir`] ensures that each is a single component other than `.` and `..`.
    pub(super) fn list(self, dir: &Path) -> io::Result<Vec<OsString>> {
        match self {
            Side::Local => std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect(),
            Side::Nexus(fs) => fs.read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect(),
        }
    }

    pub(super) fn read_link(self, path: &Path) -> io::Result<PathBuf> {
        match self {
            Side::Local => std::fs::read_link(path),
            Side::Nexus(fs) => fs.read_link(path),
        }
    }

    pub(super) fn open(self, path: &Path) -> io::Result<Box<dyn Read>> {
        Ok(match self {
            Side::Local => Box::new(std::fs::File::open(path)?),
            Side::Nexus(fs) => Box::new(nexus::File::open(fs, path)?),
        })
    }
}
