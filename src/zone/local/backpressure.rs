//! Backpressure: bounds the memtables by slowing and then stalling writers, like an LSM tree's write stall.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::{Command, Error, Result};
use parking_lot::{Condvar, Mutex};

use super::config::{Background, ZoneConfig};
use super::inner::Inner;

/// The longest delay of a command below the hard limit.
const MAX_DELAY: Duration = Duration::from_millis(1);
/// How often a stalled command checks whether the zone has failed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Tracks how much unflushed data the zone holds.
#[derive(Default)]
pub(crate) struct Backpressure {
    /// The size of the active memtable.
    active: AtomicU64,
    /// The size of the frozen memtable.
    frozen: AtomicU64,
    /// WAL bytes written since the last freeze.
    logged: AtomicU64,
    /// The bytes of journaled data already counted in `logged`.
    journaled: AtomicU64,
    /// Whether the last flush failed for lack of disk space.
    stuck: AtomicBool,
    /// Since when commands have been waiting for the current flush.
    stalled_since: Mutex<Option<Instant>>,
    changed: Condvar,
    waiting: Mutex<()>,
}

impl Backpressure {
    /// Records an appended command and the new size of the active memtable.
    pub(super) fn appended(&self, active: u64, payload: u64) {
        self.active.store(active, Ordering::Relaxed);
        self.logged.fetch_add(payload, Ordering::Relaxed);
    }

    /// Records the WAL's total of journaled data, which uses WAL space just as commands do.
    pub(super) fn journaled(&self, bytes: u64) {
        let before = self.journaled.swap(bytes, Ordering::Relaxed);
        if bytes != before {
            self.logged.fetch_add(bytes.saturating_sub(before), Ordering::Relaxed);
        }
    }

    /// Records that the active memtable was frozen for a flush.
    pub(super) fn frozen(&self) {
        self.frozen.store(self.active.swap(0, Ordering::Relaxed), Ordering::Relaxed);
        self.logged.store(0, Ordering::Relaxed);
    }

    /// Records the end of a flush. If it found no disk space, the frozen memtable is still in memory.
    pub(super) fn flushed(&self, found_no_space: bool) {
        self.stuck.store(found_no_space, Ordering::Relaxed);
        if !found_no_space {
            self.frozen.store(0, Ordering::Relaxed);
        }
        *self.stalled_since.lock() = None;
        drop(self.waiting.lock());
        self.changed.notify_all();
    }

    /// Whether the last flush failed for lack of disk space.
    pub(super) fn is_stuck(&self) -> bool {
        self.stuck.load(Ordering::Relaxed)
    }

    /// Whether commands have been waiting for a flush for at least this long.
    pub(super) fn has_stalled_for(&self, time: Duration) -> bool {
        self.stalled_since.lock().is_some_and(|since| since.elapsed() >= time)
            && self.frozen.load(Ordering::Relaxed) > 0
    }

    /// Whether a flush is due.
    pub(super) fn wants_flush(&self, config: &ZoneConfig) -> bool {
        self.active.load(Ordering::Relaxed) >= config.memtable_bytes
            || self.logged.load(Ordering::Relaxed) >= config.checkpoint_log_bytes
    }

    fn wait(&self, at_most: Duration) {
        let mut waiting = self.waiting.lock();
        self.changed.wait_for(&mut waiting, at_most);
    }
}

impl Inner {
    /// Admits a command at a rate that flushing can keep up with. At three times the memtable limit, only commands that
    /// free space are admitted, and at five times none. If the metastore's disk is full, waiting would not help, so the
    /// command fails with [`Error::NoSpace`].
    pub(super) fn admit(&self, command: &Command) -> Result<()> {
        let limit = self.config.memtable_bytes;
        let hard = limit.saturating_mul(if command.frees_space() { 5 } else { 3 });
        loop {
            let active = self.backpressure.active.load(Ordering::Relaxed);
            if active <= limit {
                return Ok(());
            }
            let all = active.saturating_add(self.backpressure.frozen.load(Ordering::Relaxed));
            if self.backpressure.is_stuck() {
                return if all < hard { Ok(()) } else { self.retry_stuck() };
            }
            if self.config.background == Background::Inline {
                return Ok(());
            }
            self.wake.request_flush();
            if all < hard {
                let over = (active - limit) as f64 / limit as f64;
                self.backpressure.wait(MAX_DELAY.mul_f64((over * over).min(1.0)));
                return Ok(());
            }
            self.writer.lock().check()?;
            self.backpressure.stalled_since.lock().get_or_insert_with(Instant::now);
            self.backpressure.wait(POLL_INTERVAL);
        }
    }

    /// Retries a flush that failed for lack of disk space.
    fn retry_stuck(&self) -> Result<()> {
        match self.checkpoint() {
            Ok(()) => Ok(()),
            Err(Error::NoSpace | Error::QuotaExceeded) => Err(Error::NoSpace),
            Err(error) => Err(error),
        }
    }
}
