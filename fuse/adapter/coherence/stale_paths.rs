//! Directories and symbolic links that have lost a name elsewhere, through which the kernel may still lead a program
//! here: to the files of a tree that was replaced. A request does not tell the path that it came by. So for a moment all
//! that came by one are refused once with ESTALE, as in [`super::stale_names`].

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::adapter::view::NAME_TTL;

/// How long the kernel may go by such a name, with its coarse clock and calls that are under way.
const LASTS: Duration = NAME_TTL.saturating_mul(20);
/// Threads that are remembered before old ones are looked for, and which are old.
const MOST_THREADS: usize = 1024;
const OLD: Duration = Duration::from_secs(10);

/// Nodes that have lost a name just now.
#[derive(Default)]
pub struct StalePaths {
    nodes: Mutex<VecDeque<(Instant, u64)>>,
    /// Threads that were told ESTALE, for whatever reason: when, and whether by OPEN. Linux tries again only once.
    refused: Mutex<HashMap<u32, (Instant, bool)>>,
}

impl StalePaths {
    /// Each of these has lost a name, of whichever kind it is.
    pub fn note(&self, lost: impl Iterator<Item = u64>, now: Instant) {
        let mut nodes = self.nodes.lock();
        let old = nodes.partition_point(|(at, _)| now.duration_since(*at) >= LASTS);
        nodes.drain(..old);
        nodes.extend(lost.map(|node| (now, node)));
    }

    /// Whether there is one that a path `leads` through.
    pub fn is_any(&self, now: Instant, leads: impl Fn(u64) -> bool) -> bool {
        loop {
            let last = self.nodes.lock().back().copied();
            let Some(last) = last.filter(|(at, _)| now.duration_since(*at) < LASTS) else { return false };
            // Without the lock, which whoever applies changes takes.
            if leads(last.1) {
                return true;
            }
            self.nodes.lock().retain(|other| *other != last);
        }
    }

    /// Whether a node is among them.
    pub fn has(&self, node: u64, now: Instant) -> bool {
        self.nodes.lock().iter().any(|(at, lost)| *lost == node && now.duration_since(*at) < LASTS)
    }

    /// Whether a thread was told ESTALE, and has not come to the end of a path since.
    pub fn was_refused(&self, thread: u32) -> bool {
        self.refused.lock().get(&thread).is_some_and(|(at, _)| at.elapsed() < OLD)
    }

    /// A thread is told ESTALE.
    pub fn refuse(&self, thread: u32, opens: bool, now: Instant) {
        let mut refused = self.refused.lock();
        if refused.len() >= MOST_THREADS {
            refused.retain(|_, (at, _)| now.duration_since(*at) < OLD);
        }
        refused.insert(thread, (now, opens));
    }

    /// Whether this may be the second try of a thread's call. Of two OPENs in a row, [`super::stale_names`] knows better.
    pub fn is_second_try(&self, thread: u32, opens: bool) -> bool {
        self.refused.lock().remove(&thread).is_some_and(|(at, opened)| at.elapsed() < OLD && !(opened && opens))
    }
}
