//! Files that are finished, as bytes that take no memory of this process.

use std::fs::File;

use bytes::Bytes;
use memmap2::{Advice, MmapOptions};

/// Fewer bytes are copied sooner than mapped.
const LEAST: usize = 1 << 20;

/// The first `len` bytes of a file that nobody changes any more; `None` if they are to be read instead.
///
/// A mapping can't answer an error, so all of it is read in here (Linux 5.14), where one is seen. SIGBUS then takes pages
/// that the system has let go of since, and a medium that has just stopped giving them.
pub fn map(file: &File, len: usize) -> Option<Bytes> {
    if len < LEAST || file.metadata().ok()?.len() < len as u64 {
        return None;
    }
    #[expect(unsafe_code, reason = "a mapping changes with its file")]
    // SAFETY: the file has so many bytes. It lies in the data folder, which this process has locked, and callers hand in
    // only what is never written to or cut again.
    let pages = unsafe { MmapOptions::new().len(len).map(file) }.ok()?;
    pages.advise(Advice::PopulateRead).ok()?;
    Some(Bytes::from_owner(pages))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn the_bytes_outlive_their_file_and_none_are_made_up() {
        let bytes: Vec<u8> = (0..LEAST + 5).map(|at| (at % 251) as u8).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        assert!(map(&file, bytes.len() + 1).is_none(), "the rest of the last page would be zeros");
        let mapped = map(&file, bytes.len()).unwrap();
        drop(file);
        assert!(mapped == bytes);
    }
}
