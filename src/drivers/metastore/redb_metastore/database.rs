//! One open instance of a redb database: its format and its transactions.
//!
//! redb rejects everything after a failed write, so an instance lasts until its first failure, and
//! [`super::RedbMetastore`] then opens another.
//!
//! Format 1 has one table of raw keys and values for each [`Table`], named by [`Table::name`]. The table `nexus` holds
//! `format` (the number 1) and `commit` (the number of commits in the file), each a big-endian u64.

use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::{Disk, DiskFile};
use nexus_kernel::ports::metastore::{Durability, Table, Visitor, WriteBatch};
use nexus_kernel::util::work;
use redb::{
    CommitError, CompactionError, CompactionMode, Database, DatabaseError, ReadOnlyTable, ReadTransaction,
    ReadableDatabase, ReadableTable, StorageError, TableDefinition, TableError, TransactionError,
};

use super::backend::{Failure, FileStatus, RedbBackend, damaged};
use super::scratch_file::ScratchFile;
use super::{RedbOptions, SharedReserve};

/// The format that this build writes, and the only one that it reads.
const FORMAT: u64 = 1;

type RawTable = TableDefinition<'static, &'static [u8], &'static [u8]>;
const META_TABLE: TableDefinition<'static, &str, u64> = TableDefinition::new("nexus");

fn raw(table: Table) -> RawTable {
    TableDefinition::new(table.name())
}

/// An open database. Closing or dropping it makes its buffered commits durable, unless an operation has failed.
pub(crate) struct RedbDatabase {
    database: Option<Database>,
    status: Arc<FileStatus>,
    /// Each read transaction has a reference.
    readers: Arc<()>,
    /// The size of the records deleted since [`RedbDatabase::unused_bytes`], or the maximum before its first call.
    deleted_bytes: AtomicU64,
}

/// Whether to verify the whole file when opening it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verify {
    No,
    UpTo(u64),
    Always,
}

/// The tables of one read transaction.
pub(crate) struct Tables {
    tables: [ReadOnlyTable<&'static [u8], &'static [u8]>; Table::ALL.len()],
    status: Arc<FileStatus>,
    _reader: Arc<()>,
}

impl RedbDatabase {
    /// Creates the file at `path` and formats it with empty tables.
    pub(super) fn format(disk: &dyn Disk, path: &Path, options: &RedbOptions) -> Result<()> {
        let file = disk.create(path)?;
        let this = RedbDatabase::start(file, path, options, false)?;
        this.guard(|database| {
            let mut txn = database.begin_write().map_err(|e| transaction_error(&this.status, e))?;
            txn.set_quick_repair(true);
            for table in Table::ALL {
                txn.open_table(raw(table)).map_err(|e| table_error(&this.status, e))?;
            }
            {
                let mut own = txn.open_table(META_TABLE).map_err(|e| table_error(&this.status, e))?;
                own.insert("format", FORMAT).map_err(|e| this.status.error(e))?;
                own.insert("commit", 0).map_err(|e| this.status.error(e))?;
            }
            txn.commit().map_err(|e| commit_error(&this.status, e))
        })?;
        this.close()
    }

    /// Opens the file at `path`. Returns the database and its number of commits.
    pub(super) fn open(
        disk: &dyn Disk,
        path: &Path,
        options: &RedbOptions,
        verify: Verify,
    ) -> Result<(RedbDatabase, u64)> {
        RedbDatabase::open_file(disk.open(path)?, path, options, verify)
    }

    /// Opens a database without modifying `file`: writes stay in memory. Returns the database and its number of
    /// commits.
    pub(super) fn open_in_memory(
        file: Arc<dyn DiskFile>,
        path: &Path,
        options: &RedbOptions,
        verify: Verify,
    ) -> Result<(RedbDatabase, u64)> {
        RedbDatabase::open_file(Arc::new(ScratchFile::new(file)?), path, options, verify)
    }

    fn open_file(
        file: Arc<dyn DiskFile>,
        path: &Path,
        options: &RedbOptions,
        verify: Verify,
    ) -> Result<(RedbDatabase, u64)> {
        let len = file.len()?;
        if len == 0 {
            // redb would initialise it as a new database.
            return Err(damaged(path, &"the file is empty"));
        }
        let verify = match verify {
            Verify::No => false,
            Verify::UpTo(limit) => len <= limit,
            Verify::Always => true,
        };
        let this = RedbDatabase::start(file, path, options, verify)?;
        let commits = this.check_format()?;
        Ok((this, commits))
    }

    fn start(file: Arc<dyn DiskFile>, path: &Path, options: &RedbOptions, verify: bool) -> Result<RedbDatabase> {
        let status = FileStatus::new(file, path);
        let backend = RedbBackend(status.clone());
        let mut builder = Database::builder();
        builder.set_cache_size(options.cache_bytes).set_check_integrity_on_open(verify);
        // redb trusts a cleanly closed file, and may panic if that file is corrupt.
        let opened = catch_unwind(AssertUnwindSafe(|| builder.create_with_backend(backend)));
        let database = match opened {
            Ok(Ok(database)) => database,
            Ok(Err(error)) => return Err(database_error(&status, error)),
            Err(_) => return Err(status.damaged(&"it can't be read")),
        };
        let deleted_bytes = AtomicU64::new(u64::MAX);
        Ok(RedbDatabase { database: Some(database), status, readers: Arc::default(), deleted_bytes })
    }

    /// Lets writes take space from `reserve` when the disk is full.
    pub(super) fn draw_on(&self, reserve: &SharedReserve) {
        *self.status.reserve.lock() = Some(reserve.clone());
    }

    /// The number of open read transactions.
    pub(super) fn readers(&self) -> usize {
        Arc::strong_count(&self.readers) - 1
    }

    /// The size of the records that were deleted since the unused space was last measured.
    pub(super) fn deleted_bytes(&self) -> u64 {
        self.deleted_bytes.load(Ordering::Relaxed)
    }

    /// Starts to count [`RedbDatabase::deleted_bytes`] anew.
    pub(super) fn forget_deletions(&self) {
        self.deleted_bytes.store(0, Ordering::Relaxed);
    }

    /// Measures the disk space of the free pages. That reads the whole file.
    pub(super) fn unused_bytes(&self) -> Result<u64> {
        self.forget_deletions();
        let stats = self.guard(|database| {
            let txn = database.begin_write().map_err(|e| transaction_error(&self.status, e))?;
            txn.stats().map_err(|e| self.status.error(e))
        })?;
        Ok(self.file().allocated_bytes()?.saturating_sub(stats.allocated_pages() * stats.page_size() as u64))
    }

    /// Moves the pages to the start of the file, and truncates it. There must be no read transaction.
    pub(super) fn compact(&mut self) -> Result<()> {
        let Some(database) = &mut self.database else { return Ok(()) };
        match catch_unwind(AssertUnwindSafe(|| database.compact(CompactionMode::Balanced))) {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(CompactionError::Storage(error))) => Err(self.status.error(error)),
            Ok(Err(error)) => Err(self.status.io(&error)),
            Err(_) => Err(self.status.damaged(&"a page is malformed")),
        }
    }

    /// The underlying file.
    pub(super) fn file(&self) -> Arc<dyn DiskFile> {
        self.status.file()
    }

    fn check_format(&self) -> Result<u64> {
        self.guard(|database| {
            let txn = database.begin_read().map_err(|error| transaction_error(&self.status, error))?;
            check_format(&txn, &self.status)
        })
    }

    /// Starts a read transaction on the latest state.
    pub(super) fn tables(&self) -> Result<Tables> {
        self.guard(|database| {
            let txn = database.begin_read().map_err(|error| transaction_error(&self.status, error))?;
            Tables::open(&txn, &self.status, &self.readers)
        })
    }

    /// Writes `batches` in one transaction, after which the file holds `commits` commits.
    pub(super) fn commit<'a>(
        &self,
        batches: impl IntoIterator<Item = &'a WriteBatch> + Clone,
        commits: u64,
        durability: Durability,
    ) -> Result<()> {
        self.guard(|database| {
            let mut txn = database.begin_write().map_err(|e| transaction_error(&self.status, e))?;
            match durability {
                Durability::Durable => txn.set_quick_repair(true),
                Durability::Buffered => {
                    txn.set_durability(redb::Durability::None).map_err(|error| self.status.io(&error))?
                }
            }
            let mut deleted_bytes = 0;
            for table in Table::ALL {
                let writes = batches.clone().into_iter().flat_map(|batch| batch.writes.iter());
                let mut writes = writes.filter(|(other, _, _)| *other == table).peekable();
                if writes.peek().is_none() {
                    continue;
                }
                let mut open = txn.open_table(raw(table)).map_err(|e| table_error(&self.status, e))?;
                for (_, key, value) in writes {
                    if let Some(value) = value {
                        open.insert(key.as_slice(), value.as_ref()).map_err(|e| self.status.error(e))?;
                    } else if let Some(old) = open.remove(key.as_slice()).map_err(|e| self.status.error(e))? {
                        deleted_bytes += (key.len() + old.value().len()) as u64;
                    }
                }
            }
            self.deleted_bytes.store(self.deleted_bytes().saturating_add(deleted_bytes), Ordering::Relaxed);
            {
                let mut own = txn.open_table(META_TABLE).map_err(|e| table_error(&self.status, e))?;
                own.insert("commit", commits).map_err(|e| self.status.error(e))?;
            }
            txn.commit().map_err(|e| commit_error(&self.status, e))
        })
    }

    /// The first failure since the file was opened.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.status.failure()
    }

    /// Closes the database. Its open read transactions fail from then on.
    pub(super) fn close(mut self) -> Result<()> {
        let Some(database) = self.take() else { return Ok(()) };
        match catch_unwind(AssertUnwindSafe(|| database.close())) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(database_error(&self.status, error)),
            Err(_) => Err(self.status.damaged(&"closing it failed")),
        }
    }

    /// Takes the database, unless it is corrupt and must not be closed.
    fn take(&mut self) -> Option<Database> {
        let database = self.database.take()?;
        if self.status.is_damaged() {
            // Closing would write from a corrupt state, and may panic where that cannot be caught. Leaking the memory
            // is safer.
            std::mem::forget(database);
            self.status.unlock();
            return None;
        }
        Some(database)
    }

    /// Runs `work`, and reports a panic in redb as corruption.
    fn guard<T>(&self, work: impl FnOnce(&Database) -> Result<T>) -> Result<T> {
        let Some(database) = &self.database else {
            return Err(Error::Unavailable(format!("the metastore {} is closed", self.status.path().display())));
        };
        if self.status.is_damaged() {
            return Err(self.status.damaged(&"corruption was detected earlier"));
        }
        match catch_unwind(AssertUnwindSafe(|| work(database))) {
            Ok(result) => result,
            Err(_) => Err(self.status.damaged(&"a page is malformed")),
        }
    }
}

impl Drop for RedbDatabase {
    fn drop(&mut self) {
        let Some(database) = self.take() else { return };
        if catch_unwind(AssertUnwindSafe(|| drop(database))).is_err() {
            tracing::error!("{}", self.status.damaged(&"closing it failed"));
        }
    }
}

/// Rejects any format but this build's, and returns the number of commits.
fn check_format(txn: &ReadTransaction, status: &FileStatus) -> Result<u64> {
    let own = match txn.open_table(META_TABLE) {
        Ok(own) => own,
        Err(TableError::TableDoesNotExist(_)) => return Err(status.damaged(&"it has no format record")),
        Err(error) => return Err(table_error(status, error)),
    };
    let number = |key: &str| match own.get(key) {
        Ok(Some(value)) => Ok(value.value()),
        Ok(None) => Err(status.damaged(&format_args!("it has no {key} record"))),
        Err(error) => Err(status.error(error)),
    };
    match number("format")? {
        FORMAT => number("commit"),
        other => Err(Error::UnknownVersion(format!(
            "the metastore {} has format {other}, and this build supports only format {FORMAT}; use the build that created it",
            status.path().display()
        ))),
    }
}

fn transaction_error(status: &FileStatus, error: TransactionError) -> Error {
    match error {
        TransactionError::Storage(error) => status.error(error),
        error => status.io(&error),
    }
}

fn commit_error(status: &FileStatus, error: CommitError) -> Error {
    match error {
        CommitError::Storage(error) => status.error(error),
        error => status.io(&error),
    }
}

fn table_error(status: &FileStatus, error: TableError) -> Error {
    match error {
        TableError::Storage(error) => status.error(error),
        error => status.damaged(&error),
    }
}

fn database_error(status: &FileStatus, error: DatabaseError) -> Error {
    let file = status.path().display();
    match error {
        DatabaseError::DatabaseAlreadyOpen | DatabaseError::LockProtocolMismatch => {
            Error::Unavailable(format!("the metastore {file} is in use by another process; stop it first"))
        }
        DatabaseError::UpgradeRequired(version) => Error::UnknownVersion(format!(
            "the metastore {file} is a redb file of version {version}, which this build can't read; use the build that made it"
        )),
        DatabaseError::Storage(error) => status.error(error),
        error => status.io(&error),
    }
}

impl Tables {
    fn open(txn: &ReadTransaction, status: &Arc<FileStatus>, readers: &Arc<()>) -> Result<Tables> {
        let open = |table: Table| txn.open_table(raw(table)).map_err(|error| table_error(status, error));
        let [a, b, c, d, e, f, g, h, i] = Table::ALL;
        let tables = [open(a)?, open(b)?, open(c)?, open(d)?, open(e)?, open(f)?, open(g)?, open(h)?, open(i)?];
        Ok(Tables { tables, status: status.clone(), _reader: readers.clone() })
    }

    fn table(&self, table: Table) -> Result<&ReadOnlyTable<&'static [u8], &'static [u8]>> {
        self.tables.get(table as usize - 1).ok_or(Error::Invalid)
    }

    /// The size of the file, and an upper bound on how much of it a cache of `limit` bytes holds.
    pub(super) fn sizes(&self, limit: usize) -> Result<(u64, u64)> {
        Ok((self.status.file().len()?, self.status.moved_bytes().min(limit as u64)))
    }

    /// The value at `key`.
    pub(super) fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        let table = self.table(table)?;
        work::count_records(1);
        match catch_unwind(AssertUnwindSafe(|| ReadableTable::get(table, key))) {
            Ok(Ok(value)) => Ok(value.map(|value| Bytes::copy_from_slice(value.value()))),
            Ok(Err(error)) => Err(self.status.error(error)),
            Err(_) => Err(self.status.damaged(&"a page is malformed")),
        }
    }

    /// Visits a range forwards or backwards. `start` is below `end`.
    pub(super) fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
        order: Order,
        visit: &mut Visitor<'_>,
    ) -> Result<()> {
        let table = self.table(table)?;
        let mut visiting = false;
        let done = catch_unwind(AssertUnwindSafe(|| -> std::result::Result<(), StorageError> {
            let mut range = table.range(start..end)?;
            loop {
                let pair = match order {
                    Order::Ascending => range.next(),
                    Order::Descending => range.next_back(),
                };
                let Some((key, value)) = pair.transpose()? else { return Ok(()) };
                work::count_records(1);
                visiting = true;
                let flow = visit(key.value(), value.value());
                visiting = false;
                if let ControlFlow::Break(()) = flow {
                    return Ok(());
                }
            }
        }));
        match done {
            Ok(result) => result.map_err(|error| self.status.error(error)),
            Err(panic) if visiting => resume_unwind(panic),
            Err(_) => Err(self.status.damaged(&"a page is malformed")),
        }
    }
}

/// The direction of a scan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
}
