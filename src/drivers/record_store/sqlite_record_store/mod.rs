//! A record store in a SQLite database, with one connection for transactions and a few for queries.
//!
//! Transactions take the write lock when they begin, so they wait for other processes instead of hitting a conflict
//! halfway. The database is in WAL mode, so queries never wait for them.

mod session;
mod vectors;

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::record_store::{RecordStore, RecordTransaction, Row, Value};
use parking_lot::{Mutex, ReentrantMutex, ReentrantMutexGuard};
use rusqlite::{Connection, OpenFlags};

use self::session::Session;

/// The most queries that run at once. Each connection has a page cache of 2 MB.
const READERS: usize = 4;
/// The size that the write-ahead log shrinks back to after a large transaction.
const WAL_LIMIT_BYTES: i64 = 16 << 20;

/// A record store in SQLite.
///
/// A closure of [`RecordStore::transaction`] must use the transaction it is given: the store
/// itself refuses to be used from within one.
pub struct SqliteRecordStore {
    /// `None` for a database in memory, which only the writer can reach.
    path: Option<PathBuf>,
    /// Opened on demand.
    readers: [Mutex<Option<Session>>; READERS],
    /// Reentrant, so that use from within a transaction is an error instead of a deadlock.
    writer: ReentrantMutex<Session>,
    commits: AtomicU64,
    /// The database file, once it has been copied. It is closed last, because closing any descriptor of a file releases
    /// the POSIX locks that SQLite holds on it.
    file: Mutex<Option<File>>,
}

impl SqliteRecordStore {
    /// Opens the database at `path`, creating it with mode 0600 if necessary. Fails with [`Error::Corrupt`] if the file
    /// is not a database.
    pub fn open(path: &Path) -> Result<SqliteRecordStore> {
        let failed = |error| Error::from_io(format!("record store {}", path.display()), &error);
        // SQLite gives its other files the mode of this one.
        if let Err(error) = File::options().write(true).create_new(true).mode(0o600).open(path)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(failed(error));
        }
        let path = path.canonicalize().map_err(failed)?;
        let writer = connect(&path)?;
        let mode: String = writer.own(|connection| {
            connection.pragma_update(None, "journal_size_limit", WAL_LIMIT_BYTES)?;
            connection.pragma_update_and_check(None, "journal_mode", "WAL", |row| row.get(0))
        })?;
        if mode != "wal" {
            return Err(writer.refuse(format_args!("cannot keep a write-ahead log here, only \"{mode}\"")));
        }
        Ok(SqliteRecordStore::new(Some(path), writer))
    }

    /// Opens an empty store in memory, which is lost when it is dropped.
    pub fn open_in_memory() -> Result<SqliteRecordStore> {
        Ok(SqliteRecordStore::new(None, Session::new("in memory".to_owned(), Connection::open_in_memory())?))
    }

    fn new(path: Option<PathBuf>, writer: Session) -> SqliteRecordStore {
        let (readers, commits, file) = Default::default();
        SqliteRecordStore { path, readers, writer: ReentrantMutex::new(writer), commits, file }
    }

    /// The number of transactions that this instance has committed.
    pub fn commits(&self) -> u64 {
        self.commits.load(Ordering::SeqCst)
    }

    /// Lets `read` read the database file as it is now, with all committed transactions in it. Transactions continue
    /// meanwhile. Pages keep their positions from one copy to the next, so copies can be incremental.
    pub fn copy<T>(&self, read: impl FnOnce(&mut dyn Read) -> Result<T>) -> Result<T> {
        let path = self.path.as_deref().ok_or(Error::NotSupported)?;
        let failed = |error| Error::from_io(format!("copy {}", path.display()), &error);
        let mut slot = self.file.lock();
        let file = match slot.take() {
            Some(file) => slot.insert(file),
            None => slot.insert(File::open(path).map_err(failed)?),
        };
        // A read transaction that begins while the log is empty keeps checkpoints from writing to the file.
        let pin = connect(path)?;
        let writer = self.writer()?;
        writer.own(|connection| connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())))?;
        pin.own(|connection| {
            connection.execute_batch("BEGIN")?;
            connection.query_row("SELECT COUNT(*) FROM sqlite_schema", [], |_| Ok(()))
        })?;
        let mut log = path.as_os_str().to_owned();
        log.push("-wal");
        if std::fs::metadata(log).map_err(failed)?.len() > 0 {
            return Err(writer.refuse("cannot be copied while another program is using it"));
        }
        drop(writer);
        file.rewind().map_err(failed)?;
        read(file)
    }

    fn writer(&self) -> Result<ReentrantMutexGuard<'_, Session>> {
        let writer = self.writer.lock();
        match writer.is_in_transaction() {
            true => Err(writer.refuse("used from within its own transaction")),
            false => Ok(writer),
        }
    }
}

fn connect(path: &Path) -> Result<Session> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    Session::new(path.display().to_string(), Connection::open_with_flags(path, flags))
}

impl RecordStore for SqliteRecordStore {
    /// Rewrites the file once a quarter of it is free, so the cost is in proportion to what was deleted. SQLite reuses
    /// less than that for the next rows.
    fn shrink(&self) -> Result<()> {
        // A copy in progress would keep the rewritten pages in the log.
        let _no_copy = self.file.lock();
        self.writer()?.own(|connection| {
            let pages = |pragma| connection.pragma_query_value(None, pragma, |row| row.get::<_, i64>(0));
            if pages("freelist_count")? * 4 < pages("page_count")? {
                return Ok(());
            }
            connection.execute_batch("VACUUM")?;
            connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))
        })
    }

    fn query(&self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
        let Some(path) = self.path.as_deref().filter(|_| !self.writer.is_owned_by_current_thread()) else {
            return self.writer()?.query(sql, params);
        };
        let any = || fastrand::choice(&self.readers).map(Mutex::lock);
        let mut slot = self.readers.iter().find_map(Mutex::try_lock).or_else(any).ok_or(Error::Invalid)?;
        match &mut *slot {
            Some(reader) => reader.query(sql, params),
            None => slot.insert(connect(path)?).query(sql, params),
        }
    }

    fn transaction(&self, work: &mut dyn FnMut(&mut dyn RecordTransaction) -> Result<()>) -> Result<()> {
        let writer = self.writer()?;
        writer.own(|connection| connection.execute_batch("BEGIN IMMEDIATE"))?;
        let mut transaction = Transaction(&writer);
        work(&mut transaction)?;
        transaction.session()?.own(|connection| connection.execute_batch("COMMIT"))?;
        self.commits.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// Every connection has the functions from the start.
    fn enable_vectors(&self) -> Result<()> {
        Ok(())
    }
}

/// An open transaction. It is rolled back on drop unless it was committed.
struct Transaction<'a>(&'a Session);

impl Transaction<'_> {
    /// Fails if a statement or an error has rolled the transaction back. Later statements would otherwise commit
    /// without the earlier ones.
    fn session(&self) -> Result<&Session> {
        match self.0.is_in_transaction() {
            true => Ok(self.0),
            false => Err(self.0.refuse("the transaction was rolled back by an earlier error")),
        }
    }
}

impl RecordTransaction for Transaction<'_> {
    fn execute(&mut self, sql: &str, params: &[Value]) -> Result<u64> {
        self.session()?.execute(sql, params)
    }

    fn query(&mut self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
        self.session()?.query(sql, params)
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if self.0.is_in_transaction()
            && let Err(error) = self.0.own(|connection| connection.execute_batch("ROLLBACK"))
        {
            tracing::error!("{error}: while rolling back; the store refuses all changes until it is opened again");
        }
    }
}

#[cfg(test)]
mod tests;
