//! [`Db`]: runs `sea-query` statements on the record store, which it opens and migrates on first use.

pub mod migrations;
mod revision;
mod sql;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nexus_kernel::Error as KernelError;
use nexus_kernel::ports::record_store::RecordStore;

use crate::error::{Error, Result};
use crate::host::Host;

pub use revision::Revision;
pub use sql::{Fields, Sql, column, from_json, select, to_json};

/// How often a transaction is tried while it conflicts with those of other nodes.
const ATTEMPTS: u32 = 50;

/// The services' database.
pub struct Db {
    host: Arc<dyn Host>,
    migrated: OnceLock<Arc<dyn RecordStore>>,
}

impl Db {
    pub fn new(host: Arc<dyn Host>) -> Db {
        Db { host, migrated: OnceLock::new() }
    }

    fn store(&self) -> Result<&dyn RecordStore> {
        if let Some(store) = self.migrated.get() {
            return Ok(&**store);
        }
        let store = self.host.records().map_err(Error::Store)?;
        // Two nodes that create the same table at once fail in various ways. The loser then finds it done.
        transact(&*store, migrations::run).or_else(|_| transact(&*store, migrations::run))?;
        Ok(&**self.migrated.get_or_init(|| store))
    }

    /// For queries outside a transaction.
    pub fn read(&self) -> Result<Sql<'_>> {
        self.store().map(Sql::reading)
    }

    /// Runs `work` in a serializable transaction, possibly more than once.
    pub fn transact<T>(&self, work: impl FnMut(&mut Sql<'_>) -> Result<T>) -> Result<T> {
        transact(self.store()?, work)
    }
}

fn transact<T>(store: &dyn RecordStore, mut work: impl FnMut(&mut Sql<'_>) -> Result<T>) -> Result<T> {
    for attempt in 1..=ATTEMPTS {
        let mut outcome = None;
        let committed = store.transaction(&mut |transaction| match outcome
            .insert(work(&mut Sql::writing(transaction, store.dialect())))
        {
            Ok(_) => Ok(()),
            Err(Error::Store(error)) => Err(error.clone()),
            Err(_) => Err(KernelError::Invalid),
        });
        match (committed, outcome) {
            (Err(KernelError::Conflict), _) => std::thread::sleep(Duration::from_millis(attempt.into())),
            (Ok(()), Some(result)) | (_, Some(result @ Err(_))) => return result,
            (committed, _) => return Err(Error::Store(committed.err().unwrap_or(KernelError::Invalid))),
        }
    }
    Err(Error::Store(KernelError::Conflict))
}
