//! Names of the store's own files. Numbers in names are 16 lower-case hex digits.

use std::path::{Path, PathBuf};

use nexus_kernel::disk::Disk;
use nexus_kernel::{BlobId, Error, Result};

/// Where a store's files are.
#[derive(Clone, Debug)]
pub struct Layout {
    /// Open and closed segments, and the counter's file.
    pub segments: PathBuf,
    /// Checksums of sealed blobs.
    pub sums: PathBuf,
    /// Placeholders for the space that fallocate(2) has reserved.
    pub reserved: PathBuf,
}

impl Layout {
    /// The files of the store in `dir`.
    pub fn new(dir: &Path) -> Layout {
        Layout { segments: dir.join("segments"), sums: dir.join("sums"), reserved: dir.join("reserved") }
    }

    /// A segment's file.
    pub fn segment(&self, id: BlobId) -> PathBuf {
        self.segments.join(format!("{:016x}.seg", id.0))
    }

    /// The checksums of a sealed blob.
    pub fn sum(&self, id: BlobId) -> PathBuf {
        self.sums.join(format!("{:016x}.sum", id.0))
    }

    /// The same while they are being replaced.
    pub fn sum_new(&self, id: BlobId) -> PathBuf {
        self.sums.join(format!("{:016x}.new", id.0))
    }

    /// The counter's file.
    pub fn counter(&self) -> PathBuf {
        self.segments.join("counter")
    }

    /// The list of what is damaged.
    pub fn damaged(&self) -> PathBuf {
        self.segments.join("damaged")
    }
}

/// Puts a file with these bytes in place of the one at `path`, durably and in one step; `<path>.new` is there meanwhile.
pub fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<()> {
    let new = path.with_extension("new");
    match disk.remove(&new) {
        Ok(()) | Err(Error::NotFound) => {}
        Err(error) => return Err(error),
    }
    let file = disk.create(&new)?;
    file.write_at(bytes, 0)?;
    file.sync_data()?;
    disk.rename(&new, path)?;
    path.parent().map_or(Ok(()), |folder| disk.sync_dir(folder))
}

/// The blob that a file `<16 hex><suffix>` belongs to; `None` for any other name.
pub fn parse_name(name: &str, suffix: &str) -> Option<BlobId> {
    let digits = name.strip_suffix(suffix)?;
    let lower = digits.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if digits.len() != 16 || !lower {
        return None;
    }
    u64::from_str_radix(digits, 16).ok().map(BlobId).filter(|id| id.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_others_are_refused() {
        let layout = Layout::new(Path::new("/d"));
        let id = BlobId::new(0xabcdef, 42);
        let path = layout.segment(id);
        assert_eq!(parse_name(path.file_name().unwrap().to_str().unwrap(), ".seg"), Some(id));
        for bad in [
            "",
            ".seg",
            "0.seg",
            "ABCDEF000000002a.seg",
            "abcdef000000002a.sum",
            "+bcdef000000002a.seg",
            "0000000000000000.seg",
        ] {
            assert_eq!(parse_name(bad, ".seg"), None, "{bad}");
        }
    }
}
