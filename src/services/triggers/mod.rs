//! [`Triggers`]: submits jobs when files change and on schedules. It is part of the service `scheduler`.

mod cron;
mod dispatch;
mod files;
mod filter;
mod moved;
pub(crate) mod store;
mod watcher;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use nexus_kernel::ports::record_store::Dialect;

use crate::api::Bundle;
use crate::api::triggers::{FileEvent, TriggerInfo, TriggerStatus, When};
use crate::db::Sql;
use crate::error::{Result, refused};
use crate::event_bus::Topic;
use crate::event_log::{self, closes};
use crate::host::MountMap;
use crate::parts::Parts;
use crate::registry::{Metric, Trouble, TroubleKind};
use crate::scheduler::{Definition, JobQueue};
use crate::tasks::reach::ZONE_NOT_SHOWN;
use crate::tasks::{Identity, bundles, reach};
use crate::util::{Worker, random};

use cron::Schedule;
pub(crate) use dispatch::answer;
use filter::FileFilter;
use store::Trigger;
pub(crate) use store::{Source, create_tables};

const MAX_TRIGGERS: usize = 1000;
/// The limit for each user below admin.
const MAX_OWN_TRIGGERS: usize = 100;

pub(crate) struct Triggers {
    parts: Parts,
    queue: Weak<dyn JobQueue>,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    fired: AtomicU64,
    lost: AtomicU64,
    waiting: AtomicU64,
    backlog: AtomicU64,
}

impl Triggers {
    pub(crate) fn new(parts: Parts, queue: Weak<dyn JobQueue>) -> Arc<Triggers> {
        Arc::new(Triggers { parts, queue, counts: Counts::default() })
    }

    /// Starts the threads, which run until the result is dropped.
    pub(crate) fn start(self: &Arc<Self>) -> nexus_kernel::Result<Vec<Worker>> {
        let this = self.clone();
        Ok(vec![Worker::spawn("triggers", move |stop| this.watch(stop))?])
    }

    pub(crate) fn trouble(&self) -> Option<Trouble> {
        let waiting = self.counts.waiting.load(Ordering::Relaxed);
        let message = format!("triggers cannot submit their jobs ({waiting}): `nexus-fuse trigger ls` says why");
        (waiting > 0).then(|| Trouble::new(TroubleKind::TriggersWaiting, message))
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let Counts { fired, lost, waiting, backlog } = &self.counts;
        let metric = |name: &'static str, help, value: &AtomicU64| Metric {
            name,
            help,
            is_counter: name.ends_with("_total"),
            value: value.load(Ordering::Relaxed),
        };
        vec![
            metric("nexus_trigger_jobs_total", "Jobs that triggers have submitted on this daemon.", fired),
            metric("nexus_trigger_losses_total", "Gaps, expired events and cut chains that triggers have met.", lost),
            metric("nexus_triggers_waiting", "Triggers that wait because of an error or a full queue.", waiting),
            metric("nexus_trigger_backlog_events", "Events that the slowest trigger has yet to look at.", backlog),
        ]
    }

    /// Adds a trigger, with the bundles that its job names. It fires for all that happens after this has returned.
    fn add(
        &self,
        name: &str,
        owner: Option<&Identity>,
        source: Source,
        definition: Definition,
        files: &[Bundle],
        mounts: &MountMap,
    ) -> Result<TriggerInfo> {
        let (mut status, mut needs_closes, mut is_shared) = (TriggerStatus::default(), false, false);
        match &source {
            Source::Cron(spec) => status.next_sec = Schedule::parse(spec)?.after(self.parts.clock().now_sec()),
            Source::Files { on, pattern, .. } => {
                let (tree, matcher) = (&self.parts.tree, pattern.matcher(&self.parts.tree)?);
                for (index, site) in tree.zone_sites()? {
                    let is_below = matcher.as_ref().is_some_and(|matcher| site.path.starts_with(&matcher.base));
                    if site.id == pattern.zone || is_below {
                        tree.journal(index)?;
                        is_shared |= tree.zone(index)?.is_replicated();
                    }
                }
                needs_closes = on.contains(&FileEvent::Closed);
                // Earlier changes must not fire it.
                self.parts.log.copy()?;
            }
        }
        let trigger = Trigger { name: name.to_owned(), id: random()?, source, definition };
        self.parts.revision.change(|sql| {
            check_room(sql, name, owner)?;
            store::insert(sql, &trigger, &status)?;
            if let Source::Files { .. } = trigger.source {
                trigger.feed().create(sql)?;
            }
            if needs_closes {
                closes::subscribe(sql, &trigger.key())?;
            }
            files.iter().try_for_each(|bundle| bundles::store(sql, &trigger.key(), bundle).map(drop))
        })?;
        self.parts.bus.wake(Topic::Log);
        if needs_closes && is_shared {
            std::thread::sleep(closes::LEASE);
        }
        self.describe(&mut self.parts.db.read()?, trigger, status, mounts)
    }

    fn list(&self, owner: Option<&Identity>, mounts: &MountMap) -> Result<Vec<TriggerInfo>> {
        let (mut sql, mut found) = (self.parts.db.read()?, Vec::new());
        let mut statuses = store::statuses(&mut sql)?;
        for trigger in store::all(&mut sql)?.into_iter().filter(|trigger| trigger.belongs_to(owner)) {
            let status = statuses.remove(&trigger.key()).unwrap_or_default();
            found.push(self.describe(&mut sql, trigger, status, mounts)?);
        }
        Ok(found)
    }

    fn remove(&self, name: &str, owner: Option<&Identity>) -> Result<()> {
        self.parts.revision.change(|sql| {
            let found = store::all(sql)?.into_iter().find(|trigger| trigger.name == name && trigger.belongs_to(owner));
            let trigger = found.ok_or_else(|| {
                refused!(NotFound, "there is no trigger {name:?}").hint("`nexus-fuse trigger ls` lists them")
            })?;
            store::delete(sql, &trigger)?;
            trigger.feed().remove(sql)?;
            closes::unsubscribe(sql, &trigger.key())?;
            bundles::release(sql, &trigger.key())
        })
    }

    fn describe(
        &self,
        sql: &mut Sql<'_>,
        trigger: Trigger,
        mut status: TriggerStatus,
        mounts: &MountMap,
    ) -> Result<TriggerInfo> {
        if status.error.is_none() {
            status.error = lapse(&self.parts, &trigger)?;
        }
        let position = trigger.feed().position(sql)?;
        let backlog = event_log::end(sql)?.saturating_sub(position.unwrap_or(u64::MAX));
        let when = match trigger.source {
            Source::Files { on, pattern, .. } => When::Files { on, path: pattern.show(&self.parts.tree, mounts)? },
            Source::Cron(spec) => When::Cron(spec),
        };
        let Definition { program, rights, .. } = trigger.definition;
        Ok(TriggerInfo {
            name: trigger.name,
            when,
            owner: rights.added_by.name,
            runs_as: rights.runs_as.name,
            command: program.argv,
            script: program.script.map(|script| script.sha256),
            backlog,
            status,
        })
    }
}

/// Says why a trigger does not fire, if it does not.
pub(crate) fn lapse(parts: &Parts, trigger: &Trigger) -> Result<Option<String>> {
    let rights = &trigger.definition.rights;
    let mut is_shown = parts.tree.zone_index(&rights.zone).is_some();
    let mut base = None;
    if let Source::Files { pattern, .. } = &trigger.source {
        base = pattern.matcher(&parts.tree)?.map(|matcher| matcher.base);
        is_shown &= base.is_some();
    }
    if is_shown {
        return reach::obstacle(parts, rights, base.as_deref());
    }
    // With a shared record store, another node may fire it.
    Ok((parts.db.read()?.dialect() == Dialect::Sqlite).then(|| ZONE_NOT_SHOWN.to_owned()))
}

fn check_room(sql: &mut Sql<'_>, name: &str, owner: Option<&Identity>) -> Result<()> {
    let all = store::all(sql)?;
    if all.iter().any(|trigger| trigger.name == name) {
        return Err(
            refused!(AlreadyExists, "there is already a trigger {name:?}").hint("remove it, or choose another name")
        );
    }
    let own = all.iter().filter(|trigger| owner.is_some() && trigger.belongs_to(owner)).count();
    if all.len() >= MAX_TRIGGERS || own >= MAX_OWN_TRIGGERS {
        return Err(refused!(
            LimitExceeded,
            "there can be {MAX_TRIGGERS} triggers, and {MAX_OWN_TRIGGERS} of one operator"
        ));
    }
    Ok(())
}
