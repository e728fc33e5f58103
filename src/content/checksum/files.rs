//! [`ChecksumFiles`]: where the checksum files of sealed blobs are.
//!
//! A volume keeps its first few thousand in `sums/`. Further ones go into the 256 directories `sums/sealed/<xx>/`, by the
//! last byte of the blob's id. A file stays where it was written, so a volume of an earlier release needs no conversion.
//! Such a release would miss the nested files, and has to be locked out before the first one is written.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::{BlobId, Error, Result};

use crate::layout::{Layout, parse_name};

/// When a content store begins to nest its checksum files.
pub struct Nesting {
    /// The most files in `sums/` itself.
    pub flat_files: usize,
    /// Durably locks out the releases that do not know nested files.
    pub prepare: Box<dyn Fn() -> Result<()> + Send + Sync>,
}

pub(crate) struct ChecksumFiles {
    disk: Arc<dyn Disk>,
    layout: Layout,
    nesting: OnceLock<Nesting>,
    is_nested: AtomicBool,
    /// The number of checksum files in `sums/` itself, until they are nested.
    flat_files: AtomicUsize,
}

impl ChecksumFiles {
    pub(super) fn open(disk: Arc<dyn Disk>, layout: Layout) -> Result<ChecksumFiles> {
        let is_nested = has_nested(&*disk, &layout)?;
        let flat_files = AtomicUsize::new(if is_nested { 0 } else { list_in(&*disk, &layout.sums)?.len() });
        Ok(ChecksumFiles { disk, layout, nesting: OnceLock::new(), is_nested: AtomicBool::new(is_nested), flat_files })
    }

    pub(super) fn allow_nesting(&self, nesting: Nesting) {
        self.nesting.get_or_init(|| nesting);
    }

    /// Opens a blob's checksum file.
    pub(super) fn open_file(&self, blob: BlobId) -> Result<Arc<dyn DiskFile>> {
        match self.disk.open(&self.layout.sum(blob)) {
            Err(Error::NotFound) if self.is_nested() => self.disk.open(&self.layout.nested_sum(blob)),
            opened => opened,
        }
    }

    /// Returns the path at which a blob's checksum file is to be written. Its directory exists.
    pub(super) fn path_for(&self, blob: BlobId) -> Result<PathBuf> {
        let flat = self.layout.sum(blob);
        match self.disk.open(&flat) {
            Err(Error::NotFound) => {}
            opened => return opened.map(|_| flat),
        }
        if !self.is_nested() {
            let count = self.flat_files.fetch_add(1, Ordering::Relaxed);
            let Some(nesting) = self.nesting.get().filter(|nesting| count >= nesting.flat_files) else {
                return Ok(flat);
            };
            (nesting.prepare)()?;
            self.is_nested.store(true, Ordering::Release);
        }
        self.disk.create_dir_all(&self.layout.nested_sums_of(blob))?;
        Ok(self.layout.nested_sum(blob))
    }

    /// Deletes a blob's checksum file, if it has one.
    pub(super) fn remove(&self, blob: BlobId) -> Result<()> {
        match self.disk.remove(&self.layout.sum(blob)) {
            Ok(()) => {
                let _ = self.flat_files.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1));
                Ok(())
            }
            Err(Error::NotFound) if self.is_nested() => match self.disk.remove(&self.layout.nested_sum(blob)) {
                Err(Error::NotFound) => Ok(()),
                removed => removed,
            },
            Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Lists the blobs that have a checksum file.
    pub(crate) fn list(&self) -> Result<Vec<BlobId>> {
        list(&*self.disk, &self.layout)
    }

    fn is_nested(&self) -> bool {
        self.is_nested.load(Ordering::Acquire)
    }
}

/// Lists the blobs that have a checksum file in a content store that need not be open.
pub(crate) fn list(disk: &dyn Disk, layout: &Layout) -> Result<Vec<BlobId>> {
    let mut blobs = list_in(disk, &layout.sums)?;
    if has_nested(disk, layout)? {
        for last_byte in 0..=u8::MAX {
            blobs.extend(list_in(disk, &layout.nested_sums_of(BlobId(last_byte.into())))?);
        }
    }
    Ok(blobs)
}

fn has_nested(disk: &dyn Disk, layout: &Layout) -> Result<bool> {
    match disk.list(&layout.nested_sums()) {
        Err(Error::NotFound) => Ok(false),
        listed => listed.map(|_| true),
    }
}

fn list_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<BlobId>> {
    match disk.list(dir) {
        Err(Error::NotFound) => Ok(Vec::new()),
        listed => Ok(listed?.iter().filter_map(|(name, _)| parse_name(name, ".sum")).collect()),
    }
}
