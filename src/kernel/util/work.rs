//! Counts the records that a thread reads and writes, so that tests can compare the cost of an operation at two sizes.
//!
//! Only a build with debug assertions counts.

use std::cell::Cell;

/// What a thread has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Work {
    /// The records that it has read from a metastore or changed with commands, and the files that it has listed.
    pub records: u64,
    /// The most of them under one hold of a zone's lock.
    pub records_under_lock: u64,
}

thread_local! {
    static WORK: Cell<Work> = const { Cell::new(Work { records: 0, records_under_lock: 0 }) };
}

/// Counts records for this thread.
#[inline]
pub fn count_records(records: usize) {
    if cfg!(debug_assertions) {
        let work = WORK.get();
        WORK.set(Work { records: work.records + records as u64, ..work });
    }
}

/// Runs `locked`, during which the zone's other commands wait.
#[inline]
pub fn under_lock<T>(locked: impl FnOnce() -> T) -> T {
    if !cfg!(debug_assertions) {
        return locked();
    }
    let before = WORK.get().records;
    let result = locked();
    let work = WORK.get();
    WORK.set(Work { records_under_lock: work.records_under_lock.max(work.records.saturating_sub(before)), ..work });
    result
}

/// Returns what this thread has done since the last call.
pub fn take() -> Work {
    WORK.take()
}
