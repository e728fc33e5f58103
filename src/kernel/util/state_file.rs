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
