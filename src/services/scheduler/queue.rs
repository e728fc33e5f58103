//! The operations on the queue: those of users, and those that take a job and give it back.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nexus_kernel::Error as KernelError;
use nexus_kernel::model::{Attempt as Mark, AttemptState};

use super::job::{Job, NewJob, Origin};
use super::{JobQueue, Scheduler, store};
use crate::api::Bundle;
use crate::api::jobs::{JobInfo, JobState, Outcome, Settings, SettingsChange};
use crate::db::Sql;
use crate::error::{Result, invalid, refused};
use crate::event_bus::Topic;
use crate::tasks::{Identity, bundles};
use crate::util::random;

const NEXT_ID: &str = "jobs_last_id";
const MAX_KEY_BYTES: usize = 256;
/// How far the estimate of the queue's length may lag behind, since a count can overwrite a submission.
const ESTIMATE_MARGIN: u64 = 1000;
const MAX_LISTED: u64 = 200;
const MAX_DETAIL_CHARS: usize = 1024;
const MAX_WAIT: Duration = Duration::from_secs(5);
/// How often the record store is asked, if the bus announces nothing.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the jobs of a zone without a quorum are left to other nodes.
const QUORUM_BACKOFF: Duration = Duration::from_secs(2);

impl JobQueue for Scheduler {
    fn enqueue(&self, sql: &mut Sql<'_>, new: &NewJob) -> Result<(u64, bool)> {
        if let Some(key) = &new.key
            && let Some(job) = store::with_key(sql, &new.definition.rights.added_by, key)?
        {
            return Ok((job.id, false));
        }
        self.check_room(sql)?;
        let id = sql.counter(NEXT_ID)?.unwrap_or(0) + 1;
        sql.set_counter(NEXT_ID, id)?;
        store::put(sql, &Job::new(id, random()?, new.clone(), self.parts.clock().now_ms()))?;
        new.bundles().try_for_each(|digest| bundles::hold(sql, &store::holder(id), digest))?;
        Ok((id, true))
    }

    fn announce(&self) {
        self.parts.bus.signal(Topic::Jobs);
    }

    fn origin(&self, sql: &mut Sql<'_>, job: u64) -> Result<Option<Origin>> {
        Ok(store::get(sql, job)?.and_then(|job| job.submitted.origin))
    }
}

/// Whether a job's trigger has as many jobs running as it may.
fn is_at_limit(sql: &mut Sql<'_>, job: &Job) -> Result<bool> {
    let Some(limit) = job.definition().concurrency else { return Ok(false) };
    let now_ms = sql.clock().now_ms();
    let running = store::running(sql)?.into_iter().filter(|other| other.due_ms >= now_ms);
    Ok(running.filter(|other| other.trigger() == job.trigger()).count() as u64 >= limit.get())
}

/// Reads a job. With `owner`, those of others do not exist.
fn owned(sql: &mut Sql<'_>, id: u64, owner: Option<&Identity>) -> Result<Job> {
    let is_visible = |job: &Job| owner.is_none_or(|owner| job.definition().rights.added_by == *owner);
    store::get(sql, id)?.filter(is_visible).ok_or_else(|| store::unknown(id))
}

impl Scheduler {
    /// Counting is slow, so it is done only when the estimate is near the limit.
    fn check_room(&self, sql: &mut Sql<'_>) -> Result<()> {
        let limit = store::settings(sql, &self.parts.host.node())?.max_queued;
        if self.counts.queued.fetch_add(1, Ordering::Relaxed) + ESTIMATE_MARGIN >= limit {
            let queued = store::count(sql, JobState::Queued)?;
            self.counts.queued.store(queued + u64::from(queued < limit), Ordering::Relaxed);
            if queued >= limit {
                return Err(refused!(Busy, "the queue is full with {queued} jobs")
                    .hint("wait, or raise `job config --max-queued`"));
            }
        }
        Ok(())
    }

    /// Adds a job with the bundles that it names.
    pub(super) fn submit(&self, new: &NewJob, files: &[Bundle]) -> Result<(u64, bool)> {
        if new.key.as_ref().is_some_and(|key| key.is_empty() || key.len() > MAX_KEY_BYTES) {
            return Err(invalid!("an idempotency key has 1 to {MAX_KEY_BYTES} bytes"));
        }
        let submit = || {
            self.parts.db.transact(|sql| {
                let (id, is_new) = self.enqueue(sql, new)?;
                let mut files = files.iter().filter(|_| is_new);
                files
                    .try_for_each(|bundle| bundles::store(sql, &store::holder(id), bundle).map(drop))
                    .map(|()| (id, is_new))
            })
        };
        let submitted = match submit() {
            // Another node has just added a job with this key or number.
            Err(crate::Error::Store(KernelError::Exists)) => submit(),
            submitted => submitted,
        };
        submitted.inspect(|_| self.announce())
    }

    pub(super) fn list(
        &self,
        owner: Option<&Identity>,
        state: Option<JobState>,
        before: Option<u64>,
        limit: u64,
    ) -> Result<Vec<JobInfo>> {
        let jobs =
            store::list(&mut self.parts.db.read()?, owner, state, before.unwrap_or(u64::MAX), limit.min(MAX_LISTED))?;
        let brief = |mut job: Job| {
            job.attempts = Vec::from_iter(job.attempts.pop());
            job.into_info()
        };
        Ok(jobs.into_iter().map(brief).collect())
    }

    /// Returns a job, after waiting a while for it to end.
    pub(super) fn show(&self, id: u64, owner: Option<&Identity>, wait: Duration) -> Result<JobInfo> {
        let deadline = Instant::now() + wait.min(MAX_WAIT);
        loop {
            let (seen, job) = (self.parts.bus.count(Topic::Jobs), owned(&mut self.parts.db.read()?, id, owner)?);
            let left = deadline.saturating_duration_since(Instant::now());
            if job.state.has_ended() || left.is_zero() || !self.is_running() {
                return Ok(job.into_info());
            }
            self.parts.bus.wait(Topic::Jobs, seen, left.min(POLL_INTERVAL));
        }
    }

    /// Returns the output of an attempt from an offset on, and the offset at which it really starts.
    pub(super) fn output(&self, job: u64, attempt: u64, offset: u64) -> Result<(u64, Vec<u8>)> {
        store::output(&mut self.parts.db.read()?, job, attempt, offset)
    }

    pub(super) fn cancel(&self, id: u64, owner: Option<&Identity>) -> Result<JobInfo> {
        self.change(id, owner, |_, job| {
            match job.state {
                JobState::Queued => (job.state, job.due_ms) = (JobState::Cancelled, self.parts.clock().now_ms()),
                JobState::Running => job.is_cancelling = true,
                JobState::Cancelled => {}
                state => return Err(refused!(InvalidState, "job {id} cannot be cancelled: its state is {state}")),
            }
            Ok(())
        })
    }

    pub(super) fn retry(&self, id: u64, owner: Option<&Identity>) -> Result<JobInfo> {
        self.change(id, owner, |sql, job| match job.state {
            JobState::Dead | JobState::Cancelled => {
                self.check_room(sql).map(|()| job.revive(self.parts.clock().now_ms()))
            }
            JobState::Succeeded => {
                Err(refused!(InvalidState, "job {id} has succeeded").hint("`nexus-fuse job rerun` runs a copy of it"))
            }
            state => Err(refused!(InvalidState, "job {id} is still {state}")),
        })
    }

    fn change(
        &self,
        id: u64,
        owner: Option<&Identity>,
        change: impl Fn(&mut Sql<'_>, &mut Job) -> Result<()>,
    ) -> Result<JobInfo> {
        let changed = self.parts.db.transact(|sql| {
            let mut job = owned(sql, id, owner)?;
            change(sql, &mut job).and_then(|()| store::put(sql, &job)).map(|()| job.into_info())
        });
        changed.inspect(|_| self.announce())
    }

    pub(super) fn rerun(&self, id: u64, owner: Option<&Identity>, same_context: bool) -> Result<(u64, bool)> {
        let submitted = self.parts.db.transact(|sql| {
            let job = owned(sql, id, owner)?;
            let inputs =
                job.attempts.into_iter().rev().find_map(|attempt| attempt.inputs).or(job.submitted.inputs.clone());
            if same_context && inputs.is_none() {
                return Err(refused!(InvalidState, "job {id} has never got as far as resolving its context"));
            }
            let inputs = inputs.filter(|_| same_context);
            self.enqueue(sql, &NewJob { key: None, rerun_of: Some(id), inputs, ..job.submitted })
        });
        submitted.inspect(|_| self.announce())
    }

    pub(super) fn configure(&self, change: &SettingsChange) -> Result<Settings> {
        if *change != SettingsChange::default() {
            self.parts.db.transact(|sql| store::configure(sql, &self.parts.host.node(), change))?;
            self.announce();
        }
        self.settings()
    }

    pub(super) fn settings(&self) -> Result<Settings> {
        store::settings(&mut self.parts.db.read()?, &self.parts.host.node())
    }

    /// Takes the lease of the next job that this node can run.
    pub(super) fn claim(&self, settings: &Settings, worker: Option<&str>) -> Result<Option<Job>> {
        let (db, mut sql) = (&self.parts.db, self.parts.db.read()?);
        let heads = store::heads(&mut sql)?;
        if heads.is_empty() || self.parts.host.fs().is_read_only() {
            return Ok(None);
        }
        let running = store::running_owners(&mut sql, self.parts.clock().now_ms())?;
        let heads = self.turns.lock().order(heads, &running, self.parts.clock().now_ms());
        let has_room = |running: &[String]| (running.len() as u64) < settings.concurrency;
        for head in heads.iter().filter(|head| has_room(&running) && self.can_change(&head.zone)) {
            let claimed = db.transact(|sql| {
                let clock = sql.clock();
                let first = store::lock_first(sql, &head.lane, clock.now_ms())?;
                let Some(mut job) = first else { return Ok(None) };
                if !has_room(&store::running_owners(sql, clock.now_ms())?) || is_at_limit(sql, &job)? {
                    return Ok(None);
                }
                job.holder = self.holder;
                job.start(self.parts.host.node(), worker.map(str::to_owned), settings.lease_sec, clock.now_ms());
                store::drop_output(sql, job.id, job.attempts.first().map_or(0, |attempt| attempt.number))?;
                store::put(sql, &job).map(|()| Some(job))
            })?;
            if claimed.is_some() {
                self.turns.lock().note(&head.owner);
                return Ok(claimed);
            }
        }
        Ok(None)
    }

    /// Whether this node shows a zone, and has its quorum.
    pub(super) fn can_change(&self, id: &[u8; 16]) -> bool {
        let tree = &self.parts.tree;
        let is_shown = |index: &_| tree.zone_sites().is_ok_and(|sites| sites.contains_key(index));
        let Some(zone) = tree.zone_index(id).filter(is_shown).and_then(|index| tree.zone(index).ok()) else {
            return false;
        };
        if self.unavailable.lock().get(id).is_some_and(|until| Instant::now() < *until) {
            return false;
        }
        let has_quorum = zone.confirm_quorum().is_ok();
        if !has_quorum {
            self.unavailable.lock().insert(*id, Instant::now() + QUORUM_BACKOFF);
        }
        has_quorum
    }

    /// Makes sure that an attempt will not merge from now on. Returns whether it has merged already.
    pub(super) fn revoke(&self, job: &Job, zone: &[u8; 16]) -> Result<bool> {
        let mark = Mark { job: job.mark, number: job.attempt(), state: AttemptState::Revoked };
        match self.parts.host.set_attempt(self.parts.tree.zone_index(zone).ok_or(KernelError::Remote)?, mark) {
            Ok(()) | Err(KernelError::Conflict) => Ok(false),
            Err(KernelError::Exists) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Ends the latest attempt of `job`, if that is still running and `outcome` returns how it has ended.
    pub(super) fn conclude(&self, job: &Job, outcome: impl Fn(&Job) -> Option<(Outcome, String)>) -> Result<()> {
        let concluded = self.parts.db.transact(|sql| {
            let current = store::get(sql, job.id)?.filter(|current| current.is_running(job.attempt()));
            let Some(((outcome, detail), mut current)) = current.as_ref().and_then(&outcome).zip(current) else {
                return Ok(None);
            };
            let detail: String = detail.chars().take(MAX_DETAIL_CHARS).collect();
            current.conclude(outcome, &detail, self.parts.clock().now_ms());
            store::put(sql, &current).map(|()| Some(outcome))
        })?;
        let counter = match concluded {
            Some(Outcome::Merged | Outcome::Finished) => Some(&self.counts.succeeded),
            Some(Outcome::Failed | Outcome::TimedOut | Outcome::Conflict) => Some(&self.counts.failed),
            Some(Outcome::LeaseLost) => Some(&self.counts.leases_lost),
            Some(Outcome::Interrupted | Outcome::Cancelled) | None => None,
        };
        counter.map(|counter| counter.fetch_add(1, Ordering::Relaxed));
        self.announce();
        Ok(())
    }
}
