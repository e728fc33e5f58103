//! [`Operation`]: lets one thread watch and cancel a long operation that another runs.
//!
//! The operation belongs to its thread, so the code that does the work needs no extra argument: it calls [`report`] and
//! [`check`], which do nothing if nobody watches.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::error::{Error, Result};

/// What a diff, merge, restore, undo or join is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// It waits for another operation on the same directory.
    Waiting,
    /// It waits for pre-merge hooks.
    Reviewing,
    /// It compares two trees, and has found this many changes.
    Comparing(usize),
    /// It decides what to change.
    Planning,
    /// It checks and stores a large patch.
    Preparing,
    /// It applies the batches of a large patch.
    Applying {
        /// The batches that have been applied.
        done: usize,
        /// All batches.
        total: usize,
    },
    /// The files have changed, and only records and caches are left to update.
    Finishing,
    /// A new member of a zone receives the zone's state.
    CatchingUp {
        /// The bytes of Raft snapshots that have arrived.
        snapshot_bytes: u64,
        /// The number of log entries that have arrived.
        logged: u64,
        /// The number of log entries that have been applied.
        applied: u64,
    },
    /// A member of a zone receives content.
    Fetching {
        /// What it still lacks.
        missing_bytes: u64,
    },
}

impl fmt::Display for Progress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Progress::Waiting => out.write_str("waiting for another operation on this directory"),
            Progress::Reviewing => out.write_str("waiting for hooks"),
            Progress::Comparing(changes) => write!(out, "found {changes} changes"),
            Progress::Planning => out.write_str("planning"),
            Progress::Preparing => out.write_str("checking the plan"),
            Progress::Applying { done, total } => {
                write!(out, "{}% applied; this goes on if you interrupt the command", done * 100 / total.max(1))
            }
            Progress::CatchingUp { snapshot_bytes, logged, applied } => {
                if snapshot_bytes > 0 {
                    write!(out, "received {} KiB, ", snapshot_bytes >> 10)?;
                }
                write!(out, "applied {applied} of {} log entries so far", logged.max(applied))
            }
            Progress::Fetching { missing_bytes } => {
                write!(out, "{} KiB of content have yet to arrive", missing_bytes.div_ceil(1 << 10))
            }
            Progress::Finishing => out.write_str("applied; finishing"),
        }
    }
}

/// The state that an operation shares with its watcher.
#[derive(Default)]
pub struct Operation {
    progress: Mutex<Option<Progress>>,
    is_cancelled: AtomicBool,
    has_committed: AtomicBool,
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<Operation>>> = const { RefCell::new(None) };
}

/// Puts a thread's previous operation back when it is dropped.
struct Previous(Option<Arc<Operation>>);

impl Drop for Previous {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

impl Operation {
    /// Runs `work` on this thread as this operation.
    pub fn run<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        let _previous = Previous(CURRENT.replace(Some(self.clone())));
        work()
    }

    /// Returns what it has reported last.
    pub fn progress(&self) -> Option<Progress> {
        *self.progress.lock()
    }

    /// Makes it fail soon without changing any file, unless it has committed.
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }
}

fn with_current<T>(action: impl FnOnce(&Operation) -> T) -> Option<T> {
    CURRENT.with_borrow(|current| current.as_deref().map(action))
}

/// Says what this thread's operation is doing. What it compares and plans after its commit counts as finishing.
pub fn report(progress: Progress) {
    with_current(|operation| {
        let is_finishing =
            operation.has_committed.load(Ordering::Relaxed) && !matches!(progress, Progress::Applying { .. });
        *operation.progress.lock() = Some(if is_finishing { Progress::Finishing } else { progress });
    });
}

/// Fails with [`Error::Interrupted`] if this thread's operation has been cancelled, and has not committed.
pub fn check() -> Result<()> {
    let must_stop = with_current(|operation| {
        operation.is_cancelled.load(Ordering::Relaxed) && !operation.has_committed.load(Ordering::Relaxed)
    });
    if must_stop == Some(true) { Err(Error::Interrupted) } else { Ok(()) }
}

/// Records that this thread's operation has changed files, so that it runs to its end.
pub fn commit() {
    with_current(|operation| operation.has_committed.store(true, Ordering::Relaxed));
    report(Progress::Finishing);
}
