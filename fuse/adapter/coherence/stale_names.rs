//! Files that have lost a name elsewhere, by which the kernel may still find them here: it can't be made to let go of the
//! name of a file that a program uses. Who opens one by such a name would write to a file that is gone, or has another
//! name now. Such a call is refused once with ESTALE, upon which Linux looks all names of its path up anew and asks again.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::adapter::view::FILE_TTL;

/// How long the kernel may find a file by a lost name, an answer that is still on its way when the name goes included.
const LASTS: Duration = FILE_TTL.saturating_mul(2);

/// Files that have lost a name lately.
#[derive(Default)]
pub struct StaleNames {
    state: Mutex<State>,
    /// Whether there are any, for those who find none nearly always.
    is_any: AtomicBool,
}

#[derive(Default)]
struct State {
    /// When each has lost a name last.
    nodes: HashMap<u64, Instant>,
    order: VecDeque<(Instant, u64)>,
    /// Threads that were told to look again. What they find then they have by a name that holds, or by no name at all, as
    /// through `/proc/self/fd`; a second refusal would be the program's.
    told: HashMap<u32, Told>,
}

/// How far a thread is that was told to look again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Told {
    Looks,
    /// The name was not in this directory. Its call may have ended with that; but for a name that it had cached, the kernel asks twice.
    Missed(u64),
    /// It was there the second time, as a file.
    Found,
}

impl StaleNames {
    /// Each of these has lost a name.
    pub fn note(&self, nodes: impl Iterator<Item = u64>, now: Instant) {
        let mut state = self.state.lock();
        state.forget(now);
        for node in nodes {
            state.nodes.insert(node, now);
            state.order.push_back((now, node));
        }
        self.is_any.store(!state.nodes.is_empty(), Ordering::SeqCst);
    }

    /// Whether a thread that has found `node` by a name is to look that up again. Threads without a number can't be
    /// told apart, and are not: those outside the pid namespace in which the file system was mounted.
    pub fn is_doubtful(&self, node: u64, thread: u32, now: Instant) -> bool {
        if thread == 0 || !self.is_any.load(Ordering::SeqCst) {
            return false;
        }
        let mut state = self.state.lock();
        state.forget(now);
        self.is_any.store(!state.nodes.is_empty(), Ordering::SeqCst);
        let is_back = state.told.remove(&thread).is_some_and(|told| !matches!(told, Told::Missed(_)));
        !is_back && state.nodes.contains_key(&node) && state.told.insert(thread, Told::Looks).is_none()
    }

    /// Whether a node is among them.
    pub fn has(&self, node: u64, now: Instant) -> bool {
        self.state.lock().nodes.get(&node).is_some_and(|at| now.duration_since(*at) < LASTS)
    }

    /// A thread is told to look again for another reason.
    pub fn sent_back(&self, thread: u32, now: Instant) {
        if thread != 0 {
            // No file has this number; it has the thread remembered for as long as any name would be.
            self.note([0].into_iter(), now);
            self.state.lock().told.insert(thread, Told::Looks);
        }
    }

    /// Whether a thread has looked again, which Linux does only once.
    pub fn is_back(&self, thread: u32) -> bool {
        self.told(thread).is_some_and(|told| !matches!(told, Told::Missed(_)))
    }

    /// Whether it has found nothing then. What it finds next in that directory is believed, and has to be up to date for that.
    pub fn has_missed(&self, thread: u32, dir: u64) -> bool {
        self.told(thread) == Some(Told::Missed(dir))
    }

    /// A thread has looked a name up in a directory; `leads_on` tells of what it has found whether paths go through it.
    pub fn looked_up(&self, thread: u32, dir: u64, leads_on: Option<bool>) {
        match (self.told(thread), leads_on) {
            (None, _) | (Some(Told::Looks), Some(_)) => None,
            (Some(Told::Looks), None) => self.state.lock().told.insert(thread, Told::Missed(dir)),
            (Some(Told::Missed(within)), Some(leads_on)) if within == dir => {
                self.state.lock().told.insert(thread, if leads_on { Told::Looks } else { Told::Found })
            }
            (Some(Told::Missed(_) | Told::Found), _) => self.state.lock().told.remove(&thread),
        };
    }

    /// A thread has come to the end of a path, and opens no file that it has found there.
    pub fn asks_otherwise(&self, thread: u32) {
        if self.is_any.load(Ordering::SeqCst) {
            self.state.lock().told.remove(&thread);
        }
    }

    fn told(&self, thread: u32) -> Option<Told> {
        if self.is_any.load(Ordering::SeqCst) { self.state.lock().told.get(&thread).copied() } else { None }
    }
}

impl State {
    fn forget(&mut self, now: Instant) {
        while let Some((at, node)) = self.order.front().copied().filter(|(at, _)| now.duration_since(*at) >= LASTS) {
            self.order.pop_front();
            if self.nodes.get(&node) == Some(&at) {
                self.nodes.remove(&node);
            }
        }
        if self.nodes.is_empty() {
            self.told.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_finds_a_file_by_a_lost_name_looks_again_once() {
        let (names, start) = (StaleNames::default(), Instant::now());
        let doubtful = |node, thread, after| names.is_doubtful(node, thread, start + after);
        assert!(!doubtful(5, 1, Duration::ZERO));
        names.note([5, 6].into_iter(), start);
        assert!(doubtful(5, 1, Duration::ZERO) && doubtful(5, 2, Duration::ZERO) && !doubtful(7, 3, Duration::ZERO));
        assert!(!doubtful(6, 1, Duration::ZERO), "what it finds then holds, whatever it is");
        assert!(doubtful(5, 1, Duration::ZERO), "another call of the same thread");
        let looks = |found: &[bool]| found.iter().for_each(|is_found| names.looked_up(1, 9, is_found.then_some(false)));
        looks(&[true, false, true]);
        assert!(!doubtful(5, 1, Duration::ZERO) && doubtful(5, 1, Duration::ZERO), "it came back within the call");
        looks(&[false, true, true]);
        assert!(doubtful(5, 1, Duration::ZERO), "that is another call");
        looks(&[false]);
        assert!(doubtful(5, 1, Duration::ZERO) && !doubtful(7, 1, Duration::ZERO));
        assert!(!doubtful(5, 0, Duration::ZERO), "nobody knows who that is");
        names.note([5].into_iter(), start + FILE_TTL);
        assert!(!doubtful(6, 1, LASTS) && doubtful(5, 1, LASTS));
        assert!(!doubtful(5, 4, LASTS + FILE_TTL));
        for second in 3..6 {
            names.note([second].into_iter(), start + LASTS * second as u32);
        }
        let state = names.state.lock();
        assert!(state.nodes.len() == 1 && state.order.len() == 1 && state.told.is_empty(), "also if nobody asks");
    }
}
