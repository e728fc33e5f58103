//! The scheduler's background work: takes jobs, renews their leases, takes expired ones back, and removes old ones.
//!
//! Each has a thread of its own, because a wait for a zone's quorum must not delay a renewal.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::attempt::Attempt;
use super::job::Job;
use super::queue::POLL_INTERVAL;
use super::{Scheduler, store};
use crate::api::jobs::{JobState, Outcome};
use crate::error::Result;
use crate::event_bus::Topic;
use crate::util::{Stop, Worker};

/// The interval between checks of this node's attempts. It bounds the delay of a cancellation.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);
const RECOVERY_INTERVAL: Duration = Duration::from_millis(500);
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// How long `status` warns of a dead job.
const DEAD_WARNING_MS: i64 = 24 * 3600 * 1000;

/// Logs an error. The work is tried again shortly, and `status` reports a record store that is away.
fn note(action: &str, result: Result<()>) {
    if let Err(error) = result {
        tracing::debug!("cannot {action}: {error}");
    }
}

impl Scheduler {
    pub(super) fn start_threads(self: Arc<Self>) -> nexus_kernel::Result<()> {
        let spawn = |name, work: fn(&Scheduler, &Stop)| {
            let this = self.clone();
            Worker::spawn(name, move |stop| work(&this, stop)).map(|thread| self.threads.lock().push(thread))
        };
        spawn("job-dispatch", Scheduler::dispatch)?;
        spawn("job-leases", Scheduler::keep_leases)?;
        spawn("job-recovery", Scheduler::recover)
    }

    fn dispatch(&self, _: &Stop) {
        loop {
            let seen = self.parts.bus.count(Topic::Jobs);
            if !self.is_running() {
                return;
            }
            note("take a job", self.fill_slots());
            self.parts.bus.wait(Topic::Jobs, seen, POLL_INTERVAL);
        }
    }

    fn fill_slots(&self) -> Result<()> {
        while self.parts.tasks.has_runner() && self.is_running() {
            let settings = self.settings()?;
            let busy = self.attempts.lock().iter().filter(|attempt| attempt.worker.is_none()).count();
            let job = ((busy as u64) < settings.slots).then(|| self.claim(&settings, None)).transpose()?;
            let Some(job) = job.flatten() else { break };
            self.spawn(job, None)?;
        }
        Ok(())
    }

    fn keep_leases(&self, stop: &Stop) {
        while stop.sleep(RENEWAL_INTERVAL) {
            let attempts = self.attempts.lock().clone();
            if !attempts.is_empty() {
                note("renew the leases of jobs", self.renew(&attempts));
            }
        }
    }

    /// An attempt goes on while the record store is away. Its mark keeps that safe, and it stops when it learns that it
    /// has been replaced.
    fn renew(&self, attempts: &[Arc<Attempt>]) -> Result<()> {
        let (lease_sec, running) = (self.settings()?.lease_sec, store::running(&mut self.parts.db.read()?)?);
        for attempt in attempts {
            let (id, number) = (attempt.job.id, attempt.job.attempt());
            let Some(job) = running.iter().find(|job| job.id == id && job.is_running(number)) else {
                let _ = attempt.stop.set(Outcome::LeaseLost);
                continue;
            };
            if job.is_cancelling {
                let _ = attempt.stop.set(Outcome::Cancelled);
            }
            if job.due_ms - self.parts.clock().now_ms() < (lease_sec * 1000 * 3 / 4) as i64 {
                self.parts.db.transact(|sql| {
                    let Some(mut job) = store::get(sql, id)?.filter(|job| job.is_running(number)) else {
                        return Ok(());
                    };
                    job.renew(lease_sec, self.parts.clock().now_ms());
                    store::put(sql, &job)
                })?;
            }
        }
        Ok(())
    }

    fn recover(&self, stop: &Stop) {
        let clock = self.parts.clock();
        let mut cleaned_ms = i64::MIN;
        while stop.sleep(RECOVERY_INTERVAL) {
            note("take jobs back", self.take_back_expired(stop));
            if clock.is_due(cleaned_ms, CLEANUP_INTERVAL) {
                cleaned_ms = clock.now_ms();
                note("remove old jobs", self.clean_up(stop));
                note("remove temporary branches", self.parts.tasks.sweep());
            }
        }
    }

    fn take_back_expired(&self, stop: &Stop) -> Result<()> {
        let node = self.parts.host.node();
        let has_expired = |job: &Job| {
            let is_here = job.attempts.last().is_some_and(|attempt| attempt.node == node);
            let is_alive = || self.attempts.lock().iter().any(|attempt| attempt.job.id == job.id);
            is_here && job.holder != self.holder || job.due_ms < self.parts.clock().now_ms() && !(is_here && is_alive())
        };
        for job in store::running(&mut self.parts.db.read()?)?.iter().filter(|job| !stop.is_due() && has_expired(job)) {
            note("take a job back", self.take_back(job));
        }
        Ok(())
    }

    fn take_back(&self, job: &Job) -> Result<()> {
        let has_merged = match job.merge_zone() {
            Some(zone) if !self.can_change(&zone) => return Ok(()),
            Some(zone) => self.revoke(job, &zone)?,
            None => false,
        };
        let outcome = if has_merged { Outcome::Merged } else { Outcome::LeaseLost };
        // An attempt that has set its mark meanwhile has not been revoked.
        self.conclude(job, |current| (current.marked == job.marked).then(|| (outcome, String::new())))
    }

    fn clean_up(&self, stop: &Stop) -> Result<()> {
        let mut sql = self.parts.db.read()?;
        self.counts.queued.store(store::count(&mut sql, JobState::Queued)?, Ordering::Relaxed);
        self.counts.dead.store(store::count(&mut sql, JobState::Dead)?, Ordering::Relaxed);
        let now_ms = self.parts.clock().now_ms();
        let recently_dead = store::count_dead_since(&mut sql, now_ms - DEAD_WARNING_MS)?;
        self.counts.recently_dead.store(recently_dead, Ordering::Relaxed);
        let before_ms = now_ms.saturating_sub_unsigned(self.settings()?.retention_sec.saturating_mul(1000));
        while !stop.is_due() {
            let (old, mut marks) =
                (self.parts.db.transact(|sql| store::prune(sql, before_ms))?, HashMap::<_, Vec<_>>::new());
            if old.is_empty() {
                break;
            }
            for job in old.iter().filter(|job| job.attempt() > 0) {
                let zone = job.marked.map_or(job.definition().rights.zone, |(zone, _)| zone);
                self.parts
                    .tree
                    .zone_index(&zone)
                    .into_iter()
                    .for_each(|zone| marks.entry(zone).or_default().push(job.mark));
            }
            marks.into_iter().try_for_each(|(zone, marks)| self.parts.host.forget_jobs(zone, marks))?;
        }
        Ok(())
    }
}
