//! The GC thread, which runs a pass periodically, when signalled, and when writers need disk space.

use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::Result;
use nexus_kernel::util::worker::Worker;

use super::{Progress, Reclaimer, Urgency};
use crate::space::gc_signal::{FutilePass, GcSignal, WakeReason};

/// How long writers stop waiting for GC after it found nothing to free.
const FUTILE_MS: u64 = 1_000;
/// A pass looks at every zone, so routine passes are one more interval apart for every this many zones.
const ZONES_PER_INTERVAL: u64 = 64;
/// A full store refuses an object only once it has received all of it. So the pause after a refusal is as long as the store
/// has been refusing, within these bounds.
const MIN_FULL_STORE_PAUSE_MS: u64 = 10_000;
const MAX_FULL_STORE_PAUSE_MS: u64 = 60_000;
/// Maximum sleep between two busy passes.
const MAX_REST_MS: u64 = 1_000;

/// Owns the GC thread, and stops it when dropped.
pub struct ReclaimHandle {
    signal: Arc<GcSignal>,
    _worker: Worker,
}

impl Reclaimer {
    /// Starts the GC thread.
    pub fn spawn(self) -> Result<ReclaimHandle> {
        let signal = Arc::clone(&self.store.signal);
        signal.thread_started();
        let worker = Worker::spawn("nexus-reclaim", move |_| self.run()).inspect_err(|_| signal.thread_exited())?;
        Ok(ReclaimHandle { signal, _worker: worker })
    }

    fn run(self) {
        let signal = Arc::clone(&self.store.signal);
        let mut last_error = None;
        let mut refused_since_ms = None;
        loop {
            let intervals = 1 + self.zones.all().len() as u64 / ZONES_PER_INTERVAL;
            let mut timeout = self.until_due(self.config.interval_ms.saturating_mul(intervals));
            if last_error.is_some() && self.store.remote_stores().values().any(|store| store.observed().is_full) {
                let now_ms = self.now_ms();
                let refused_for_ms = now_ms.saturating_sub(*refused_since_ms.get_or_insert(now_ms));
                timeout = timeout.max(refused_for_ms.clamp(MIN_FULL_STORE_PAUSE_MS, MAX_FULL_STORE_PAUSE_MS));
            } else {
                refused_since_ms = None;
            }
            let urgency = match signal.next(Duration::from_millis(timeout)) {
                WakeReason::Stop => break,
                WakeReason::LowSpace => Urgency::LowSpace,
                WakeReason::Work | WakeReason::Timeout => Urgency::Routine,
            };
            let started = self.now_ms();
            let result = if urgency == Urgency::LowSpace { self.serve_writers(&signal) } else { self.pass(urgency) };
            let took = self.now_ms().saturating_sub(started);
            match result {
                Ok(progress) => {
                    last_error = None;
                    self.pace(&signal, &progress, took);
                }
                Err(error) => {
                    // Log a repeated error only once.
                    if last_error.as_ref() != Some(&error) {
                        tracing::warn!("garbage collection failed and will be retried: {error}");
                    }
                    last_error = Some(error);
                }
            }
        }
        signal.thread_exited();
    }

    /// Frees space for waiting writers: what is cheap first, and only if there is none of that, what is expensive.
    fn serve_writers(&self, signal: &GcSignal) -> Result<Progress> {
        let changes = self.store.space.waiter.changes();
        let mut progress = Progress::default();
        let mut result = self.pass_into(Urgency::LowSpace, &mut progress);
        let squeezed = !progress.leads_to_space() && signal.has_waiters();
        if squeezed {
            // The WAL may have grown into the space that the copies need.
            let released = self.zones.all().iter().try_for_each(|zone| zone.release_space());
            result = self.pass_into(Urgency::LastResort, &mut progress).and(result).and(released);
        }
        let futile = FutilePass { until_ms: self.now_ms() + FUTILE_MS, changes, squeezed };
        signal.space_pass_ended((!progress.leads_to_space()).then_some(futile));
        result.map(|()| progress)
    }

    /// Sleeps after a busy pass, to leave disk bandwidth to foreground I/O.
    fn pace(&self, signal: &GcSignal, progress: &Progress, took_ms: u64) {
        if progress.copied_bytes > 0 || progress.sealed > progress.sent {
            let rest = took_ms.saturating_mul(self.config.rest_percent) / 100;
            signal.sleep(Duration::from_millis(rest.min(MAX_REST_MS)));
        }
        if progress.more {
            signal.work();
        }
    }
}

impl ReclaimHandle {
    /// Stops the thread and waits for it. A pass in progress ends at its next step.
    pub fn stop(self) {
        drop(self);
    }
}

impl Drop for ReclaimHandle {
    fn drop(&mut self) {
        self.signal.stop();
    }
}
