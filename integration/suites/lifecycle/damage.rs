//! Finds content in the files of a member by its bytes, and damages it. It knows no format, only the directories.

use std::fs::{self, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use nexus_harness::failure::Check;

use super::members::Members;

/// Where a member keeps content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// What it wrote, and has not sealed yet.
    Segment,
    /// What it wrote and sealed, in its data directory or its store.
    Blob,
    /// What others wrote.
    Replica,
}

impl Place {
    pub const ALL: [Place; 3] = [Place::Segment, Place::Blob, Place::Replica];

    fn directory(self, members: &Members, number: usize) -> Check<PathBuf> {
        let data = members.at(number)?.mount.data();
        Ok(match self {
            Place::Segment => data.join("segments"),
            Place::Blob => members.store_of(number).unwrap_or(data).join("blobs"),
            Place::Replica => data.join("mirror"),
        })
    }
}

/// A position in one of a member's files.
#[derive(Debug)]
pub struct Spot {
    file: PathBuf,
    offset: u64,
}

/// Finds the files that have `sample`. The daemon may remove files meanwhile.
pub fn find(members: &Members, number: usize, place: Place, sample: &[u8]) -> Check<Vec<Spot>> {
    let mut spots = Vec::new();
    let mut paths = vec![place.directory(members, number)?];
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            paths.extend(entries.flatten().map(|entry| entry.path()));
            continue;
        }
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            read => read?,
        };
        if let Some(offset) = memchr::memmem::find(&bytes, sample) {
            spots.push(Spot { file: path, offset: offset as u64 });
        }
    }
    Ok(spots)
}

impl Spot {
    pub fn file_name(&self) -> String {
        self.file.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Inverts the byte. Returns `false` if the daemon has moved the file since it was found.
    pub fn flip(&self) -> Check<bool> {
        let file = match OpenOptions::new().read(true).write(true).open(&self.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let mut byte = [0];
        file.read_exact_at(&mut byte, self.offset)?;
        file.write_all_at(&byte.map(|byte| !byte), self.offset)?;
        file.sync_data()?;
        println!("        flipped byte {} of {}", self.offset, self.file.display());
        Ok(true)
    }
}
