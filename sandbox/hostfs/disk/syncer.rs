//! [`Syncer`]: makes many files durable, and leaves the rest of their file system alone.
//!
//! Each fsync(2) may commit the file system's journal and flush the disk's cache, even for a clean file. So the data of a
//! whole batch is sent to the disk first, and several threads then share those waits. A file whose ctime shows that it has
//! not changed since it was synced is skipped.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::fd::AsRawFd;

use nexus_history::rules::path::lineage;
use nexus_kernel::{Error, Result, Timestamp};
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::{ChangeClock, FileNumber, OrError, Root, Status, unless_absent};

/// The most files that are open at a time.
pub(crate) const SYNC_BATCH_FILES: usize = 256;
const FILES_PER_THREAD: usize = 16;
/// Further files are not remembered, and so may be synced twice.
const MAX_STAMPS: usize = 400_000;

#[derive(Default)]
pub(crate) struct Syncer(Mutex<State>);

#[derive(Default)]
struct State {
    /// The [`Status::stamp`] with which each file is durable.
    stamps: HashMap<FileNumber, u64>,
    /// Linux reports a failed write only once, so one that [`Syncer::sync_ahead`] meets is kept for the next sync.
    failure: Option<Error>,
}

struct Unsynced {
    file: File,
    number: FileNumber,
    stamp: u64,
    ctime: Timestamp,
}

/// Adds the directories that lead to some paths. They have the names, and stand for links and other files that cannot be opened.
pub(crate) fn with_directories<'a>(paths: impl IntoIterator<Item = &'a Vec<u8>>) -> Vec<Vec<u8>> {
    let mut all = BTreeSet::new();
    for path in paths {
        all.extend(lineage(path));
    }
    all.into_iter().map(<[u8]>::to_vec).collect()
}

/// Starts writing a file's data from an offset on. The next fsync(2) reports a failure.
pub(crate) fn start_writeback(file: &File, offset: u64) {
    #[expect(unsafe_code, reason = "rustix does not have sync_file_range(2)")]
    // SAFETY: the descriptor is open for as long as `file` lives, and the call takes no pointers.
    let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), offset as i64, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

impl Syncer {
    /// Makes files and directories durable, as far as they still exist. The caller must not be changing them.
    pub(crate) fn sync(&self, root: &Root, paths: &[Vec<u8>]) -> Result<()> {
        let mut state = self.0.lock();
        let clock = ChangeClock::now();
        let mut has_unreadable = false;
        let mut batch = Vec::new();
        for path in paths {
            match state.open_unless_synced(root, path) {
                Ok(unsynced) => batch.extend(unsynced),
                Err(_) => has_unreadable = true,
            }
            if batch.len() == SYNC_BATCH_FILES {
                state.sync_batch(&std::mem::take(&mut batch), clock);
            }
        }
        state.sync_batch(&batch, clock);
        if has_unreadable {
            root.sync_all()?;
        }
        state.failure.take().map_or(Ok(()), Err)
    }

    /// Spares a later [`Syncer::sync`] those files of a batch that were last changed before `clock`. The writes that were in progress
    /// then must have ended, since a write sets the ctime at its start.
    pub(crate) fn sync_ahead(&self, root: &Root, paths: &[Vec<u8>], clock: ChangeClock) {
        let mut state = self.0.lock();
        let mut batch = Vec::new();
        for path in paths {
            if let Ok(Some(unsynced)) = state.open_unless_synced(root, path)
                && clock.has_passed(unsynced.ctime)
            {
                batch.push(unsynced);
            }
        }
        state.sync_batch(&batch, clock);
    }

    /// Whether a sync would skip a path.
    #[cfg(test)]
    pub(crate) fn is_synced(&self, root: &Root, path: &[u8]) -> bool {
        matches!(self.0.lock().open_unless_synced(root, path), Ok(None))
    }
}

impl State {
    fn open_unless_synced(&self, root: &Root, path: &[u8]) -> Result<Option<Unsynced>> {
        let file = match root.probe(path)? {
            Some(status) if self.stamps.get(&status.number) == Some(&status.stamp()) => return Ok(None),
            Some(status) if status.is_dir() => root.directory(path, OFlags::RDONLY).map(File::from),
            Some(status) if status.is_regular() => root.inspect(path).and_then(|file| file.open_regular()),
            _ => return Ok(None),
        };
        let Some(file) = unless_absent(file)? else { return Ok(None) };
        let status = Status::of(&file)?;
        Ok(Some(Unsynced { file, number: status.number, stamp: status.stamp(), ctime: status.inode.ctime }))
    }

    fn sync_batch(&mut self, batch: &[Unsynced], clock: ChangeClock) {
        self.record(batch, &sync_in_parallel(batch), clock);
    }

    fn record(&mut self, batch: &[Unsynced], errors: &HashMap<FileNumber, Error>, clock: ChangeClock) {
        for file in batch {
            match errors.get(&file.number) {
                // gocryptfs syncs by name, so it fails for a file that was removed after it was opened.
                Some(Error::NotFound) => {}
                Some(error) => self.failure = Some(error.clone()),
                None if clock.has_passed(file.ctime) && self.stamps.len() < MAX_STAMPS => {
                    self.stamps.insert(file.number, file.stamp);
                }
                None => {}
            }
        }
    }
}

/// Returns the error of each file that could not be synced.
fn sync_in_parallel(batch: &[Unsynced]) -> HashMap<FileNumber, Error> {
    for unsynced in batch {
        start_writeback(&unsynced.file, 0);
    }
    let remaining = Mutex::new(batch.iter());
    let errors = Mutex::new(HashMap::new());
    let work = || {
        loop {
            let Some(unsynced) = remaining.lock().next() else { return };
            if let Err(error) = unsynced.file.sync_all().or_error() {
                errors.lock().insert(unsynced.number, error);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..batch.len() / FILES_PER_THREAD {
            // If it cannot be started, the others do its share.
            let _ = std::thread::Builder::new().name("host-sync".into()).spawn_scoped(scope, work);
        }
        work();
    });
    errors.into_inner()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_removed_during_a_sync_is_no_failure() {
        let file = tempfile::tempfile().unwrap();
        let status = Status::of(&file).unwrap();
        let batch = [Unsynced { file, number: status.number, stamp: status.stamp(), ctime: Timestamp::default() }];
        for (error, is_failure) in [(Error::NotFound, false), (Error::NoSpace, true)] {
            let mut state = State::default();
            state.record(&batch, &HashMap::from([(status.number, error)]), ChangeClock::now());
            assert_eq!(state.failure.is_some(), is_failure);
            assert!(state.stamps.is_empty(), "it counts as durable");
        }
    }
}
