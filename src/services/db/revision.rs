//! [`Revision`]: one number that changes with every change of users, relations or agents. It keys all caches of rights.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_kernel::ports::record_store::Dialect;
use parking_lot::{Mutex, RwLock};
use sea_query::{Expr, ExprTrait, SelectStatement};

use super::{Db, Fields, Sql, column, select};
use crate::error::Result;
use crate::event_bus::{EventBus, Topic};

const COUNTER: &str = "revision";
/// How long an answer of the record store is used. It bounds the delay of a revocation on other nodes.
const LEASE: Duration = Duration::from_millis(500);
/// What no backup of PostgreSQL brings back. Loading a dump changes the transaction that wrote the row. Restoring files, or
/// a failover, changes the server's start time. A copy from a template is another database.
const INCARNATION: &str = "concat_ws(' ', counters.xmin, extract(epoch FROM pg_postmaster_start_time()), \
    (SELECT oid FROM pg_database WHERE datname = current_database()))";

/// The stored revision, and what tells it from the same number before the database was restored.
#[derive(PartialEq, Eq, Default)]
pub(crate) struct Stamp {
    pub revision: u64,
    /// Empty for SQLite, which is restored only while its daemon is stopped.
    pub incarnation: String,
}

impl Stamp {
    pub(super) fn query(sql: &Sql<'_>) -> SelectStatement {
        let incarnation = if sql.dialect() == Dialect::Postgres { INCARNATION } else { "''" };
        select("counters", &["value"]).expr(Expr::cust(incarnation)).and_where(column("name").eq(COUNTER)).take()
    }

    pub(super) fn parse(row: &mut Fields) -> Result<Stamp> {
        Ok(Stamp { revision: row.count()?, incarnation: row.text()? })
    }

    pub(crate) fn read(sql: &mut Sql<'_>) -> Result<Stamp> {
        let query = Stamp::query(sql);
        Ok(sql.row(&query, Stamp::parse)?.unwrap_or_default())
    }
}

/// Gives each new stamp a higher number, so that the caches of this process outlast no restore of the database.
#[derive(Default)]
struct Numbering {
    stamp: Stamp,
    number: u64,
}

impl Numbering {
    fn number(&mut self, stamp: Stamp) -> u64 {
        if stamp != self.stamp {
            self.number = Ord::max(stamp.revision, self.number + 1);
            self.stamp = stamp;
        }
        self.number
    }
}

/// Reads and advances the revision.
pub(crate) struct Revision {
    db: Arc<Db>,
    bus: Arc<EventBus>,
    seen: RwLock<Option<Seen>>,
    /// Lets one thread ask the store for all.
    asking: Mutex<Numbering>,
}

struct Seen {
    /// A failure is kept too, so that callers do not queue up behind timeouts.
    answer: Result<u64>,
    until: Instant,
    /// The bus's count of changes before the question.
    signals: u64,
}

impl Revision {
    pub(crate) fn new(db: Arc<Db>, bus: Arc<EventBus>) -> Revision {
        Revision { db, bus, seen: RwLock::default(), asking: Mutex::default() }
    }

    /// Returns this process's number for the current revision, or fails if the store cannot confirm it.
    pub(crate) fn current(&self) -> Result<u64> {
        self.fresh().unwrap_or_else(|| {
            let mut numbering = self.asking.lock();
            self.fresh().unwrap_or_else(|| self.ask(&mut numbering))
        })
    }

    /// Runs a transaction that changes rights. It is in effect on this node when this returns.
    pub(crate) fn change<T>(&self, mut work: impl FnMut(&mut Sql<'_>) -> Result<T>) -> Result<T> {
        let result = self.db.transact(|sql| {
            let next = sql.counter(COUNTER)?.unwrap_or(0) + 1;
            sql.set_counter(COUNTER, next)?;
            work(sql)
        });
        // Also after an error, because a commit whose reply was lost has happened.
        self.bus.signal(Topic::Rights);
        result
    }

    fn fresh(&self) -> Option<Result<u64>> {
        let is_fresh = |seen: &&Seen| seen.signals == self.bus.count(Topic::Rights) && Instant::now() < seen.until;
        self.seen.read().as_ref().filter(is_fresh).map(|seen| seen.answer.clone())
    }

    fn ask(&self, numbering: &mut Numbering) -> Result<u64> {
        let (signals, asked) = (self.bus.count(Topic::Rights), Instant::now());
        let answer = self.db.read().and_then(|mut sql| Stamp::read(&mut sql)).map(|stamp| numbering.number(stamp));
        let until = if answer.is_ok() { asked } else { Instant::now() } + LEASE;
        *self.seen.write() = Some(Seen { answer: answer.clone(), until, signals });
        answer
    }
}
