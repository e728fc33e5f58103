//! [`WorkAhead`]: does the work of a run's next checkpoint or its end while the run goes on.
//!
//! One thread follows the journal. When a path has been left alone for a second, it keeps the file's merge base or digest,
//! counts its lines, and syncs it and its saved versions. Many files are gone by then, and never reach the disk. A large
//! file is sent to the disk while it grows.
//!
//! Nothing depends on this thread. A sync still examines each changed path, and does whatever is left.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nexus_history::rules::ignore::is_plain_build_name;
use nexus_history::rules::path::names;
use nexus_history::rules::units::{GIT, may_be_database};
use nexus_kernel::{Error, Result};
use parking_lot::{Mutex, RwLock};

use crate::changes::file::File;
use crate::changes::{Change, LineCounts};
use crate::disk::{ChangeClock, Root, SYNC_BATCH_FILES, Syncer, start_writeback, with_directories};
use crate::record::{LARGE_BYTES, MAX_TOUCHED, Store, Touched};
use crate::recorder::{Keep, Recorder};
use crate::scopes::{Worth, holds_rules};

const INTERVAL: Duration = Duration::from_millis(100);
/// How long a path must have been left alone.
pub(crate) const QUIET: Duration = Duration::from_secs(1);
/// The same for build output, unless the run pauses. Much of it is soon deleted, which takes far longer once it is on the disk.
pub(crate) const BUILD_OUTPUT_QUIET: Duration = Duration::from_secs(5);
/// The run's changes wait while a file is copied, so a larger one is left to the sync.
const MAX_KEPT_BYTES: u64 = 1 << 20;
/// Early copies take at most this part of the run's share of the space, since a later change may need it more.
const PART_OF_SHARE: u64 = 8;

/// Held for reading while any of these threads has files open that may be databases.
static OPEN_FILES: RwLock<()> = RwLock::new(());

/// The thread of one run.
pub struct WorkAhead {
    must_stop: Arc<AtomicBool>,
    thread: Mutex<Option<JoinHandle<Counted>>>,
}

/// What the thread has counted.
#[derive(Default)]
pub struct Counted {
    /// Of the files that the run has left.
    pub lines: LineCounts,
    /// For how long the run has been changing the directories that `--plain-builds` would have given it directly.
    pub build_time: Duration,
}

impl WorkAhead {
    /// Starts following a run.
    pub fn start(recorder: Arc<Recorder>) -> Result<WorkAhead> {
        let worker = Worker::new(recorder);
        let must_stop = worker.must_stop.clone();
        let spawned = std::thread::Builder::new().name("host-ahead".into()).spawn(move || worker.run());
        let thread = spawned.map_err(|error| Error::from_io("start a thread", &error))?;
        Ok(WorkAhead { must_stop, thread: Mutex::new(Some(thread)) })
    }

    /// Ends the thread, and returns what it has counted.
    pub fn stop(&self) -> Counted {
        self.must_stop.store(true, Ordering::SeqCst);
        let Some(thread) = self.thread.lock().take() else { return Counted::default() };
        thread.thread().unpark();
        thread.join().unwrap_or_default()
    }

    /// Runs a search for open files, in which a database that is only being synced must not look as if it were in use.
    pub fn with_files_closed<T>(search: impl FnOnce() -> T) -> T {
        let _closed = OPEN_FILES.write();
        search()
    }
}

impl Drop for WorkAhead {
    fn drop(&mut self) {
        self.must_stop.store(true, Ordering::SeqCst);
    }
}

pub(crate) struct Worker {
    recorder: Arc<Recorder>,
    pub syncer: Arc<Syncer>,
    must_stop: Arc<AtomicBool>,
    /// When each path will have been left alone for long enough.
    closed: HashMap<Vec<u8>, Instant>,
    last_change: Instant,
    /// How much of each file that is being written has been sent to the disk.
    open: HashMap<Vec<u8>, u64>,
    /// The blobs of the last round, for each of [`stores`]. Their ctimes were too new then.
    blobs: [Vec<Vec<u8>>; 2],
    /// Its own, so that reading git's index does not hold up the run.
    worth: Worth,
    copied_bytes: u64,
    pub counts: LineCounts,
    last_round: Instant,
    build_time: Duration,
}

fn stores(recorder: &Recorder) -> impl Iterator<Item = &Store> {
    std::iter::once(&recorder.store).chain(recorder.tree.branch.as_ref().map(|branch| &branch.store))
}

impl Worker {
    pub(crate) fn new(recorder: Arc<Recorder>) -> Worker {
        let syncer = Arc::<Syncer>::default();
        recorder.follow_changes(syncer.clone());
        Worker {
            worth: Worth::in_project(&recorder.tree.project()),
            recorder,
            syncer,
            must_stop: Arc::default(),
            closed: HashMap::new(),
            last_change: Instant::now(),
            open: HashMap::new(),
            blobs: Default::default(),
            copied_bytes: 0,
            counts: LineCounts::default(),
            last_round: Instant::now(),
            build_time: Duration::ZERO,
        }
    }

    fn run(mut self) -> Counted {
        while !self.must_stop() {
            self.round(Instant::now());
            std::thread::park_timeout(INTERVAL);
        }
        self.take_changes(Instant::now());
        Counted { lines: self.counts, build_time: self.build_time }
    }

    fn must_stop(&self) -> bool {
        self.must_stop.load(Ordering::SeqCst)
    }

    pub(crate) fn round(&mut self, now: Instant) {
        self.take_changes(now);
        self.write_growing_files();
        let has_paused = now >= self.last_change + QUIET;
        let quiet = self.closed.extract_if(|_, due| has_paused || now >= *due);
        let quiet: Vec<_> = quiet.map(|(path, _)| path).collect();
        for path in &quiet {
            if !self.must_stop() {
                self.keep_and_count(path);
            }
        }
        self.sync(self.recorder.tree.writable(), &with_directories(&quiet));
        let mut blobs = std::mem::take(&mut self.blobs);
        for (store, names) in stores(&self.recorder).zip(&mut blobs) {
            self.sync(&store.root, names);
            *names = store.take_new_names();
        }
        self.blobs = blobs;
    }

    fn take_changes(&mut self, now: Instant) {
        let touched = self.recorder.take_touched();
        if touched.len() == MAX_TOUCHED {
            // Some changes are missing.
            self.counts = LineCounts::default();
            self.open.clear();
        }
        let mut has_built = false;
        for Touched { path, is_open } in touched {
            self.last_change = now;
            if holds_rules(&path) {
                self.worth = Worth::in_project(&self.recorder.tree.project());
            }
            self.counts.forget(&path);
            if is_open {
                self.closed.remove(&path);
                self.open.entry(path).or_default();
                continue;
            }
            if self.open.remove(&path).is_some_and(|sent_bytes| sent_bytes > 0) {
                send_to_disk(self.recorder.tree.writable(), &path, 0);
            }
            let is_build_output = self.worth.is_build_output(&path);
            has_built |= is_build_output && names(&path).any(is_plain_build_name);
            self.closed.insert(path, now + if is_build_output { BUILD_OUTPUT_QUIET } else { QUIET });
        }
        if has_built {
            self.build_time += now.saturating_duration_since(self.last_round);
        }
        self.last_round = now;
    }

    /// Only what a file has gained is sent, or the same pages of a database would be written in every round.
    fn write_growing_files(&mut self) {
        let root = self.recorder.tree.writable();
        for (path, sent_bytes) in &mut self.open {
            if let Ok(Some(status)) = root.probe(path)
                && status.inode.size > *sent_bytes + LARGE_BYTES
            {
                send_to_disk(root, path, *sent_bytes);
                *sent_bytes = status.inode.size;
            }
        }
    }

    fn keep_and_count(&mut self, path: &[u8]) {
        let recorder = &*self.recorder;
        if names(path).any(|name| name == GIT) {
            return;
        }
        let Ok(Some(status)) = recorder.tree.writable().probe(path) else { return };
        let size_bytes = status.inode.size;
        // This waits for the record, and so cannot hold `OPEN_FILES`, which an undo takes while it has the record.
        if !status.is_regular() || size_bytes > MAX_KEPT_BYTES || may_be_database(path, size_bytes) {
            return;
        }
        if !self.worth.is_merge_base(path, size_bytes) {
            if !self.worth.is_build_output(path) {
                recorder.keep_ahead(path, Keep::Digest);
            }
            return;
        }
        self.copied_bytes += status.inode.allocated;
        if self.copied_bytes > recorder.store.share_bytes() / PART_OF_SHARE {
            return;
        }
        let Some(recording) = recorder.keep_ahead(path, Keep::Copy) else { return };
        let record = recording.record();
        let Some(intervals) = record.paths.get(path) else { return };
        let saved = |version| File::recorded(&recorder.store, record, version);
        let found = intervals.first().and_then(|first| first.found.as_ref()).map(saved);
        let left = intervals.last().and_then(|last| last.left.as_ref()).map(saved);
        drop(recording);
        self.counts.add(&Change::new(path, found, left));
    }

    fn sync(&self, root: &Root, paths: &[Vec<u8>]) {
        for batch in paths.chunks(SYNC_BATCH_FILES) {
            if self.must_stop() {
                return;
            }
            let clock = ChangeClock::now();
            // Waits for the writes that are in progress.
            drop(self.recorder.lock());
            let _open = OPEN_FILES.read();
            self.syncer.sync_ahead(root, batch, clock);
        }
    }
}

fn send_to_disk(root: &Root, path: &[u8], offset: u64) {
    let _open = OPEN_FILES.read();
    if let Ok(file) = root.inspect(path).and_then(|file| file.open_regular()) {
        start_writeback(&file, offset);
    }
}
