//! Maps immutable files, so that their bytes need no heap memory.

use std::fs::File;

use bytes::Bytes;
use memmap2::{Advice, MmapOptions};

/// Below this size, copying is faster than mapping.
const MIN_MAPPED_BYTES: usize = 1 << 20;

/// Maps the first `len` bytes of an immutable file. Returns `None` if the caller should read them instead.
///
/// A mapping cannot return an error, so all pages are populated here (Linux 5.14), where an error is reported. SIGBUS
/// is then only possible if a page is evicted and the device fails before it is read again.
pub(crate) fn map(file: &File, len: usize) -> Option<Bytes> {
    if len < MIN_MAPPED_BYTES || file.metadata().ok()?.len() < len as u64 {
        return None;
    }
    #[expect(unsafe_code, reason = "a mapping changes with its file")]
    // SAFETY: the file is at least `len` bytes long. It is in the data directory, which this process has locked, and
    // callers only pass files that are never written or truncated again.
    let pages = unsafe { MmapOptions::new().len(len).map(file) }.ok()?;
    pages.advise(Advice::PopulateRead).ok()?;
    Some(Bytes::from_owner(pages))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_mapping_outlives_its_file_and_never_exceeds_it() {
        let bytes: Vec<u8> = (0..MIN_MAPPED_BYTES + 5).map(|at| (at % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        assert!(map(&file, bytes.len() + 1).is_none(), "the rest of the last page would be zeros");
        let mapped = map(&file, bytes.len()).unwrap();
        drop(file);
        assert!(mapped == bytes);
    }
}
