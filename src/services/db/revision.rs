//! [`Revision`]: one number that changes with every change of users, relations or agents. It keys all caches of rights.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};

use super::{Db, Sql};
use crate::error::Result;
use crate::event_bus::{EventBus, Topic};

const COUNTER: &str = "revision";
/// How long an answer of the record store is used. It bounds the delay of a revocation on other nodes.
const LEASE: Duration = Duration::from_millis(500);

/// Reads and advances the revision.
pub struct Revision {
    db: Arc<Db>,
    bus: Arc<EventBus>,
    seen: RwLock<Option<Seen>>,
    /// Lets one thread ask the store for all.
    asking: Mutex<()>,
}

struct Seen {
    /// A failure is kept too, so that callers do not queue up behind timeouts.
    answer: Result<u64>,
    until: Instant,
    /// The bus's count of changes before the question.
    signals: u64,
}

impl Revision {
    pub fn new(db: Arc<Db>, bus: Arc<EventBus>) -> Revision {
        Revision { db, bus, seen: RwLock::default(), asking: Mutex::default() }
    }

    /// Returns the current revision, or fails if the store cannot confirm it.
    pub fn current(&self) -> Result<u64> {
        self.fresh().unwrap_or_else(|| {
            let _asking = self.asking.lock();
            self.fresh().unwrap_or_else(|| self.ask())
        })
    }

    /// Runs a transaction that changes rights. It is in effect on this node when this returns.
    pub fn change<T>(&self, mut work: impl FnMut(&mut Sql<'_>) -> Result<T>) -> Result<T> {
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

    fn ask(&self) -> Result<u64> {
        let (signals, asked) = (self.bus.count(Topic::Rights), Instant::now());
        let answer = self.db.read().and_then(|mut sql| sql.counter(COUNTER)).map(|value| value.unwrap_or(0));
        let until = if answer.is_ok() { asked } else { Instant::now() } + LEASE;
        *self.seen.write() = Some(Seen { answer: answer.clone(), until, signals });
        answer
    }
}
