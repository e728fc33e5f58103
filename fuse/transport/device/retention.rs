//! [`Retention`]: lets a temporary worker keep the memory of a large transfer until it has made none for a second.
//!
//! Mapping the pages again for each write would cost more than the write. An idle worker is blocked in read(2), so a
//! thread interrupts it. That thread exists only while any memory is retained.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::pause::Phase;

const IDLE: Duration = Duration::from_secs(1);
/// The most buffers that a process retains. A stalled pool has hundreds of workers.
const MAX_BUFFERS: usize = 8;

/// Only the thread removes the last entry, and then exits.
static RETAINED: Mutex<Vec<Weak<Retention>>> = Mutex::new(Vec::new());

pub(super) struct Retention {
    phase: Arc<Mutex<Phase>>,
    last_use: Mutex<Instant>,
}

impl Retention {
    /// Returns `None` if the worker has to release its memory at once.
    pub(super) fn begin(phase: &Arc<Mutex<Phase>>) -> Option<Arc<Retention>> {
        let mut retained = RETAINED.lock();
        if retained.len() >= MAX_BUFFERS {
            return None;
        }
        if retained.is_empty() {
            std::thread::Builder::new().name("fuse-buffers".into()).spawn(interrupt_idle_workers).ok()?;
        }
        let retention = Arc::new(Retention { phase: phase.clone(), last_use: Mutex::new(Instant::now()) });
        retained.push(Arc::downgrade(&retention));
        Some(retention)
    }

    pub(super) fn renew(&self) {
        *self.last_use.lock() = Instant::now();
    }

    pub(super) fn has_expired(&self) -> bool {
        self.last_use.lock().elapsed() >= IDLE
    }
}

fn interrupt_idle_workers() {
    loop {
        std::thread::sleep(IDLE / 4);
        let mut retained = RETAINED.lock();
        retained.retain(|retention| retention.strong_count() > 0);
        if retained.is_empty() {
            return;
        }
        for retention in retained.iter().filter_map(Weak::upgrade) {
            if retention.has_expired() {
                retention.phase.lock().interrupt_read();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::pause::Pause;
    use super::*;

    #[test]
    fn a_blocked_worker_is_woken_after_an_idle_second() {
        let pause = Pause::default();
        let phase = pause.add_worker();
        let (reader, _writer) = std::io::pipe().unwrap();
        let began = Instant::now();
        let retention = Retention::begin(&phase).unwrap();
        assert_eq!(pause.read(&phase, || rustix::io::read(&reader, &mut [0u8; 1])), Err(rustix::io::Errno::INTR));
        assert!(retention.has_expired() && began.elapsed() >= IDLE);
    }
}
