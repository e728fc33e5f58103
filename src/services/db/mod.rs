//! [`Db`]: runs `sea-query` statements on the record store, which it opens and migrates on first use.

pub(crate) mod migrations;
mod revision;
pub(crate) mod shared_cache;
pub(crate) mod sharing;
mod sql;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_kernel::Error as KernelError;
use nexus_kernel::ports::record_store::{Dialect, RecordStore, Value};

use crate::clock::WallClock;
use crate::error::{Error, Result, refused};
use crate::host::Host;

pub(crate) use revision::{Revision, Stamp};
pub(crate) use sql::{Fields, Sql, column, from_json, select, to_json};

/// How often a transaction is tried while it conflicts with those of other nodes.
const ATTEMPTS: u32 = 50;

/// The services' database.
pub(crate) struct Db {
    host: Arc<dyn Host>,
    migrated: OnceLock<Arc<dyn RecordStore>>,
    is_used: AtomicBool,
}

impl Db {
    pub(crate) fn new(host: Arc<dyn Host>) -> Db {
        Db { host, migrated: OnceLock::new(), is_used: AtomicBool::new(false) }
    }

    fn store(&self) -> Result<&dyn RecordStore> {
        if let Some(store) = self.migrated.get() {
            return Ok(&**store);
        }
        self.is_used.store(true, Ordering::Relaxed);
        let store = self.host.records().map_err(Error::Store)?;
        let clock = self.clock();
        // Two nodes that create the same table at once fail in various ways. The loser then finds it done.
        migrate(&*store, clock)
            .or_else(|error| if is_outage(&error) { Err(error) } else { migrate(&*store, clock) })?;
        Ok(&**self.migrated.get_or_init(|| store))
    }

    pub(crate) fn clock(&self) -> WallClock<'_> {
        WallClock(self.host.clock())
    }

    /// Whether anything has needed the store yet.
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        self.migrated.get().map_or_else(Vec::new, |store| store.warnings())
    }

    /// Gives the space of deleted rows back to the disk, if that is worth its cost.
    pub(crate) fn shrink(&self) -> Result<()> {
        self.store()?.shrink().map_err(Error::Store)
    }

    /// For queries outside a transaction.
    pub(crate) fn read(&self) -> Result<Sql<'_>> {
        Ok(Sql::reading(self.store()?, self.clock()))
    }

    /// Runs `work` in a serializable transaction, possibly more than once.
    pub(crate) fn transact<T>(&self, mut work: impl FnMut(&mut Sql<'_>) -> Result<T>) -> Result<T> {
        transact(self.store()?, self.clock(), &mut work)
    }
}

fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Store(KernelError::Unavailable(_)))
}

/// Creates or upgrades the tables. In a database that an application uses too, they get a schema of their own.
fn migrate(store: &dyn RecordStore, clock: WallClock<'_>) -> Result<()> {
    let foreign = foreign_tables(store)?;
    let refusal = if foreign.is_empty() { None } else { store.use_own_schema().err() };
    match (refusal, transact(store, clock, &mut migrations::run)) {
        (Some(refusal), Err(error)) if !is_outage(&error) => Err(refused!(
            InvalidState,
            "cannot create the tables ({error}) beside those of the database ({}), nor a schema for them ({refusal})",
            foreign.join(", ")
        )
        .hint("grant CREATE on the database")),
        (_, migrated) => migrated,
    }
}

/// Returns some of the tables of a PostgreSQL schema that does not have ours yet. Those of extensions do not count.
fn foreign_tables(store: &dyn RecordStore) -> Result<Vec<String>> {
    if store.dialect() != Dialect::Postgres {
        return Ok(Vec::new());
    }
    let query = "SELECT relname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace \
        WHERE nspname = current_schema() AND relkind IN ('r', 'p', 'v', 'm') AND to_regclass('log_holds') IS NULL \
        AND NOT EXISTS (SELECT FROM pg_depend WHERE objid = pg_class.oid AND deptype = 'e') ORDER BY relname LIMIT 20";
    let names = store.query(query, &[]).map_err(Error::Store)?.into_iter().flatten();
    Ok(names.filter_map(|name| if let Value::Text(name) = name { Some(name) } else { None }).collect())
}

/// Takes a trait object, so that it is not compiled again for each of its many callers.
fn transact<T>(
    store: &dyn RecordStore,
    clock: WallClock<'_>,
    work: &mut dyn FnMut(&mut Sql<'_>) -> Result<T>,
) -> Result<T> {
    for attempt in 1..=ATTEMPTS {
        let mut outcome = None;
        let committed = store.transaction(&mut |transaction| {
            let mut sql = Sql::writing(transaction, store.dialect(), clock);
            match outcome.insert(work(&mut sql)) {
                Ok(_) => Ok(()),
                Err(Error::Store(error)) => Err(error.clone()),
                Err(_) => Err(KernelError::Invalid),
            }
        });
        match (committed, outcome) {
            (Err(KernelError::Conflict), _) => std::thread::sleep(Duration::from_millis(attempt.into())),
            (Ok(()), Some(result)) | (_, Some(result @ Err(_))) => return result,
            (committed, _) => return Err(Error::Store(committed.err().unwrap_or(KernelError::Invalid))),
        }
    }
    Err(Error::Store(KernelError::Conflict))
}
