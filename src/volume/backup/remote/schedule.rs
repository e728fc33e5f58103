//! The thread that makes a volume's backups, and checks in between that they could be restored.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nexus_kernel::util::worker::{Stop, Worker};
use nexus_kernel::{Error, Lsn, Result, Zone};

use super::{Backups, Occasion};
use crate::volume::backup::chains::Depth;

/// How often the thread looks whether a store has become full. That takes no request.
const TICK: Duration = Duration::from_secs(2);
/// How often the claim is read, so that an idle volume notices a takeover.
const CLAIM_INTERVAL: Duration = Duration::from_secs(60);
/// How often the newest chain is read. The first time is with the first claim, so that a short mount is spared.
const CHAIN_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// What the last backup was made from.
#[derive(Default, PartialEq)]
struct Position {
    applied: Option<Lsn>,
    files: Option<Vec<(String, Vec<u8>)>>,
    zones: Option<Vec<u64>>,
}

/// Starts the thread that makes a backup at this interval, if anything has changed.
pub(crate) fn start(backups: Arc<Backups>, interval: Duration) -> Result<Worker> {
    Worker::spawn_detachable("nexus-backup", move |stop| Schedule { backups }.run(interval, stop))
}

struct Schedule {
    backups: Arc<Backups>,
}

impl Schedule {
    fn run(&self, interval: Duration, stop: &Stop) {
        let mut backed_up = Position::default();
        let mut next_backup = Instant::now() + interval;
        let mut next_check = Instant::now();
        let mut next_reading = Instant::now() + CLAIM_INTERVAL;
        let mut has_failed = false;
        loop {
            if Instant::now() >= next_check {
                let checked = self.check_routinely(&mut next_reading);
                let pause = checked.inspect_err(|error| tracing::debug!("cannot check the backups yet: {error}"));
                next_check = Instant::now() + pause.map_or(5 * TICK, |()| CLAIM_INTERVAL);
            }
            // After a failure, only the interval says when to try again.
            let is_urgent = !has_failed && (self.needs_full_backup() || self.backups.can_free_store(Occasion::Regular));
            if is_urgent || Instant::now() >= next_backup {
                match self.make_if_changed(&mut backed_up, stop) {
                    Ok(()) => has_failed = false,
                    Err(Error::Interrupted) if stop.is_due() => return,
                    Err(Error::Interrupted) => {}
                    Err(error) => {
                        has_failed = true;
                        // Log only the first failure, since an outage may be long.
                        if self.backups.failure.lock().replace(error.to_string()).is_none() {
                            tracing::warn!("the metadata could not be backed up (retrying): {error}");
                        }
                    }
                }
                next_backup = Instant::now() + interval;
            }
            if !stop.sleep(TICK.min(next_backup.saturating_duration_since(Instant::now()))) {
                return;
            }
        }
    }

    fn check_routinely(&self, next_reading: &mut Instant) -> Result<()> {
        if self.backups.checked.lock().is_none() {
            self.backups.check(Depth::Listing)?;
            self.backups.keep_ballast();
        } else if Instant::now() >= *next_reading {
            self.backups.check(Depth::NewestChain)?;
            *next_reading = Instant::now() + CHAIN_INTERVAL;
            self.backups.has_ballast.store(false, Ordering::Relaxed);
            self.backups.keep_ballast();
        } else {
            self.backups.check_claim()?;
        }
        Ok(())
    }

    fn needs_full_backup(&self) -> bool {
        self.backups.is_damaged.load(Ordering::Relaxed) || self.backups.has_old_key.load(Ordering::Relaxed)
    }

    fn make_if_changed(&self, backed_up: &mut Position, stop: &Stop) -> Result<()> {
        if self.backups.can_free_store(Occasion::Regular) {
            self.backups.free_full_store(&mut *self.backups.lock_chain(stop)?, Occasion::Regular)?;
        }
        self.backups.note_live_damage()?;
        // The position is read before the backup, so that a change during the backup makes another one due.
        let now = Position {
            applied: self.backups.root.stats().map(|stats| stats.last).ok(),
            files: self.backups.files().ok(),
            zones: self.backups.shared().map(|zones| zones.position()),
        };
        if now != *backed_up
            || self.needs_full_backup()
            || self.backups.has_news.load(Ordering::Relaxed)
            || self.backups.has_new_garbage()
            || self.backups.lists_expired_backups(Occasion::Regular)
            || self.backups.database.may_have_changed()
        {
            self.backups.make(stop)?;
            *backed_up = now;
        }
        Ok(())
    }
}
