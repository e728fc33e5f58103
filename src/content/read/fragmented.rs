//! Files that are read in order and whose content lies in small pieces, as they were written at random. The collector
//! gathers them.

use std::collections::BTreeMap;
use std::ops::Range;

use nexus_kernel::Ino;
use parking_lot::Mutex;

/// Files remembered; who reads others meanwhile will do so again.
const MOST_FILES: usize = 64;

/// Which files, and where in them.
#[derive(Default)]
pub struct Scattered(Mutex<BTreeMap<Ino, Range<u64>>>);

impl Scattered {
    /// Notes a range of a file that a reader found in pieces.
    pub fn note(&self, ino: Ino, range: Range<u64>) {
        let mut files = self.0.lock();
        let has_room = files.len() < MOST_FILES;
        match files.get_mut(&ino) {
            Some(known) => *known = known.start.min(range.start)..known.end.max(range.end),
            None if has_room => _ = files.insert(ino, range),
            None => {}
        }
    }

    /// Takes one out.
    pub fn take(&self) -> Option<(Ino, Range<u64>)> {
        self.0.lock().pop_first()
    }
}
