//! [`Scheduler`]: a leased queue of jobs, whose changes to files take effect exactly once.
//! docs/internals/scheduler.md explains why.

mod attempt;
mod dispatch;
mod job;
mod policy;
mod queue;
mod remote;
pub(crate) mod store;
mod threads;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;

use crate::context::{self, ContextResolver};
use crate::db::Sql;
use crate::error::Result;
use crate::event_bus::Topic;
use crate::parts::Parts;
use crate::registry::{Context, Metric, Service, Trouble, TroubleKind};
use crate::skills::{self, SkillCatalog};
use crate::triggers::Triggers;
use crate::util::{Worker, random};

use attempt::Attempt;
pub(crate) use dispatch::job_definition;
pub(crate) use job::{Definition, NewJob, Origin};
pub(crate) use store::create_tables;

const NAME: &str = "scheduler";

/// What other services can ask of the scheduler.
pub(crate) trait JobQueue: Send + Sync {
    /// Adds a job in the caller's transaction. Returns its number, and whether it is new: a job whose owner already has
    /// one with that key is not added. Fails with [`Error::Refused`](crate::Error::Refused) if the queue is full.
    fn enqueue(&self, sql: &mut Sql<'_>, job: &NewJob) -> Result<(u64, bool)>;
    /// Wakes the workers, once that transaction has been committed.
    fn announce(&self);
    /// Returns the triggers that led to a job.
    fn origin(&self, sql: &mut Sql<'_>, job: u64) -> Result<Option<Origin>>;
}

pub(crate) struct Scheduler {
    this: Weak<Scheduler>,
    parts: Parts,
    contexts: Arc<dyn ContextResolver>,
    skills: Arc<dyn SkillCatalog>,
    pub triggers: Arc<Triggers>,
    /// Tells this process's leases from those that it held before a restart.
    holder: u64,
    turns: Mutex<policy::Turns>,
    /// The zones without a quorum, and when to try them again.
    unavailable: Mutex<HashMap<[u8; 16], Instant>>,
    attempts: Mutex<Vec<Arc<Attempt>>>,
    counts: Counts,
    is_running: AtomicBool,
    threads: Mutex<Vec<Worker>>,
}

#[derive(Default)]
struct Counts {
    /// Counted every few seconds, and raised by this node's submissions in between.
    queued: AtomicU64,
    dead: AtomicU64,
    recently_dead: AtomicU64,
    succeeded: AtomicU64,
    failed: AtomicU64,
    leases_lost: AtomicU64,
}

impl Scheduler {
    pub(crate) fn new(
        parts: Parts,
        contexts: Arc<dyn ContextResolver>,
        skills: Arc<dyn SkillCatalog>,
    ) -> Arc<Scheduler> {
        Arc::new_cyclic(|this: &Weak<Scheduler>| Scheduler {
            this: this.clone(),
            triggers: Triggers::new(parts.clone(), this.clone()),
            parts,
            contexts,
            skills,
            holder: random().unwrap_or_default(),
            turns: Mutex::default(),
            unavailable: Mutex::default(),
            attempts: Mutex::default(),
            counts: Counts::default(),
            is_running: AtomicBool::new(false),
            threads: Mutex::default(),
        })
    }

    fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }
}

impl Service for Scheduler {
    fn name(&self) -> &str {
        NAME
    }

    fn summary(&self) -> &str {
        "jobs, and the triggers that submit them"
    }

    fn needs(&self) -> &[&str] {
        &[context::NAME, skills::NAME]
    }

    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        let this = self.this.upgrade().ok_or(nexus_kernel::Error::Stale)?;
        self.is_running.store(true, Ordering::SeqCst);
        let started = this.start_threads().and_then(|()| self.triggers.start());
        started.map(|threads| self.threads.lock().extend(threads)).inspect_err(|_| self.stop())
    }

    /// The running jobs are stopped, and return to the queue.
    fn stop(&self) {
        self.is_running.store(false, Ordering::SeqCst);
        self.parts.bus.wake(Topic::Jobs);
        let threads = std::mem::take(&mut *self.threads.lock());
        drop(threads);
        self.await_attempts();
    }

    fn troubles(&self) -> Vec<Trouble> {
        let dead = self.counts.recently_dead.load(Ordering::Relaxed);
        let message =
            format!("jobs have used up their retries in the last day ({dead}): see `nexus-fuse job ls --state dead`");
        (dead > 0)
            .then(|| Trouble::new(TroubleKind::JobsDead, message))
            .into_iter()
            .chain(self.triggers.trouble())
            .collect()
    }

    fn metrics(&self) -> Vec<Metric> {
        let metric = |name: &'static str, help, value: &AtomicU64| Metric {
            name,
            help,
            is_counter: name.ends_with("_total"),
            value: value.load(Ordering::Relaxed),
        };
        let (counts, running) = (&self.counts, AtomicU64::new(self.attempts.lock().len() as u64));
        let own = [
            metric("nexus_jobs_queued", "Jobs that wait in the queue.", &counts.queued),
            metric("nexus_jobs_running", "Jobs that this daemon and its workers are running.", &running),
            metric("nexus_jobs_dead", "Jobs that have used up their retries.", &counts.dead),
            metric("nexus_jobs_succeeded_total", "Jobs whose success this daemon has recorded.", &counts.succeeded),
            metric("nexus_job_failures_total", "Attempts that failed, timed out or had a conflict.", &counts.failed),
            metric(
                "nexus_job_leases_lost_total",
                "Attempts whose worker was not heard from in time.",
                &counts.leases_lost,
            ),
        ];
        own.into_iter().chain(self.triggers.metrics()).collect()
    }
}
