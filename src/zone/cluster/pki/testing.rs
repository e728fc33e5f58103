//! A manual clock and old handshakes, for tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use nexus_kernel::{Clock, Timestamp};

use crate::cluster::raft::MemberId;

/// A clock that moves only when it is advanced.
pub(crate) struct TestClock(AtomicI64);

impl TestClock {
    pub(crate) fn new() -> Arc<TestClock> {
        Arc::new(TestClock(AtomicI64::new(1_800_000_000)))
    }

    pub(crate) fn advance(&self, sec: i64) {
        self.0.fetch_add(sec, Ordering::SeqCst);
    }
}

impl Clock for TestClock {
    fn now(&self) -> Timestamp {
        Timestamp { sec: self.0.load(Ordering::SeqCst), nsec: 0 }
    }
}

/// The members whose handshakes look like those of release 0.5.0 and its predecessors.
pub(crate) static UNMARKED: parking_lot::Mutex<Vec<MemberId>> = parking_lot::Mutex::new(Vec::new());
