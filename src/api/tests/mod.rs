//! Tests of the path API on real volumes. The `remote` suite tests it against a server.

mod faulty;
mod files;
mod history;
mod model;
#[cfg(feature = "services")]
mod principals;

use std::io;

use rustix::io::Errno;
use tempfile::TempDir;

use crate::Fs;

/// A new volume. The directory comes first, so that a binding drops it last.
fn volume() -> (TempDir, Fs) {
    let dir = tempfile::tempdir().unwrap();
    let fs = Fs::open(dir.path()).unwrap();
    (dir, fs)
}

#[track_caller]
fn errno<T: std::fmt::Debug>(result: io::Result<T>) -> Errno {
    Errno::from_io_error(&result.unwrap_err()).unwrap()
}

#[track_caller]
fn kind<T: std::fmt::Debug>(result: io::Result<T>) -> io::ErrorKind {
    result.unwrap_err().kind()
}

fn names(fs: &Fs, dir: &str) -> Vec<String> {
    let mut names: Vec<_> = fs.read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    names.into_iter().map(|name| name.into_string().unwrap()).collect()
}
