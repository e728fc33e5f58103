//! Paths of the content store's files. Blob ids appear in names as 16 lower-case hex digits.

use std::path::{Path, PathBuf};

use nexus_kernel::ports::disk::{Disk, replace_on_disk};
use nexus_kernel::{BlobId, Result};

/// The directories of a content store.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// Unsealed segments, the blob id counter and the list of damaged ranges.
    pub segments: PathBuf,
    /// Checksums of segments and sealed blobs, and the list of defects.
    pub sums: PathBuf,
    /// Placeholders for the space that fallocate(2) has reserved.
    pub reserved: PathBuf,
    /// This node's versions of content that has no checksum and differs from its copies.
    pub diverged: PathBuf,
}

impl Layout {
    /// The layout of the content store in `dir`.
    pub(crate) fn new(dir: &Path) -> Layout {
        Layout {
            segments: dir.join("segments"),
            sums: dir.join("sums"),
            reserved: dir.join("reserved"),
            diverged: dir.join("diverged"),
        }
    }

    /// A segment's file.
    pub(crate) fn segment(&self, id: BlobId) -> PathBuf {
        self.segments.join(format!("{:016x}.seg", id.0))
    }

    /// The directory above the nested checksum files.
    pub(crate) fn nested_sums(&self) -> PathBuf {
        self.sums.join("sealed")
    }

    /// The directory for a blob's nested checksum file.
    pub(crate) fn nested_sums_of(&self, id: BlobId) -> PathBuf {
        self.nested_sums().join(format!("{:02x}", id.0 as u8))
    }

    /// The checksum file of a sealed blob, if it is nested.
    pub(crate) fn nested_sum(&self, id: BlobId) -> PathBuf {
        self.nested_sums_of(id).join(format!("{:016x}.sum", id.0))
    }

    /// The checksum file of a sealed blob, unless it is nested.
    pub(crate) fn sum(&self, id: BlobId) -> PathBuf {
        self.sums.join(format!("{:016x}.sum", id.0))
    }

    /// The temporary file used to replace a blob's checksum file.
    pub(crate) fn sum_new(&self, id: BlobId) -> PathBuf {
        self.sums.join(format!("{:016x}.new", id.0))
    }

    /// The checksum log of a segment.
    pub(crate) fn sum_log(&self, id: BlobId) -> PathBuf {
        self.sums.join(format!("{:016x}.log", id.0))
    }

    /// The list of defects.
    pub(crate) fn defects(&self) -> PathBuf {
        self.sums.join("defects")
    }

    /// The blob id counter's file.
    pub(crate) fn counter(&self) -> PathBuf {
        self.segments.join("counter")
    }

    /// The list of damaged ranges.
    pub(crate) fn damaged(&self) -> PathBuf {
        self.segments.join("damaged")
    }
}

/// Atomically and durably replaces the contents of `path`, using `<path>.new` as a temporary file.
pub(crate) fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> Result<()> {
    let new = path.with_extension("new");
    replace_on_disk(disk, path, &new, || {
        let file = disk.create(&new)?;
        file.write_at(bytes, 0)?;
        file.sync_data()
    })?;
    path.parent().map_or(Ok(()), |directory| disk.sync_dir(directory))
}

/// Parses a file name of the form `<16 hex digits><suffix>`. Returns `None` for any other name.
pub(crate) fn parse_name(name: &str, suffix: &str) -> Option<BlobId> {
    let digits = name.strip_suffix(suffix)?;
    let lower = digits.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if digits.len() != 16 || !lower {
        return None;
    }
    u64::from_str_radix(digits, 16).ok().map(BlobId).filter(|id| id.is_some())
}

#[cfg(test)]
mod tests {
    use nexus_drivers::disk::SimDisk;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_replacement_removes_a_leftover_and_survives_a_power_cut() {
        let disk = SimDisk::new();
        let path = Path::new("/d/counter");
        disk.create_dir_all(Path::new("/d")).unwrap();
        replace_file(&disk, path, b"old").unwrap();
        disk.create(Path::new("/d/counter.new")).unwrap().write_at(b"leftover", 0).unwrap();
        replace_file(&disk, path, b"new").unwrap();
        let disk = disk.power_cut(1);
        assert_eq!(disk.list(Path::new("/d")).unwrap(), [("counter".to_owned(), 3)]);
        assert_eq!(disk.open(path).unwrap().read_new(3, 0).unwrap(), b"new");
    }

    #[test]
    fn names_round_trip_and_others_are_rejected() {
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

    proptest! {
        #![proptest_config(crate::tests::random::proptest_config())]

        #[test]
        fn only_canonical_names_are_parsed(name in "[0-9a-fA-F+é]{14,17}\\.(seg|sum)|[0-9a-f]{16}\\.seg") {
            if let Some(id) = parse_name(&name, ".seg") {
                prop_assert!(Layout::new(Path::new("/d")).segment(id).ends_with(&name));
            }
        }
    }
}
