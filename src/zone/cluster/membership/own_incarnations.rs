//! [`OwnIncarnations`]: this node's incarnation history in one zone, and what the other members have said about it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::raft::MemberId;

/// The pause before a peer that has not answered is asked again.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// This node's history, and which members have accepted it.
pub(crate) struct OwnIncarnations {
    ids: Vec<u64>,
    checks: Mutex<HashMap<MemberId, Check>>,
    is_outdated: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The peer is being asked for the first time.
    Running,
    /// It was last asked at this time.
    Unanswered(Instant),
    Answered,
}

impl OwnIncarnations {
    pub(super) fn new(ids: Vec<u64>) -> OwnIncarnations {
        OwnIncarnations { ids, checks: Mutex::default(), is_outdated: AtomicBool::new(false) }
    }

    /// The incarnation ids, oldest first.
    pub(super) fn ids(&self) -> &[u64] {
        &self.ids
    }

    /// Whether a peer or the zone's state has rejected the history.
    pub(crate) fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::Acquire)
    }

    pub(super) fn set_outdated(&self) {
        self.is_outdated.store(true, Ordering::Release);
    }

    /// Calls `ask`, unless `peer` has answered, is being asked, or was asked a short time ago. `ask` must not block.
    pub(super) fn ask_if_due(&self, peer: MemberId, ask: impl FnOnce()) {
        let mut checks = self.checks.lock();
        let next = match checks.get(&peer) {
            None => Check::Running,
            Some(Check::Unanswered(at)) if at.elapsed() >= CHECK_INTERVAL => Check::Unanswered(Instant::now()),
            Some(_) => return,
        };
        checks.insert(peer, next);
        ask();
    }

    /// Whether `peer` is being asked for the first time.
    pub(super) fn awaits_first_answer(&self, peer: MemberId) -> bool {
        self.checks.lock().get(&peer) == Some(&Check::Running)
    }

    pub(super) fn has_answered(&self, peer: MemberId) -> bool {
        self.checks.lock().get(&peer) == Some(&Check::Answered)
    }

    /// Records whether `peer` accepts the history, or `None` if it has not responded. Returns whether this answer is
    /// the first sign that the node is outdated.
    pub(super) fn note_answer(&self, peer: MemberId, answer: Option<bool>) -> bool {
        // The flag comes first, because a request that waits for this answer reads it next.
        let is_news = answer == Some(false) && !self.is_outdated.swap(true, Ordering::AcqRel);
        let check = if answer.is_some() { Check::Answered } else { Check::Unanswered(Instant::now()) };
        self.checks.lock().insert(peer, check);
        is_news
    }
}
