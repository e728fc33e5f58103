//! Reports acknowledged changes that were lost before being synced, like Linux's errseq.
//!
//! The next fsync on each handle that was open at the time of the loss fails once. A handle opened later sees the error
//! only if no other handle has seen it yet.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::NexusFs;
use crate::error::{Error, Result};
use crate::ids::{FileId, Ino, ZoneIndex};

/// The maximum number of files tracked individually. Further losses are recorded for the whole zone.
const MAX_FILES: usize = 65_536;
/// The inode number that stands for all files of a zone.
const ALL: Ino = Ino(0);

/// The latest loss of one file.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Loss {
    /// Handles below this number were open at the time of the loss.
    next_handle: u64,
    is_reported: bool,
    reported_to: HashSet<u64>,
}

/// The losses of all files.
#[derive(Default)]
pub(super) struct WritebackErrors {
    has_errors: AtomicBool,
    losses: Mutex<HashMap<FileId, Loss>>,
}

impl WritebackErrors {
    pub(super) fn save(&self) -> Vec<(FileId, Loss)> {
        self.losses.lock().clone().into_iter().collect()
    }

    pub(super) fn restore(&self, saved: &[(FileId, Loss)]) {
        let mut losses = self.losses.lock();
        for (file, loss) in saved {
            losses.entry(*file).or_insert_with(|| loss.clone());
            self.has_errors.store(true, Ordering::Release);
        }
    }

    fn record(&self, file: FileId, next_handle: u64) {
        let mut losses = self.losses.lock();
        let file = if losses.len() < MAX_FILES { file } else { FileId::new(file.zone(), ALL) };
        losses.insert(file, Loss { next_handle, ..Loss::default() });
        self.has_errors.store(true, Ordering::Release);
    }

    /// Records that a writer of the file has received an error in another way, so that later handles need none.
    pub(super) fn mark_reported(&self, file: FileId) {
        if let Some(loss) = self.losses.lock().get_mut(&file) {
            loss.is_reported = true;
        }
    }

    fn take_error(&self, file: FileId, handle: u64) -> bool {
        let mut losses = self.losses.lock();
        let mut is_new = false;
        for file in [file, FileId::new(file.zone(), ALL)] {
            let Some(loss) = losses.get_mut(&file) else { continue };
            if !loss.is_reported || handle < loss.next_handle {
                is_new |= loss.reported_to.insert(handle);
                loss.is_reported = true;
            }
        }
        is_new
    }
}

impl NexusFs {
    /// Records that acknowledged changes to these inodes have been lost.
    pub fn record_writeback_errors(&self, index: ZoneIndex, inodes: &[Ino]) {
        let next_handle = self.next_handle.load(Ordering::Relaxed);
        inodes.iter().for_each(|ino| self.writeback_errors.record(FileId::new(index, *ino), next_handle));
    }

    /// Fails if acknowledged changes to the file or directory were lost and this handle still has to be notified. Call
    /// it after a sync.
    pub(super) fn check_writeback_errors(&self, file: FileId, handle: u64) -> Result<()> {
        match self.writeback_errors.has_errors.load(Ordering::Acquire) && self.writeback_errors.take_error(file, handle)
        {
            true => Err(Error::Io("unsynced changes to this file were lost".into())),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_handles_see_a_loss_once_and_later_handles_only_if_unreported() {
        let (writeback_errors, file) = (WritebackErrors::default(), |ino| FileId::new(ZoneIndex(1), Ino(ino)));
        assert!(!writeback_errors.take_error(file(5), 1));
        writeback_errors.record(file(5), 10);
        assert!(!writeback_errors.take_error(file(6), 1), "another file");
        assert!(writeback_errors.take_error(file(5), 12), "not reported to any handle yet");
        assert!(!writeback_errors.take_error(file(5), 13) && !writeback_errors.take_error(file(5), 12));
        assert!(writeback_errors.take_error(file(5), 3) && writeback_errors.take_error(file(5), 4));
        assert!(!writeback_errors.take_error(file(5), 3));
        writeback_errors.record(file(5), 20);
        assert!(writeback_errors.take_error(file(5), 3), "a new loss is reported again");
        (0..MAX_FILES as u64).for_each(|ino| writeback_errors.record(file(100 + ino), 20));
        assert!(writeback_errors.take_error(file(7), 1), "too many losses to track individually");
    }
}
