//! The background scrub of the backups in the default store. It has its own thread, since a step can take minutes.
//!
//! `scrub.backups` has the last object that was verified, or 0 between passes, and the Unix time of the last step.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::Clock;
use nexus_kernel::util::worker::Stop;
use parking_lot::Mutex;

use super::cycle::{REMOTE_INTERVAL_FACTOR, REMOTE_RATE_DIVISOR, RETRY_DELAY};
use super::{ScrubScope, TICK, VerifyPolicy};
use crate::volume::atomic_file::write_atomically;
use crate::volume::backup::remote::Backups;

/// What the thread needs.
pub(super) struct BackupCycle {
    pub backups: Arc<Backups>,
    pub policy: Arc<Mutex<VerifyPolicy>>,
    pub clock: Arc<dyn Clock>,
    pub path: PathBuf,
}

#[derive(Clone, Copy)]
struct Progress {
    after: u64,
    time_s: u64,
}

impl BackupCycle {
    pub(super) fn run(&self, stop: &Stop) {
        let mut progress = self.load().unwrap_or_else(|| self.save(0));
        let mut pause = TICK;
        while stop.sleep(pause) {
            let policy = *self.policy.lock();
            let interval = policy.scrub_interval.saturating_mul(REMOTE_INTERVAL_FACTOR);
            let is_due = progress.after > 0 || self.now_s().saturating_sub(progress.time_s) >= interval.as_secs();
            pause = TICK;
            if policy.scrub != ScrubScope::All || !is_due {
                continue;
            }
            match self.backups.scrub(progress.after) {
                Ok(step) => {
                    for problem in &step.damage {
                        tracing::error!("{problem}");
                    }
                    progress = self.save(step.after.unwrap_or(0));
                    let bytes_per_s = (policy.scrub_bytes_per_s / REMOTE_RATE_DIVISOR).max(1);
                    pause = TICK.max(Duration::from_secs(step.copy_bytes / bytes_per_s));
                }
                Err(error) => {
                    tracing::warn!("cannot verify the backups yet: {error}");
                    pause = RETRY_DELAY;
                }
            }
        }
    }

    fn now_s(&self) -> u64 {
        u64::try_from(self.clock.now().sec).unwrap_or(0)
    }

    fn load(&self) -> Option<Progress> {
        let text = std::fs::read_to_string(&self.path).ok()?;
        let (after, time_s) = text.trim().split_once(' ')?;
        Some(Progress { after: after.parse().ok()?, time_s: time_s.parse().ok()? })
    }

    fn save(&self, after: u64) -> Progress {
        let time_s = self.now_s();
        if let Err(error) = write_atomically(&self.path, format!("{after} {time_s}\n").as_bytes()) {
            tracing::debug!("cannot record how far the backups are verified: {error}");
        }
        Progress { after, time_s }
    }
}
