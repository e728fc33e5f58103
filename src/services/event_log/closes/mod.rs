//! The `close` events: the last writer has closed a file. docs/internals/audit.md explains how they are found.

mod recorder;
mod unclosed;
mod unreported;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nexus_kernel::FileId;
use parking_lot::{Mutex, RwLock};
use sea_query::ExprTrait;

use super::AuditLog;
use crate::db::{Fields, Sql, column, select};
use crate::error::Result;
use crate::event_bus::EventBus;
use crate::host::Host;
use crate::pattern::PathMatcher;
use crate::util::Worker;

use recorder::Recorder;
use unclosed::Unclosed;
use unreported::Unreported;

/// The operation of the events.
pub(crate) const CLOSE: &str = "close";
/// The detail of the event of a file that was not written, but has got a new name by a rename or link.
const RENAMED: &str = "renamed";
/// How long a node relies on there being no subscriber. It bounds the delay of a subscription on other nodes.
pub(crate) const LEASE: Duration = Duration::from_millis(500);
const SUBSCRIBER: &str = "closes:";

/// Has closes recorded. Inside [`Revision::change`](crate::db::Revision::change), it takes effect on this node at once.
pub(crate) fn subscribe(sql: &mut Sql<'_>, name: &str) -> Result<()> {
    sql.set_counter(&format!("{SUBSCRIBER}{name}"), 1)
}

pub(crate) fn unsubscribe(sql: &mut Sql<'_>, name: &str) -> Result<()> {
    sql.delete("counters", column("name").eq(format!("{SUBSCRIBER}{name}"))).map(drop)
}

fn has_subscribers(sql: &mut Sql<'_>) -> Result<bool> {
    let mut query = select("counters", &["name"]);
    Ok(sql.row(query.and_where(column("name").like(format!("{SUBSCRIBER}%"))).limit(1), Fields::text)?.is_some())
}

impl AuditLog {
    /// Returns whether there are unclosed files and subscribers. Without subscribers, it forgets the files.
    pub(super) fn has_closes_to_record(&self) -> bool {
        let (unclosed, ask) =
            (&self.closes.unclosed, || self.db.read().and_then(|mut sql| has_subscribers(&mut sql)).ok());
        unclosed.count() > 0 && !self.host.fs().is_read_only() && unclosed.is_wanted(ask) == Some(true)
    }
}

/// Asks a front end that does not report its opens.
pub trait WriterProbe: Send + Sync {
    /// Says for each file, given with its path from the volume's root, whether a program has it open for writing, or
    /// `None` if that cannot be found out.
    fn has_writers(&self, files: &[(FileId, PathBuf)]) -> Vec<Option<bool>>;
}

/// The part of [`AuditLog`] that records closes.
pub(crate) struct Closes {
    unclosed: Arc<Unclosed>,
    probe: RwLock<Option<Arc<dyn WriterProbe>>>,
    pub(super) urgent: RwLock<Vec<PathMatcher>>,
    pub(super) unreported: Unreported,
    workers: Mutex<Vec<Worker>>,
}

impl Closes {
    pub(super) fn new(host: Arc<dyn Host>, bus: Arc<EventBus>) -> Closes {
        let unclosed = Arc::new(Unclosed::new(host, bus));
        Closes {
            unclosed,
            probe: RwLock::default(),
            urgent: RwLock::default(),
            unreported: Unreported::default(),
            workers: Mutex::default(),
        }
    }

    pub(crate) fn set_probe(&self, probe: Arc<dyn WriterProbe>) {
        *self.probe.write() = Some(probe);
    }

    /// The number of files whose close has not been recorded yet.
    pub(super) fn waiting(&self) -> u64 {
        self.unclosed.count()
    }

    /// Must precede the log's own thread, which trims the journal that recovery reads.
    pub(super) fn start(&self, log: Arc<AuditLog>) -> nexus_kernel::Result<()> {
        let recorder = Recorder::recover(log.clone())?;
        let follower = log.clone();
        // Asking other members can take seconds, which must not delay this node's own closes.
        let others = Worker::spawn("others-closes", move |stop| follower.closes.unreported.run(&follower, stop))?;
        *self.workers.lock() = vec![Worker::spawn("closes", move |stop| recorder.run(stop))?, others];
        log.host.fs().watch_writes(Some(Arc::downgrade(&self.unclosed) as _));
        Ok(())
    }

    /// The marks stay, so the next start records what is left.
    pub(super) fn stop(&self, host: &dyn Host) {
        host.fs().watch_writes(None);
        self.unclosed.set_stopped(true);
        self.workers.lock().clear();
    }
}
