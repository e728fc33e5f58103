//! Makes Linux resolve a path again after another node has removed or renamed a directory or symbolic link.
//!
//! Linux may still follow the cached name, and reach the files of a tree that was replaced. A request does not carry
//! its path, so for a short time every path-based request fails once with ESTALE, as in [`super::stale_names`].

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::adapter::view::NAME_TTL;

/// How long Linux may follow a stale name, allowing for its coarse clock and for calls in flight.
const STALE_FOR: Duration = NAME_TTL.saturating_mul(20);
/// Once this many threads are recorded, records older than `RETRY_EXPIRY` are dropped.
const MAX_THREADS: usize = 1024;
const RETRY_EXPIRY: Duration = Duration::from_secs(10);

/// Inodes that have just lost a name.
#[derive(Default)]
pub(crate) struct StalePaths {
    nodes: Mutex<VecDeque<(Instant, u64)>>,
    /// Those that Linux has not looked up since. A directory has one name there, which a lookup replaces.
    unconfirmed: Mutex<HashMap<u64, Instant>>,
    /// Threads that got ESTALE for any reason: when, and whether from OPEN. Linux retries only once.
    refused: Mutex<HashMap<u32, (Instant, bool)>>,
}

impl StalePaths {
    /// Records that these inodes, of any kind, have lost a name.
    pub(crate) fn note(&self, lost: impl Iterator<Item = u64>, now: Instant) {
        let mut nodes = self.nodes.lock();
        let old = nodes.partition_point(|(at, _)| now.duration_since(*at) >= STALE_FOR);
        nodes.drain(..old);
        let mut unconfirmed = self.unconfirmed.lock();
        unconfirmed.retain(|_, at| now.duration_since(*at) < STALE_FOR);
        for node in lost {
            nodes.push_back((now, node));
            unconfirmed.insert(node, now);
        }
    }

    /// Records that Linux has learned the current name of a directory.
    pub(crate) fn confirm(&self, dir: u64) {
        self.unconfirmed.lock().remove(&dir);
    }

    /// Whether a path can lead through any of the recorded inodes, as decided by `leads`.
    pub(crate) fn is_any(&self, now: Instant, leads: impl Fn(u64) -> bool) -> bool {
        loop {
            let last = self.nodes.lock().back().copied();
            let Some(last) = last.filter(|(at, _)| now.duration_since(*at) < STALE_FOR) else { return false };
            // Called without the lock, because the thread that applies changes takes it.
            if leads(last.1) {
                return true;
            }
            self.nodes.lock().retain(|other| *other != last);
        }
    }

    /// Whether Linux may still know the directory `node` by a name that it has just lost.
    pub(crate) fn has(&self, node: u64, now: Instant) -> bool {
        self.unconfirmed.lock().get(&node).is_some_and(|at| now.duration_since(*at) < STALE_FOR)
    }

    /// Whether a thread got ESTALE and has not finished resolving a path since.
    pub(crate) fn was_refused(&self, thread: u32) -> bool {
        self.refused.lock().get(&thread).is_some_and(|(at, _)| at.elapsed() < RETRY_EXPIRY)
    }

    /// Records that a thread gets ESTALE.
    pub(crate) fn refuse(&self, thread: u32, opens: bool, now: Instant) {
        let mut refused = self.refused.lock();
        if refused.len() >= MAX_THREADS {
            refused.retain(|_, (at, _)| now.duration_since(*at) < RETRY_EXPIRY);
        }
        refused.insert(thread, (now, opens));
    }

    /// Whether this request may be the retry of a thread's system call. Two OPENs in a row are left to
    /// [`super::stale_names`], which tracks them more precisely.
    pub(crate) fn is_second_try(&self, thread: u32, opens: bool) -> bool {
        self.refused
            .lock()
            .remove(&thread)
            .is_some_and(|(at, opened)| at.elapsed() < RETRY_EXPIRY && !(opened && opens))
    }
}
