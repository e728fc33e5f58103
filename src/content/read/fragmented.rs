//! [`FragmentedFiles`]: files that readers found fragmented, queued for GC to defragment.

use std::collections::BTreeMap;
use std::ops::Range;

use nexus_kernel::Ino;
use parking_lot::Mutex;

/// Queue capacity. A file that does not fit is reported again the next time it is read.
const MAX_FILES: usize = 64;

/// The fragmented range of each queued file.
#[derive(Default)]
pub(crate) struct FragmentedFiles(Mutex<BTreeMap<Ino, Range<u64>>>);

impl FragmentedFiles {
    /// Queues a range of a file, merging it with any range already queued.
    pub(crate) fn note(&self, ino: Ino, range: Range<u64>) {
        let mut files = self.0.lock();
        let has_capacity = files.len() < MAX_FILES;
        match files.get_mut(&ino) {
            Some(known) => *known = known.start.min(range.start)..known.end.max(range.end),
            None if has_capacity => _ = files.insert(ino, range),
            None => {}
        }
    }

    /// Removes and returns one entry.
    pub(crate) fn take(&self) -> Option<(Ino, Range<u64>)> {
        self.0.lock().pop_first()
    }
}
