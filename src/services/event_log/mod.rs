//! [`EventLog`] and its implementation. docs/internals/audit.md explains how changes get from the journals into the log.

mod batches;
mod causes;
mod chain;
mod changes;
pub(crate) mod closes;
mod copy;
mod dispatch;
mod feed;
mod health;
pub(crate) mod members;
mod read;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use nexus_kernel::command::JournalOp;
use nexus_kernel::model::{Author, JournalEntry, JournalState};
use nexus_kernel::query::history::{self, head};
use nexus_kernel::query::journal::journal_state;
use nexus_kernel::{Zone, ZoneIndex};
use parking_lot::Mutex;

use crate::api::LogSettings;
use crate::db::Db;
use crate::error::{Result, invalid};
use crate::event_bus::EventBus;
use crate::host::Host;
use crate::pattern::PathMatcher;
use crate::principal::Principal;
use crate::registry::{Context, Metric, Service, Trouble};
use crate::tree::{DEFAULT_SPOOL_EVENTS, Tree};
use crate::util::Worker;

pub(crate) use chain::{end, hold, release};
pub(crate) use changes::{ChangeHistory, LoggedRun, undo_detail};
pub(crate) use dispatch::read_for;
pub(crate) use feed::{Change, Feed, FeedPage};

/// The detail of a change that a view has made in a zone that was offline.
pub(crate) const OFFLINE: &str = "offline";

/// The counter with the seconds for which a view records no further open of a file for reading.
pub(crate) const FOLD_READS: &str = "log_fold_reads_sec";

const DEFAULT_RETENTION_SEC: u64 = 90 * 24 * 3600;
const RETENTION: &str = "log_retention_sec";
const SPOOL: &str = "log_spool_events";
/// A smaller spool would fill up between two copies.
const MIN_SPOOL_EVENTS: u64 = 10;
/// The longest detail of a note, in characters.
const MAX_DETAIL: usize = 1024;

/// The protocol through which services record events.
///
/// Implementors guarantee that:
///
/// - an event that was accepted reaches the record store exactly once, unless a crash takes the changes of its time too;
/// - the events of one journal keep their order, and a `gap` event stands for any that were lost;
/// - recording does not wait for the record store.
pub(crate) trait EventLog: Send + Sync {
    /// Whether the service is loaded.
    fn is_running(&self) -> bool;
    /// Records something that is no change of a zone. It is as durable as a change, and waits in the same spool.
    fn note(&self, entry: JournalEntry) -> Result<()>;
    /// Records an event of a tracked directory, with the guarantees of a note but without a command.
    fn note_batched(&self, entry: JournalEntry) -> Result<()>;
    /// Records an administrative action or a refusal, if the service is loaded.
    fn note_action(&self, principal: &str, op: &str, detail: String);
    /// Copies all that this node has applied to the record store. Only a failure of that store is an error.
    fn copy(&self) -> Result<()>;
    /// Sets the paths whose closes go to the record store at once, which costs a sync of their zone.
    fn set_urgent_closes(&self, paths: Vec<PathMatcher>);
}

/// A note has no field for its branch, so its target may be this and the branch's name. No path starts with it.
pub(crate) const BRANCH_MARK: &[u8] = b"\0";

/// Records events, and copies them to the record store.
pub(crate) struct AuditLog {
    this: Weak<AuditLog>,
    host: Arc<dyn Host>,
    tree: Tree,
    db: Arc<Db>,
    bus: Arc<EventBus>,
    pub closes: closes::Closes,
    batches: Option<batches::Batches>,
    cursors: Mutex<copy::Cursors>,
    copied: AtomicU64,
    health: Mutex<health::Health>,
    is_running: AtomicBool,
    worker: Mutex<Option<Worker>>,
}

impl AuditLog {
    pub(crate) const NAME: &str = "event-log";

    pub(crate) fn new(host: Arc<dyn Host>, db: Arc<Db>, bus: Arc<EventBus>) -> Arc<AuditLog> {
        Arc::new_cyclic(|this| AuditLog {
            this: this.clone(),
            tree: Tree::new(host.clone()),
            closes: closes::Closes::new(host.clone(), bus.clone()),
            batches: host.state_dir().map(batches::Batches::new),
            host,
            db,
            bus,
            cursors: Mutex::default(),
            copied: AtomicU64::new(0),
            health: Mutex::default(),
            is_running: AtomicBool::new(false),
            worker: Mutex::default(),
        })
    }

    /// Stops recording. Other members of a zone that keep a log start its journal again.
    pub(crate) fn stop_journals(&self) {
        if let Err(error) = self.copy() {
            tracing::warn!("the last events stay in the spool until the event log is loaded again: {error}");
        }
        for (_, zone) in self.host.fs().router().zones() {
            let stopped =
                history::read(&*zone, head).and_then(|head| match head.is_some_and(|head| head.has_journal) {
                    true => zone.confirm_quorum().and_then(|()| zone.propose(&JournalOp::Stop.into())).map(drop),
                    false => Ok(()),
                });
            if let Err(error) = stopped {
                tracing::warn!("cannot stop the journal of a zone: {error}");
            }
        }
    }

    /// The number of a zone's events that wait for the record store.
    fn spooled(&self, zone: ZoneIndex, state: &JournalState) -> u64 {
        state.next.saturating_sub(state.copied) + self.batches_of(zone).map_or(0, batches::Batches::waiting)
    }

    fn batches_of(&self, zone: ZoneIndex) -> Option<&batches::Batches> {
        if zone == ZoneIndex(0) { self.batches.as_ref() } else { None }
    }

    fn settings(&self) -> Result<LogSettings> {
        let mut sql = self.db.read()?;
        Ok(LogSettings {
            retention_sec: sql.counter(RETENTION)?.unwrap_or(DEFAULT_RETENTION_SEC),
            spool_events: sql.counter(SPOOL)?.unwrap_or(DEFAULT_SPOOL_EVENTS),
        })
    }

    /// Changes the settings, and applies them on this node. Others follow within a minute.
    fn configure(&self, retention_sec: Option<u64>, spool_events: Option<u64>) -> Result<LogSettings> {
        if retention_sec == Some(0) || spool_events.is_some_and(|events| events < MIN_SPOOL_EVENTS) {
            return Err(invalid!(
                "the retention must be at least 1s, and the spool at least {MIN_SPOOL_EVENTS} events"
            ));
        }
        if retention_sec.or(spool_events).is_some() {
            self.db.transact(|sql| {
                retention_sec.map_or(Ok(()), |value| sql.set_counter(RETENTION, value))?;
                spool_events.map_or(Ok(()), |value| sql.set_counter(SPOOL, value))
            })?;
            self.copy()?;
            self.apply_settings(&|| true)?;
        }
        self.settings()
    }
}

/// Gives a note its time, and bounds its size.
fn stamped(mut entry: JournalEntry, root: &dyn Zone) -> JournalEntry {
    if let Some((end, _)) = entry.detail.char_indices().nth(MAX_DETAIL) {
        entry.detail.truncate(end);
    }
    JournalEntry { time: root.now(), ..entry }
}

impl EventLog for AuditLog {
    fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    fn note(&self, entry: JournalEntry) -> Result<()> {
        let root = self.tree.zone(ZoneIndex(0))?;
        root.propose(&JournalOp::Note(stamped(entry, &*root)).into())?;
        Ok(())
    }

    fn note_batched(&self, entry: JournalEntry) -> Result<()> {
        let Some(batches) = &self.batches else { return self.note(entry) };
        let root = self.tree.zone(ZoneIndex(0))?;
        let state = history::read(&*root, journal_state)?;
        if self.spooled(ZoneIndex(0), &state) >= state.capacity {
            // A full spool refuses only the use of files.
            return if entry.path.is_empty() {
                self.note(entry)
            } else {
                Err(nexus_kernel::Error::QuotaExceeded.into())
            };
        }
        let entry = stamped(entry, &*root);
        match batches.add(&entry, state.next) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            // The WAL is allocated ahead, so it may have room on a full disk.
            Err(error) => tracing::debug!("an event goes to the change journal: {error}"),
        }
        self.note(entry)
    }

    fn note_action(&self, principal: &str, op: &str, detail: String) {
        let author =
            (principal != Principal::Owner.to_string()).then(|| Author { principal: principal.into(), generation: 0 });
        let entry = JournalEntry { author, op: op.to_owned(), detail: detail.clone(), ..JournalEntry::default() };
        if self.is_running()
            && let Err(error) = self.note(entry)
        {
            tracing::warn!("the audit log cannot take this event ({error}): {principal} {op} {detail:?}");
        }
    }

    fn copy(&self) -> Result<()> {
        self.copy_journals()
    }

    fn set_urgent_closes(&self, paths: Vec<PathMatcher>) {
        *self.closes.urgent.write() = paths;
    }
}

impl Service for AuditLog {
    fn name(&self) -> &str {
        AuditLog::NAME
    }

    fn summary(&self) -> &str {
        "the audit log"
    }

    fn needs(&self) -> &[&str] {
        &[EventBus::NAME]
    }

    /// Only the volume's own journal is started here. A zone may have to wait for a quorum.
    fn start(&self, _: &Context) -> nexus_kernel::Result<()> {
        let this = self.this.upgrade().ok_or(nexus_kernel::Error::Stale)?;
        self.tree.journal(ZoneIndex(0)).map_err(|error| nexus_kernel::Error::Io(error.to_string()))?;
        self.closes.start(this.clone())?;
        let worker = Worker::spawn(AuditLog::NAME, move |stop| this.run(stop));
        *self.worker.lock() = Some(worker.inspect_err(|_| self.stop())?);
        self.is_running.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// The journals go on, so that a restart leaves no gap.
    fn stop(&self) {
        self.is_running.store(false, Ordering::SeqCst);
        self.closes.stop(&*self.host);
        self.worker.lock().take();
        if let Some(batches) = &self.batches {
            batches.sync();
        }
    }

    fn troubles(&self) -> Vec<Trouble> {
        self.find_troubles()
    }

    fn metrics(&self) -> Vec<Metric> {
        let mut spooled = 0;
        for (index, zone) in self.host.fs().router().zones() {
            spooled += history::read(&*zone, journal_state).map_or(0, |state| self.spooled(index, &state));
        }
        vec![
            Metric {
                name: "nexus_audit_events_total",
                help: "Events that this daemon has added to the audit log.",
                is_counter: true,
                value: self.copied.load(Ordering::Relaxed),
            },
            Metric {
                name: "nexus_audit_spooled_events",
                help: "Events that wait for the record store.",
                is_counter: false,
                value: spooled,
            },
            Metric {
                name: "nexus_audit_unclosed_files",
                help: "Written files whose close has not been recorded yet.",
                is_counter: false,
                value: self.closes.waiting(),
            },
        ]
    }
}
