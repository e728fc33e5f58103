//! Makes Linux look a file up again after another node has removed or renamed it.
//!
//! Linux cannot be made to drop the dentry of a file that is in use. A program that opens the file by that name would
//! write to a deleted or renamed file. So the open fails once with ESTALE, and Linux revalidates the whole path and
//! retries.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::adapter::view::FILE_TTL;

/// How long Linux may find a file by a stale name, allowing for a reply that was in flight when the name was removed.
const STALE_FOR: Duration = FILE_TTL.saturating_mul(2);

/// Files that have recently lost a name.
#[derive(Default)]
pub(crate) struct StaleNames {
    state: Mutex<State>,
    /// Whether any file is recorded, so that the common case takes no lock.
    is_any: AtomicBool,
}

#[derive(Default)]
struct State {
    /// When each file last lost a name.
    nodes: HashMap<u64, Instant>,
    order: VecDeque<(Instant, u64)>,
    /// Threads that got ESTALE. Their retry reaches a file by a valid name, or by none, as through `/proc/self/fd`. A
    /// second ESTALE would be returned to the program.
    retries: HashMap<u32, Retry>,
}

/// The progress of a thread's retry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    Resolving,
    /// The name was not found in this directory. The system call may have ended there, but Linux looks a name up twice
    /// if it was cached.
    Missed(u64),
    /// The second lookup found a file.
    Found,
}

impl StaleNames {
    /// Records that these inodes have lost a name.
    pub(crate) fn note(&self, nodes: impl Iterator<Item = u64>, now: Instant) {
        let mut state = self.state.lock();
        state.forget(now);
        for node in nodes {
            state.nodes.insert(node, now);
            state.order.push_back((now, node));
        }
        self.is_any.store(!state.nodes.is_empty(), Ordering::SeqCst);
    }

    /// Whether a thread that reached `node` by name must look it up again. Threads outside the mount's pid namespace
    /// all have id 0. They cannot be distinguished, so they never retry.
    pub(crate) fn must_retry_open(&self, node: u64, thread: u32, now: Instant) -> bool {
        if thread == 0 || !self.is_any.load(Ordering::SeqCst) {
            return false;
        }
        let mut state = self.state.lock();
        state.forget(now);
        self.is_any.store(!state.nodes.is_empty(), Ordering::SeqCst);
        let is_retrying = state.retries.remove(&thread).is_some_and(|retry| !matches!(retry, Retry::Missed(_)));
        !is_retrying && state.nodes.contains_key(&node) && state.retries.insert(thread, Retry::Resolving).is_none()
    }

    /// Whether `node` has recently lost a name.
    pub(crate) fn has(&self, node: u64, now: Instant) -> bool {
        self.state.lock().nodes.get(&node).is_some_and(|at| now.duration_since(*at) < STALE_FOR)
    }

    /// The nodes that have recently lost a name, and when.
    pub(crate) fn recent(&self, now: Instant) -> Vec<(u64, Instant)> {
        let state = self.state.lock();
        state
            .nodes
            .iter()
            .filter(|(_, at)| now.duration_since(**at) < STALE_FOR)
            .map(|(node, at)| (*node, *at))
            .collect()
    }

    /// Records that a thread got ESTALE for another reason.
    pub(crate) fn begin_retry(&self, thread: u32, now: Instant) {
        if thread != 0 {
            // No file has id 0. Recording it keeps the thread's entry for as long as a stale name would.
            self.note([0].into_iter(), now);
            self.state.lock().retries.insert(thread, Retry::Resolving);
        }
    }

    /// Whether a thread is on its retry. Linux retries only once.
    pub(crate) fn is_retrying(&self, thread: u32) -> bool {
        self.retry_of(thread).is_some_and(|retry| !matches!(retry, Retry::Missed(_)))
    }

    /// Whether a thread's retry missed a name in `dir`. Its next lookup there is trusted, so that lookup must be
    /// current.
    pub(crate) fn has_missed(&self, thread: u32, dir: u64) -> bool {
        self.retry_of(thread) == Some(Retry::Missed(dir))
    }

    /// Records a thread's lookup in `dir`. `leads_on` is `None` for a miss, and otherwise says whether a path can
    /// continue through the result.
    pub(crate) fn looked_up(&self, thread: u32, dir: u64, leads_on: Option<bool>) {
        match (self.retry_of(thread), leads_on) {
            (None, _) | (Some(Retry::Resolving), Some(_)) => None,
            (Some(Retry::Resolving), None) => self.state.lock().retries.insert(thread, Retry::Missed(dir)),
            (Some(Retry::Missed(within)), Some(leads_on)) if within == dir => {
                self.state.lock().retries.insert(thread, if leads_on { Retry::Resolving } else { Retry::Found })
            }
            (Some(Retry::Missed(_) | Retry::Found), _) => self.state.lock().retries.remove(&thread),
        };
    }

    /// Records that a thread has resolved a path for something other than opening the file.
    pub(crate) fn end_retry(&self, thread: u32) {
        if self.is_any.load(Ordering::SeqCst) {
            self.state.lock().retries.remove(&thread);
        }
    }

    fn retry_of(&self, thread: u32) -> Option<Retry> {
        if self.is_any.load(Ordering::SeqCst) { self.state.lock().retries.get(&thread).copied() } else { None }
    }
}

impl State {
    fn forget(&mut self, now: Instant) {
        while let Some((at, node)) = self.order.front().copied().filter(|(at, _)| now.duration_since(*at) >= STALE_FOR)
        {
            self.order.pop_front();
            if self.nodes.get(&node) == Some(&at) {
                self.nodes.remove(&node);
            }
        }
        if self.nodes.is_empty() {
            self.retries.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_by_a_stale_name_is_retried_once() {
        let (names, start) = (StaleNames::default(), Instant::now());
        let must_retry = |node, thread, after| names.must_retry_open(node, thread, start + after);
        assert!(!must_retry(5, 1, Duration::ZERO));
        names.note([5, 6].into_iter(), start);
        assert!(
            must_retry(5, 1, Duration::ZERO) && must_retry(5, 2, Duration::ZERO) && !must_retry(7, 3, Duration::ZERO)
        );
        assert!(!must_retry(6, 1, Duration::ZERO), "the retry is trusted, whichever file it finds");
        assert!(must_retry(5, 1, Duration::ZERO), "another call of the same thread");
        let looks = |found: &[bool]| found.iter().for_each(|is_found| names.looked_up(1, 9, is_found.then_some(false)));
        looks(&[true, false, true]);
        assert!(
            !must_retry(5, 1, Duration::ZERO) && must_retry(5, 1, Duration::ZERO),
            "the name reappeared during the call"
        );
        looks(&[false, true, true]);
        assert!(must_retry(5, 1, Duration::ZERO), "that is another call");
        looks(&[false]);
        assert!(must_retry(5, 1, Duration::ZERO) && !must_retry(7, 1, Duration::ZERO));
        assert!(!must_retry(5, 0, Duration::ZERO), "thread 0 is unidentifiable");
        names.note([5].into_iter(), start + FILE_TTL);
        assert!(!must_retry(6, 1, STALE_FOR) && must_retry(5, 1, STALE_FOR));
        assert!(!must_retry(5, 4, STALE_FOR + FILE_TTL));
        for second in 3..6 {
            names.note([second].into_iter(), start + STALE_FOR * second as u32);
        }
        let state = names.state.lock();
        assert!(
            state.nodes.len() == 1 && state.order.len() == 1 && state.retries.is_empty(),
            "entries expire without queries"
        );
    }
}
