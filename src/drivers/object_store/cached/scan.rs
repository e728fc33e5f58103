//! Rebuilds the cache's state at startup from the sparse files in its directory.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::SystemTime;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ids::BlobId;
use nexus_kernel::util::cold::ColdSort;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::frames::Frames;
use crate::disk::page::page_bytes;

/// The granularity of holes in `dir`. A smaller write fills a whole page or block, and the zeros around it would pass
/// for cached content at the next start.
pub(super) fn hole_bytes(dir: &Path) -> u64 {
    fs::metadata(dir).map_or(0, |meta| meta.blksize()).max(page_bytes() as u64)
}

/// Returns the id, cached ranges and length of each blob in `dir`, least recently written first. Other files are
/// ignored.
pub(super) fn scan(dir: &Path, unit: u64) -> Result<Vec<(BlobId, Frames, u64)>> {
    let failed = |error: std::io::Error| Error::from_io(format!("read the cache {}", dir.display()), &error);
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name();
        let Some(id) =
            name.to_str().filter(|name| name.len() == 16).and_then(|name| u64::from_str_radix(name, 16).ok())
        else {
            continue;
        };
        let file = match OpenOptions::new().read(true).write(true).open(entry.path()) {
            Ok(file) => file,
            Err(error) => {
                tracing::warn!("cannot open {}, so the store is read instead: {error}", entry.path().display());
                continue;
            }
        };
        let meta = file.metadata().map_err(failed)?;
        if meta.len() == 0 {
            // A crash happened before the file was given the blob's length, so it would report a wrong one.
            fs::remove_file(entry.path()).map_err(failed)?;
            continue;
        }
        let frames = present(&file, meta.len(), unit).map_err(|errno| failed(errno.into()))?;
        found.push((meta.modified().unwrap_or(SystemTime::UNIX_EPOCH), (BlobId(id), frames, meta.len())));
    }
    found.cold_sort_by_key(|(modified, (id, ..))| (*modified, *id));
    Ok(found.into_iter().map(|(_, blob)| blob).collect())
}

/// The units that contain no hole.
fn present(file: &File, len: u64, unit: u64) -> rustix::io::Result<Frames> {
    let mut frames = Frames::new(len, unit);
    let mut at = 0;
    while at < len {
        let start = match seek(file, SeekFrom::Data(at)) {
            Ok(start) => start,
            Err(Errno::NXIO) => break,
            Err(errno) => return Err(errno),
        };
        let end = seek(file, SeekFrom::Hole(start))?.min(len);
        let last = if end == len { len.div_ceil(unit) } else { end / unit };
        frames.set(start.div_ceil(unit)..last, true);
        at = end;
    }
    Ok(frames)
}
