//! Stores that are folders of this machine: which may be one, and making it.

use std::fs::{self, DirBuilder};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::config::StoreLocation;
use crate::error::{Error, Result};
use crate::volume::stores::path::resolve_symlinks;

/// How the file `FORMAT` of a data folder begins, and the object `NEXUS` of a store.
const MARKS: [(&str, &str, &str); 2] = [
    ("FORMAT", "nexus volume format ", "the data folder of a volume"),
    ("NEXUS", "nexus volume in an object store", "another store"),
];

/// A folder that was made for a store; goes again with this value unless it is kept.
#[derive(Debug)]
pub(crate) struct Made(Option<PathBuf>);

impl Made {
    pub(crate) fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for Made {
    fn drop(&mut self) {
        if let Some(folder) = &self.0 {
            // Not if something is in it.
            let _ = fs::remove_dir(folder);
        }
    }
}

/// Sees that a folder can be a store of the volume in `data`, and makes it if only it itself is
/// missing. Other places need nothing.
pub(crate) fn prepare(place: &StoreLocation, data: &Path) -> Result<Made> {
    let Some(folder) = place.url.folder() else { return Ok(Made(None)) };
    let refused = |problem: String| Error::Setting { place: format!("store {}", place.url), problem };
    let real = resolve_symlinks(folder).map_err(|error| refused(error.to_string()))?;
    let data = resolve_symlinks(data).unwrap_or_else(|_| data.to_owned());
    if real.starts_with(&data) || data.starts_with(&real) {
        let problem = format!("it and the data folder {} must not lie in each other: choose another", data.display());
        return Err(refused(problem));
    }
    for above in real.ancestors() {
        for (file, begins, what) in MARKS {
            // The folder's own mark may be this volume's: who asks the store finds out.
            if (above != real || file != "NEXUS") && begins_with(&above.join(file), begins) {
                return Err(refused(format!("{} is {what}: choose a folder outside", above.display())));
            }
        }
    }
    if real.is_dir() {
        return Ok(Made(None));
    }
    DirBuilder::new().mode(0o700).create(&real).map_err(|error| refused(format!("it can't be made: {error}")))?;
    Ok(Made(Some(real)))
}

fn begins_with(path: &Path, text: &str) -> bool {
    let mut begin = vec![0; text.len()];
    let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut begin));
    read.is_ok() && begin == text.as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(folder: &Path) -> StoreLocation {
        let url = format!("file://{}", folder.display()).parse().unwrap();
        StoreLocation { coding: Default::default(), url, endpoint: None, region: None, credentials: None }
    }

    #[test]
    fn folders_that_can_be_no_store_are_refused() {
        let scratch = tempfile::tempdir().unwrap();
        let path = |name: &str| scratch.path().join(name);
        for folder in ["data", "other", "store", "free", "links"] {
            fs::create_dir(path(folder)).unwrap();
        }
        fs::write(path("other/FORMAT"), "nexus volume format 1\n").unwrap();
        fs::write(path("store/NEXUS"), "nexus volume in an object store, format 1\n").unwrap();
        std::os::unix::fs::symlink(path("data"), path("links/data")).unwrap();
        for (folder, says) in [
            ("data", "must not lie in each other"),
            ("data/x", "must not lie in each other"),
            ("links/data/x", "must not lie in each other"),
            ("other", "data folder of a volume"),
            ("other/x", "data folder of a volume"),
            ("store/x", "is another store"),
            ("nowhere/x", "make it"),
        ] {
            let problem = prepare(&place(&path(folder)), &path("data")).unwrap_err().to_string();
            assert!(problem.contains(says), "{folder}: {problem}");
        }
        assert!(prepare(&place(scratch.path()), &path("data")).is_err());
        assert!(prepare(&place(&path("store")), &path("data")).is_ok());
        drop(prepare(&place(&path("free/x")), &path("data")).unwrap());
        assert!(!path("free/x").exists());
        prepare(&place(&path("free/x")), &path("data")).unwrap().keep();
        assert!(path("free/x").is_dir());
    }
}
