//! [`Contents`]: the files that the holder of a delegation has prefetched, or written itself. Builds read those back at
//! once, and each would cost a round trip.

use std::collections::{HashMap, VecDeque};

use nexus_kernel::FileId;

/// A larger file is read from the server, where prefetching hides the distance.
const MAX_FILE_BYTES: usize = 8 << 20;
/// Beyond this, the files that were begun first are dropped.
const MAX_TOTAL_BYTES: usize = 128 << 20;

#[derive(Default)]
pub(crate) struct Contents {
    /// Whole files.
    files: HashMap<FileId, Vec<u8>>,
    /// Oldest first. It may have files that have been dropped since.
    order: VecDeque<FileId>,
    total_bytes: usize,
}

impl Contents {
    pub(super) fn get(&self, file: FileId) -> Option<&[u8]> {
        self.files.get(&file).map(Vec::as_slice)
    }

    /// Follows a write to a file that had `old_size` bytes.
    pub(super) fn write(&mut self, file: FileId, old_size: u64, offset: u64, data: &[u8]) {
        // Only a file that is followed from size 0 is known whole. Writes to other files that are not kept do nothing.
        if old_size == 0 && self.files.get(&file).is_none_or(|content| !content.is_empty()) {
            self.remove(file);
            self.files.insert(file, Vec::new());
            self.order.push_back(file);
        }
        let end = offset.saturating_add(data.len() as u64);
        self.resize(file, old_size.max(end));
        if let Some(range) =
            self.files.get_mut(&file).and_then(|content| content.get_mut(offset as usize..end as usize))
        {
            range.copy_from_slice(data);
        }
    }

    /// Follows a change of a file's size.
    pub(super) fn resize(&mut self, file: FileId, size: u64) {
        match self.files.get_mut(&file) {
            Some(content) if size <= MAX_FILE_BYTES as u64 => {
                self.total_bytes -= content.capacity();
                content.resize(size as usize, 0);
                self.total_bytes += content.capacity();
            }
            _ => self.remove(file),
        }
        while self.total_bytes > MAX_TOTAL_BYTES
            && let Some(oldest) = self.order.pop_front()
        {
            self.remove(oldest);
        }
        if self.order.len() > 2 * self.files.len() {
            let mut seen = std::collections::HashSet::new();
            self.order.retain(|file| self.files.contains_key(file) && seen.insert(*file));
        }
    }

    pub(super) fn remove(&mut self, file: FileId) {
        self.total_bytes -= self.files.remove(&file).map_or(0, |content| content.capacity());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_files_are_kept_and_the_oldest_make_room() {
        let mut contents = Contents::default();
        contents.write(FileId(1), 5, 5, b"rest");
        contents.write(FileId(2), 0, 2, b"ab");
        contents.write(FileId(2), 4, 0, b"c");
        assert_eq!([contents.get(FileId(1)), contents.get(FileId(2))], [None, Some(&b"c\0ab"[..])]);
        contents.write(FileId(3), 0, MAX_FILE_BYTES as u64, b"x");
        assert_eq!(contents.get(FileId(3)), None);
        (10..30).for_each(|file| contents.write(FileId(file), 0, MAX_FILE_BYTES as u64 - 1, b"x"));
        assert!(contents.total_bytes <= MAX_TOTAL_BYTES && contents.get(FileId(2)).is_none());
        assert!(contents.get(FileId(29)).is_some());
    }
}
