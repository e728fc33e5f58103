//! Reads the small files in which a daemon keeps its state.
//!
//! Only a missing file is absent. One that cannot be read or parsed is an error, because its caller would otherwise delete
//! or overwrite what the file describes.

use std::fmt::Display;
use std::path::Path;
use std::{fs, io};

use super::text::printable;

/// Reads and parses a file, or returns `None` if it does not exist. An error names the file.
pub fn read<T, E: Display>(path: &Path, parse: impl FnOnce(&[u8]) -> Result<T, E>) -> io::Result<Option<T>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", printable(path)))),
    };
    match parse(&bytes) {
        Ok(value) => Ok(Some(value)),
        Err(error) => {
            let message = format!("{} is damaged: {}", printable(path), printable(&error.to_string()));
            Err(io::Error::new(io::ErrorKind::InvalidData, message))
        }
    }
}

/// Returns the names in a directory of such files, or none if it does not exist. An error names the directory.
pub fn list(dir: &Path) -> io::Result<Vec<String>> {
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    match fs::read_dir(dir).and_then(|entries| entries.map(name).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", printable(dir)))),
        names => names,
    }
}

/// Reads a file of text as [`read`] does. `parse` returns `None` if the text is malformed.
pub fn read_text<T>(path: &Path, parse: impl FnOnce(&str) -> Option<T>) -> io::Result<Option<T>> {
    read(path, |bytes| str::from_utf8(bytes).ok().and_then(parse).ok_or("its text is malformed"))
}
