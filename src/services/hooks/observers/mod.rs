//! Observers: one thread copies their events from the audit log to a queue each, and each queue that has events has a
//! thread that delivers them.

mod deliver;
mod queue;
mod select;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{Builder, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use nexus_kernel::model::FileKind;
use nexus_kernel::vfs::CacheControl;

use super::{Entry, Hook, Hooks, Phase, Table};
use crate::api::hooks::ObserverStatus;
use crate::db::Sql;
use crate::error::Result;
use crate::event_bus::Topic;
use crate::event_log::{self, Change, Feed, closes};
use crate::registry::Metric;
use crate::tree::FileKey;
use crate::util::{Stop, Worker};

pub(crate) use queue::{create_tables, last_drop_sec};
pub(crate) use select::merge_detail;

/// The most events that wait for one observer.
const MAX_BACKLOG: u64 = 100_000;
/// How often the record store is asked for news, unless the bus announces some.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Collects bursts of events into one transaction.
const STEP: Duration = Duration::from_millis(100);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
const PHASES: [Phase; 7] = [
    Phase::PostOpen,
    Phase::PostCreate,
    Phase::PostDelete,
    Phase::PostRename,
    Phase::PostSetattr,
    Phase::Closed,
    Phase::PostMerge,
];

#[derive(Default)]
pub(crate) struct Counts {
    delivered: AtomicU64,
    failed: AtomicU64,
    dropped: AtomicU64,
}

/// What this node knows about an observer.
#[derive(Default)]
struct Progress<'a> {
    /// The end of the log when its feed was last found empty.
    collected: Option<u64>,
    may_have_events: bool,
    thread: Option<ScopedJoinHandle<'a, ()>>,
}

/// The observers whose zones this node shows.
pub(super) fn all(table: &Table) -> impl Iterator<Item = &Entry> {
    PHASES.iter().flat_map(|phase| table.of(*phase))
}

fn feed(hook: &Hook) -> Feed {
    Feed::new("hook", &hook.id.to_string())
}

pub(super) fn added(sql: &mut Sql<'_>, hook: &Hook) -> Result<()> {
    if hook.phase == Phase::Closed {
        closes::subscribe(sql, &hook.author())?;
    }
    if hook.phase.is_guard() { Ok(()) } else { feed(hook).create(sql).and_then(|()| queue::create(sql, hook.id)) }
}

pub(super) fn removed(sql: &mut Sql<'_>, hook: &Hook) -> Result<()> {
    if hook.phase == Phase::Closed {
        closes::unsubscribe(sql, &hook.author())?;
    }
    feed(hook).remove(sql).and_then(|()| queue::remove(sql, hook.id))
}

pub(super) fn status(sql: &mut Sql<'_>, hook: &Hook) -> Result<Option<ObserverStatus>> {
    queue::status(sql, hook.id)
}

pub(super) fn metrics(hooks: &Hooks) -> Vec<Metric> {
    let Counts { delivered, failed, dropped } = &hooks.observed;
    let counters = [
        ("nexus_hook_deliveries_total", "Events that observers have accepted.", delivered),
        ("nexus_hook_delivery_failures_total", "Failed deliveries to observers.", failed),
        ("nexus_hook_dropped_events_total", "Events that observers will never get.", dropped),
    ];
    counters
        .map(|(name, help, count)| Metric { name, help, is_counter: true, value: count.load(Ordering::Relaxed) })
        .into()
}

pub(super) fn start(hooks: &Arc<Hooks>) -> nexus_kernel::Result<Worker> {
    let hooks = hooks.clone();
    Worker::spawn(super::NAME, move |stop| {
        let is_running = AtomicBool::new(true);
        std::thread::scope(|scope| {
            hooks.observe(scope, stop, &is_running);
            is_running.store(false, Ordering::SeqCst);
        });
    })
}

impl Hooks {
    fn observe<'a>(&'a self, scope: &'a Scope<'a, '_>, stop: &Stop, is_running: &'a AtomicBool) {
        let (mut observers, mut sweep_at) = (HashMap::new(), Instant::now());
        loop {
            if sweep_at <= Instant::now() {
                sweep_at = Instant::now() + SWEEP_INTERVAL;
                if let Err(error) = self.parts.tasks.sweep() {
                    tracing::debug!("cannot remove the temporary branches of interrupted merges: {error}");
                }
            }
            let (seen, poll_at) = (self.parts.bus.count(Topic::Log), Instant::now() + POLL_INTERVAL);
            let is_behind = self.tend(&mut observers, scope, is_running).unwrap_or_else(|error| {
                tracing::debug!("observers wait: {error}");
                false
            });
            let step = if observers.is_empty() { POLL_INTERVAL } else { STEP };
            loop {
                if !stop.sleep(if is_behind { Duration::ZERO } else { step }) {
                    return;
                } else if is_behind || self.parts.bus.count(Topic::Log) != seen || Instant::now() >= poll_at {
                    break;
                }
            }
        }
    }

    /// Collects a page for each observer, and starts its deliveries. Returns whether there are more pages.
    fn tend<'a>(
        &'a self,
        observers: &mut HashMap<i64, Progress<'a>>,
        scope: &'a Scope<'a, '_>,
        is_running: &'a AtomicBool,
    ) -> Result<bool> {
        let (table, mut is_behind) = (self.table()?, false);
        let end = all(&table).next().map(|_| event_log::end(&mut self.parts.db.read()?)).transpose()?;
        observers.retain(|id, progress| {
            progress.thread.take_if(|thread| thread.is_finished());
            progress.thread.is_some() || all(&table).any(|entry| entry.hook.id == *id)
        });
        for entry in all(&table) {
            let (id, progress) = (entry.hook.id, observers.entry(entry.hook.id).or_default());
            if progress.collected != end {
                match self.collect(entry) {
                    Ok(true) => is_behind = true,
                    Ok(false) => progress.collected = end,
                    Err(error) => tracing::debug!("cannot collect the events of hook {}: {error}", entry.hook.name),
                }
                progress.may_have_events = true;
            }
            if progress.may_have_events && progress.thread.is_none() {
                progress.may_have_events = queue::head(&mut self.parts.db.read()?, id)?.is_some();
                let spawn =
                    || Builder::new().name("observer".into()).spawn_scoped(scope, move || self.deliver(id, is_running));
                progress.thread = progress.may_have_events.then(spawn).and_then(Result::ok);
            }
        }
        Ok(is_behind)
    }

    /// Where this node shows the zone of a hook. The queue has paths from there, which are the same on every member.
    fn zone_path(&self, hook: &Hook) -> Result<PathBuf> {
        let site = self.parts.tree.zone_sites()?.into_values().find(|site| site.id == hook.pattern.zone);
        Ok(site.ok_or(nexus_kernel::Error::Stale)?.path)
    }

    /// Queues an observer's events of one page, and advances its feed in the same transaction. Returns whether the log has
    /// more.
    fn collect(&self, entry: &Entry) -> Result<bool> {
        let (db, tree, hook) = (&self.parts.db, &self.parts.tree, &entry.hook);
        let (feed, zone_path) = (feed(hook), self.zone_path(hook)?);
        let Some(mut page) = feed.read(&mut db.read()?, tree)? else { return Ok(false) };
        // The page may end within a merge that is still being applied.
        if hook.phase == Phase::PostMerge && !tree.fs().locked_subtrees().is_empty() {
            return Err(nexus_kernel::Error::Busy.into());
        }
        // The page and the matcher must agree on where the zone is.
        if hook.pattern.matcher(tree)?.is_none_or(|now| now.base != entry.matcher.base) {
            return Err(nexus_kernel::Error::Stale.into());
        }
        let (has_more, is_cut) =
            (page.is_full(), hook.phase == Phase::PostMerge && select::keep_merges_whole(&mut page));
        page.fold_replacements(tree);
        let is_file = |change: &Change| {
            let file = tree.candidates(&FileKey { zone: change.zone, ino: change.ino }).pop();
            file.and_then(|file| tree.fs().peek(file)).is_some_and(|inode| inode.kind == FileKind::Regular)
        };
        let is_active = !self.standing(hook)?.is_lapsed();
        let found = if is_active { select::events(entry, &page.changes, &is_file) } else { Vec::new() };
        let gaps = page.changes.iter().filter(|change| change.op == "gap" && change.zone == hook.pattern.zone);
        let has_gap = page.missed > 0 || gaps.filter(|gap| gap.branch.is_none()).count() > 0;
        let overflow = db.transact(|sql| {
            if !feed.advance(sql, page.from, page.to)? {
                return Ok(0);
            }
            if has_gap {
                queue::note_failure(sql, hook.id, "the audit log has a gap, so events may be missing")?;
            }
            let Some((last_ns, _)) = found.last() else { return Ok(0) };
            // The rest of a merge that is longer than a page is no further event.
            let mut continued = None;
            if hook.phase == Phase::PostMerge {
                continued = queue::last_merge_ns(sql, hook.id)?;
                // Only an event that says so may be cut. The rest of any other merge is a second event.
                let is_marked = is_cut || continued == Some(*last_ns);
                queue::set_last_merge_ns(sql, hook.id, if is_marked { *last_ns } else { 0 })?;
            }
            let new = found.iter().filter(|(time_ns, _)| Some(*time_ns) != continued);
            let mut events: Vec<_> =
                new.filter_map(|(_, event)| select::rebase(event.clone(), &zone_path, Path::new("/"))).collect();
            events.iter_mut().for_each(|event| event.truncated = is_cut);
            let room = MAX_BACKLOG.saturating_sub(queue::backlog(sql, hook.id)?) as usize;
            let overflow = events.split_off(room.min(events.len())).len() as u64;
            if overflow > 0 {
                queue::note_failure(sql, hook.id, &format!("events were dropped, because {MAX_BACKLOG} were waiting"))?;
                queue::note_drop(sql, hook.id)?;
            }
            queue::push(sql, hook.id, &events).map(|()| overflow)
        })?;
        if overflow > 0 {
            self.note_dropped(hook, overflow, format!("{overflow} events up to {}: the backlog is full", page.to));
        }
        Ok(has_more)
    }

    fn note_dropped(&self, hook: &Hook, count: u64, detail: String) {
        self.observed.dropped.fetch_add(count, Ordering::Relaxed);
        self.parts.log.note_action(&hook.author(), "dropped", detail);
    }
}
