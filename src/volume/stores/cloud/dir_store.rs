//! Validates and creates the directory of a `file://` store.

use std::fs::{self, DirBuilder};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nexus_errors::{CodedError, error};

use crate::config::StoreLocation;
use crate::error::{Error, Result};
use crate::volume::stores::path::resolve_symlinks;

/// Files that mark a data directory or a store: the name, the start of the content, and a description.
const MARKERS: [(&str, &str, &str); 2] = [
    ("FORMAT", "nexus volume format ", "the data directory of a volume"),
    ("NEXUS", "nexus volume in an object store", "another store"),
];

/// A directory that was created for a store. It is removed on drop unless it is kept.
#[derive(Debug)]
pub(crate) struct CreatedDir(Option<PathBuf>);

impl CreatedDir {
    pub(crate) fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for CreatedDir {
    fn drop(&mut self) {
        if let Some(dir) = &self.0 {
            // Fails, as intended, if the directory is not empty.
            let _ = fs::remove_dir(dir);
        }
    }
}

/// Checks that a directory can be a store of the volume in `data`, and creates it if its parent exists. Does nothing
/// for other kinds of store.
pub(crate) fn prepare(location: &StoreLocation, data: &Path) -> Result<CreatedDir> {
    let Some(dir) = location.url.folder() else { return Ok(CreatedDir(None)) };
    let refused = |why| Error::refused(format!("store {}", location.url), why);
    let real = resolve_symlinks(dir).map_err(|error| refused(error.into()))?;
    let data = resolve_symlinks(data).unwrap_or_else(|_| data.to_owned());
    if real.starts_with(&data) || data.starts_with(&real) {
        let problem = error!(InvalidInput, "it and the data directory {} must not contain each other", data.display())
            .hint("choose another");
        return Err(refused(problem));
    }
    for ancestor in real.ancestors() {
        for (file, begins, what) in MARKERS {
            // The directory's own marker may be this volume's. The caller's ownership check decides that.
            if (ancestor != real || file != "NEXUS") && begins_with(&ancestor.join(file), begins) {
                return Err(refused(
                    error!(InvalidInput, "{} is {what}", ancestor.display()).hint("choose a directory outside it"),
                ));
            }
        }
    }
    if real.is_dir() {
        return Ok(CreatedDir(None));
    }
    DirBuilder::new()
        .mode(0o700)
        .create(&real)
        .map_err(|error| refused(CodedError::from(error).context("it can't be created")))?;
    Ok(CreatedDir(Some(real)))
}

fn begins_with(path: &Path, text: &str) -> bool {
    let mut begin = vec![0; text.len()];
    let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut begin));
    read.is_ok() && begin == text.as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(dir: &Path) -> StoreLocation {
        let url = format!("file://{}", dir.display()).parse().unwrap();
        StoreLocation { coding: Default::default(), url, endpoint: None, region: None, credentials: None }
    }

    #[test]
    fn unsuitable_directories_are_refused() {
        let scratch = tempfile::tempdir().unwrap();
        let path = |name: &str| scratch.path().join(name);
        for dir in ["data", "other", "store", "free", "links"] {
            fs::create_dir(path(dir)).unwrap();
        }
        fs::write(path("other/FORMAT"), "nexus volume format 1\n").unwrap();
        fs::write(path("store/NEXUS"), "nexus volume in an object store, format 1\n").unwrap();
        std::os::unix::fs::symlink(path("data"), path("links/data")).unwrap();
        for (dir, message) in [
            ("data", "must not contain each other"),
            ("data/x", "must not contain each other"),
            ("links/data/x", "must not contain each other"),
            ("other", "data directory of a volume"),
            ("other/x", "data directory of a volume"),
            ("store/x", "is another store"),
            ("nowhere/x", "create it"),
        ] {
            let problem = prepare(&location(&path(dir)), &path("data")).unwrap_err().to_string();
            assert!(problem.contains(message), "{dir}: {problem}");
        }
        assert!(prepare(&location(scratch.path()), &path("data")).is_err());
        assert!(prepare(&location(&path("store")), &path("data")).is_ok());
        drop(prepare(&location(&path("free/x")), &path("data")).unwrap());
        assert!(!path("free/x").exists());
        prepare(&location(&path("free/x")), &path("data")).unwrap().keep();
        assert!(path("free/x").is_dir());
    }
}
