//! The thread that fires triggers. Every node runs it; a trigger's position moves in the transaction that adds its jobs,
//! and only from where that node saw it, so each event and each run gives one job.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use nexus_kernel::Error as KernelError;

use super::Triggers;
use super::cron::Schedule;
use super::files::{Effect, Effects, Watch};
use super::store::{self, Source, Trigger};
use crate::api::triggers::{FileEvent, TriggerStatus};
use crate::error::{Error, Result};
use crate::event_bus::Topic;
use crate::event_log::{self, Feed, FeedPage};
use crate::scheduler::JobQueue;
use crate::util::Stop;

/// How often the record store is asked, if the bus announces nothing.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a wait checks whether to stop.
const STOP_INTERVAL: Duration = Duration::from_millis(100);
/// The most jobs in one transaction.
const BATCH: usize = 100;
/// The most pages of the log that a pass keeps, for the triggers that are at the same position.
const CACHED_PAGES: usize = 4;

/// A trigger's source on this node.
enum Armed {
    Files(Box<Watch>),
    Cron(Box<Result<Schedule>>),
}

/// The triggers that this node can fire.
#[derive(Default)]
struct Table {
    revision: u64,
    /// The paths that the zones had.
    sites: Vec<([u8; 16], PathBuf)>,
    triggers: Vec<(Trigger, Armed)>,
}

/// One look at all triggers.
struct Pass<'a> {
    queue: &'a dyn JobQueue,
    log_end: u64,
    pages: HashMap<u64, Option<FeedPage>>,
    /// The triggers that only move on, from one position to another. They share a transaction.
    idle: Vec<(Feed, u64, u64)>,
    backlog: u64,
    /// The time until the next pass.
    pause: Duration,
}

impl Triggers {
    pub(super) fn watch(&self, stop: &Stop) {
        let (mut table, bus) = (Table::default(), &self.parts.bus);
        // The time at which the schedules were last known to agree with the clock.
        let mut checked_sec = i64::MAX;
        while !stop.is_due() {
            let seen = bus.count(Topic::Log);
            let now = self.parts.clock().now_sec();
            let pause = self.refresh(&mut table).and_then(|()| {
                if now < checked_sec {
                    self.rewind_schedules(&table, now)?;
                }
                checked_sec = now;
                self.pass(&table, stop)
            });
            let pause = pause.inspect_err(|error| tracing::debug!("triggers wait: {error}")).unwrap_or(POLL_INTERVAL);
            let until = Instant::now() + pause;
            while bus.count(Topic::Log) == seen && Instant::now() < until && !stop.is_due() {
                bus.wait(Topic::Log, seen, until.saturating_duration_since(Instant::now()).min(STOP_INTERVAL));
            }
        }
        self.parts.log.set_urgent_closes(Vec::new());
    }

    fn refresh(&self, table: &mut Table) -> Result<()> {
        let sites = self.parts.tree.zone_sites()?.into_values().map(|site| (site.id, site.path));
        let (revision, sites) = (self.parts.revision.current()?, Vec::from_iter(sites));
        if table.revision == revision && table.sites == sites {
            return Ok(());
        }
        let (mut triggers, mut urgent) = (Vec::new(), Vec::new());
        for trigger in store::all(&mut self.parts.db.read()?)? {
            let armed = match &trigger.source {
                // Such a node could not tell what the job may read.
                _ if self.parts.tree.zone_index(&trigger.definition.rights.zone).is_none() => continue,
                Source::Cron(spec) => Armed::Cron(Box::new(Schedule::parse(spec))),
                Source::Files { on, pattern, filter } => {
                    let Some(matcher) = pattern.matcher(&self.parts.tree)? else { continue };
                    urgent.extend(on.contains(&FileEvent::Closed).then(|| matcher.clone()));
                    Armed::Files(Box::new(Watch {
                        on: on.clone(),
                        matcher,
                        filter: filter.clone(),
                        excluded: filter.excluded()?,
                    }))
                }
            };
            triggers.push((trigger, armed));
        }
        self.parts.log.set_urgent_closes(urgent);
        *table = Table { revision, sites, triggers };
        Ok(())
    }

    /// Brings back the schedules whose next run was chosen by a clock that was ahead. This is done only at the start and
    /// when the clock has gone back, or a node whose clock is behind would repeat the runs of the others forever.
    fn rewind_schedules(&self, table: &Table, now: i64) -> Result<()> {
        for (trigger, armed) in &table.triggers {
            let Armed::Cron(schedule) = armed else { continue };
            let Ok(schedule) = &**schedule else { continue };
            self.parts.db.transact(|sql| match store::status(sql, trigger)? {
                Some(status) if status.next_sec.is_some_and(|next| schedule.skips_runs(now, next)) => {
                    store::set_status(sql, trigger, &TriggerStatus { next_sec: schedule.after(now), ..status })
                }
                _ => Ok(()),
            })?;
        }
        Ok(())
    }

    /// Fires what is due, and returns the time until the next pass.
    fn pass(&self, table: &Table, stop: &Stop) -> Result<Duration> {
        let (queue, db) = (self.queue.upgrade().ok_or(KernelError::Stale)?, &self.parts.db);
        let (statuses, log_end) = match table.triggers.is_empty() {
            true => Default::default(),
            false => (store::statuses(&mut db.read()?)?, event_log::end(&mut db.read()?)?),
        };
        let (pages, idle, mut waiting) = (HashMap::new(), Vec::new(), 0);
        let mut pass = Pass { queue: &*queue, log_end, pages, idle, backlog: 0, pause: POLL_INTERVAL };
        for (trigger, armed) in table.triggers.iter().take_while(|_| !stop.is_due()) {
            let Some(status) = statuses.get(&trigger.key()) else { continue };
            let fired = match armed {
                Armed::Files(watch) => self.follow(trigger, watch, &mut pass),
                Armed::Cron(schedule) => self.keep_time(trigger, schedule, status.next_sec, &mut pass),
            };
            let error = match fired {
                // Another node has added a job with the same number.
                Err(Error::Store(KernelError::Exists | KernelError::Conflict)) => continue,
                Err(error @ Error::Store(_)) => return Err(error),
                fired => fired.err().map(|error| error.to_string()),
            };
            waiting += u64::from(error.is_some());
            if error != status.error {
                db.transact(|sql| match store::status(sql, trigger)? {
                    Some(status) => store::set_status(sql, trigger, &TriggerStatus { error: error.clone(), ..status }),
                    None => Ok(()),
                })?;
            }
        }
        if !pass.idle.is_empty() {
            db.transact(|sql| {
                pass.idle.iter().try_for_each(|(feed, from, to)| feed.advance(sql, *from, *to).map(drop))
            })?;
        }
        self.counts.waiting.store(waiting, Ordering::Relaxed);
        self.counts.backlog.store(pass.backlog, Ordering::Relaxed);
        Ok(pass.pause)
    }

    /// Moves a file trigger over the next events. It stops before a job that the queue refuses.
    fn follow(&self, trigger: &Trigger, watch: &Watch, pass: &mut Pass<'_>) -> Result<()> {
        let feed = trigger.feed();
        let db = &self.parts.db;
        let Some(from) = feed.position(&mut db.read()?)?.filter(|from| *from < pass.log_end) else { return Ok(()) };
        pass.backlog = pass.backlog.max(pass.log_end - from);
        if pass.pages.len() > CACHED_PAGES {
            pass.pages.clear();
        }
        let page = match pass.pages.entry(from) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(new) => {
                let mut page = feed.read(&mut db.read()?, &self.parts.tree)?;
                page.iter_mut().for_each(|page| page.fold_replacements(&self.parts.tree));
                new.insert(page)
            }
        };
        let Some(page) = page.as_ref().filter(|page| page.from == from) else { return Ok(()) };
        let Effects { found: effects, end, is_waiting } = self.effects(trigger, watch, page, BATCH, pass.queue)?;
        if effects.is_empty() && page.missed == 0 {
            pass.idle.extend((end != from).then_some((feed, from, end)));
        } else {
            let (fired, lost, refusal) = db.transact(|sql| {
                let is_ours = feed.position(sql)? == Some(from);
                let Some(old) = store::status(sql, trigger)?.filter(|_| is_ours) else { return Ok((0, 0, None)) };
                let (mut new, mut to, mut refusal) = (old.clone(), end, None);
                for (seq, effect) in &effects {
                    match effect {
                        Effect::Gap => new.gaps += 1,
                        Effect::TooDeep => new.too_deep += 1,
                        Effect::Job(job) => match pass.queue.enqueue(sql, job) {
                            Err(error @ (Error::Invalid(_) | Error::Refused(_))) => {
                                (to, refusal) = (seq - 1, Some(error));
                                break;
                            }
                            added => new.fired += u64::from(added?.1),
                        },
                    }
                }
                new.expired += page.missed;
                if to != from {
                    feed.advance(sql, from, to)?;
                    store::set_status(sql, trigger, &new)?;
                }
                Ok((new.fired - old.fired, new.gaps - old.gaps + new.too_deep - old.too_deep + page.missed, refusal))
            })?;
            self.counts.lost.fetch_add(lost, Ordering::Relaxed);
            self.announce(fired, pass.queue);
            refusal.map_or(Ok(()), Err)?;
        }
        if end < pass.log_end && !is_waiting {
            pass.pause = Duration::ZERO;
        }
        Ok(())
    }

    /// Submits the job of a schedule whose `next` run has been reached.
    fn keep_time(
        &self,
        trigger: &Trigger,
        schedule: &Result<Schedule>,
        next: Option<i64>,
        pass: &mut Pass<'_>,
    ) -> Result<()> {
        let (schedule, mut next) = (schedule.as_ref().map_err(Error::clone)?, next);
        if let Some(reached) = next.filter(|next| *next <= self.parts.clock().now_sec()) {
            let (run, following) = schedule.due(reached, self.parts.clock().now_sec());
            // Without its owner or its files, the trigger waits rather than fill the queue with jobs that fail.
            self.parts.namespaces.task_viewpoint(&self.parts.tasks.task(&trigger.definition.rights)?)?;
            let fired = self.parts.db.transact(|sql| {
                let Some(old) = store::status(sql, trigger)?.filter(|old| old.next_sec == next) else { return Ok(0) };
                let added = run.map(|run| pass.queue.enqueue(sql, &schedule.job(trigger, run))).transpose()?;
                let fired = u64::from(added.is_some());
                store::set_status(
                    sql,
                    trigger,
                    &TriggerStatus { fired: old.fired + fired, next_sec: following, ..old },
                )?;
                Ok(fired)
            })?;
            self.announce(fired, pass.queue);
            next = following;
        }
        let wait_ms = next.map_or(i64::MAX, |next| next.saturating_mul(1000) - self.parts.clock().now_ms());
        pass.pause = pass.pause.min(Duration::from_millis(wait_ms.try_into().unwrap_or(0)));
        Ok(())
    }

    fn announce(&self, fired: u64, queue: &dyn JobQueue) {
        if fired > 0 {
            self.counts.fired.fetch_add(fired, Ordering::Relaxed);
            queue.announce();
        }
    }
}
