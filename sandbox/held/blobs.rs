//! [`Blobs`]: the content of one run's held files and of their bases, by digest.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_hostfs::parts::OrError;
use nexus_kernel::{Error, Result};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

/// The largest file that is parsed, or searched for secrets.
pub(crate) const MAX_PARSED_BYTES: u64 = 4 << 20;
pub(crate) const CHUNK_BYTES: usize = 128 << 10;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Blob {
    pub digest: String,
    pub size_bytes: u64,
}

impl Blob {
    pub(crate) fn of(content: &mut dyn Read) -> Result<Blob> {
        Blob::of_copy(content, &mut std::io::sink())
    }

    fn of_copy(content: &mut dyn Read, copy: &mut dyn Write) -> Result<Blob> {
        let mut hasher = Xxh3Default::new();
        let mut size_bytes = 0;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let len = content.read(&mut buffer).or_error()?;
            if len == 0 {
                return Ok(Blob { digest: format!("{:032x}", hasher.digest128()), size_bytes });
            }
            let chunk = buffer.get(..len).unwrap_or_default();
            hasher.update(chunk);
            copy.write_all(chunk).or_error()?;
            size_bytes += len as u64;
        }
    }
}

#[derive(Clone)]
pub(crate) struct Blobs {
    pub dir: PathBuf,
}

impl Blobs {
    /// Those in the folder of a run.
    pub(crate) fn of(home: &Path) -> Blobs {
        Blobs { dir: home.join("blobs") }
    }

    /// A blob is never replaced, so what was reviewed is what is applied, even if two digests collide.
    pub(crate) fn add(&self, content: &mut dyn Read) -> Result<Blob> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let partial = self.dir.join(format!("partial-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        let blob = Blob::of_copy(content, &mut File::create(&partial).or_error()?)?;
        let path = self.dir.join(&blob.digest);
        // A power cut may have left it short.
        if path.metadata().is_ok_and(|found| found.len() == blob.size_bytes) {
            fs::remove_file(partial).or_error()?;
        } else {
            fs::rename(partial, path).or_error()?;
        }
        Ok(blob)
    }

    pub(crate) fn add_bytes(&self, mut content: &[u8]) -> Result<Blob> {
        self.add(&mut content)
    }

    pub(crate) fn open(&self, blob: &Blob) -> Result<File> {
        File::open(self.dir.join(&blob.digest)).or_error()
    }

    pub(crate) fn read(&self, blob: &Blob) -> Result<Vec<u8>> {
        if blob.size_bytes > MAX_PARSED_BYTES {
            return Err(Error::FileTooLarge);
        }
        fs::read(self.dir.join(&blob.digest)).or_error()
    }

    /// Shares a blob of another run.
    pub(crate) fn take(&self, from: &Blobs, blob: &Blob) -> Result<()> {
        match fs::hard_link(from.dir.join(&blob.digest), self.dir.join(&blob.digest)).or_error() {
            Ok(()) | Err(Error::Exists) => Ok(()),
            Err(_) => self.add(&mut from.open(blob)?).map(drop),
        }
    }

    pub(crate) fn sync(&self, digests: &BTreeSet<&str>) -> Result<()> {
        for digest in digests {
            // After a power cut, a base may be missing.
            if let Ok(file) = File::open(self.dir.join(digest)) {
                file.sync_data().or_error()?;
            }
        }
        File::open(&self.dir).and_then(|dir| dir.sync_all()).or_error()
    }

    pub(crate) fn retain(&self, digests: &BTreeSet<&str>) -> Result<()> {
        for entry in fs::read_dir(&self.dir).or_error()?.flatten() {
            if !entry.file_name().to_str().is_some_and(|name| digests.contains(name)) {
                fs::remove_file(entry.path()).or_error()?;
            }
        }
        Ok(())
    }
}
