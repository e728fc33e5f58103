//! The metastore on redb: one file, one writer, and one shared read transaction per commit.
//!
//! After a failed file operation, redb rejects everything and forgets its buffered commits. This driver therefore
//! retains the batches since the last durable commit. After a failure it reopens the file and replays them, so readers
//! and the next writer see the last acknowledged state. A failed sync, or a write that failed for any reason but lack
//! of space, is fatal: the content of the disk is then unknown, and commits are rejected until the metastore is
//! reopened.

mod backend;
mod database;
mod reserve;
mod scratch_file;
mod space;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::disk::{Disk, DiskFile, replace_on_disk};
use nexus_kernel::ports::metastore::{
    Durability, MetaRead, MetaSnapshot, Metastore, MetastoreStats, PendingWrites, SpaceClaim, Table, Visitor,
    WriteBatch,
};
use parking_lot::{Mutex, RwLock};

use backend::damaged;
use database::{Order, RedbDatabase, Tables, Verify};
pub use reserve::{ReserveLoan, SharedReserve};
use space::ReserveShare;

/// The limit on retained batches. Beyond it, a buffered commit is made durable.
const RETAINED_BYTES: usize = 32 << 20;

/// How to open a redb metastore.
#[derive(Clone, Debug)]
pub struct RedbOptions {
    /// Memory for redb's page cache, in bytes.
    pub cache_bytes: usize,
    /// A file up to this size is verified completely when it is opened, which takes about 0.06 s per 100 MiB in RAM. In
    /// a larger file, corruption is detected on access.
    pub verify_up_to_bytes: u64,
    /// Disk space to reserve, so that commits that free space still succeed on a full disk. Pending commits add to it.
    pub reserve_bytes: u64,
}

impl Default for RedbOptions {
    fn default() -> Self {
        RedbOptions { cache_bytes: 64 << 20, verify_up_to_bytes: 128 << 20, reserve_bytes: 8 << 20 }
    }
}

/// A metastore in a redb file.
pub struct RedbMetastore {
    inner: Arc<Inner>,
}

struct Inner {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    options: RedbOptions,
    writer: Mutex<Writer>,
    current: RwLock<Arc<RedbSnapshot>>,
    /// `None` if the metastore is read-only. It is apart from `writer`, since changes are admitted during a commit.
    share: Mutex<Option<ReserveShare>>,
}

/// The state of the single writer.
struct Writer {
    /// `None` while the file cannot be reopened after a failure.
    database: Option<RedbDatabase>,
    /// An in-memory overlay that serves readers while `database` is `None`.
    fallback: Option<RedbDatabase>,
    /// The most recently opened handle of the file.
    file: Arc<dyn DiskFile>,
    /// Number of the newest commit.
    newest: u64,
    /// Commits that the file may not hold yet, with their numbers, ascending.
    retained: Vec<(u64, WriteBatch)>,
    retained_bytes: usize,
    /// Why commits are rejected, if they are.
    refused: Option<Error>,
}

/// The state after one commit.
struct RedbSnapshot {
    tables: Tables,
    commit: u64,
    inner: Weak<Inner>,
}

impl RedbMetastore {
    /// Opens the metastore at `path`. Fails with [`Error::NotFound`] if there is none, [`Error::Corrupt`] if it is
    /// damaged, [`Error::UnknownVersion`] if it has another format, and [`Error::Unavailable`] if another process is
    /// using it.
    pub fn open(disk: Arc<dyn Disk>, path: &Path, options: RedbOptions) -> Result<RedbMetastore> {
        let verify = Verify::UpTo(options.verify_up_to_bytes);
        let (database, newest) = RedbDatabase::open(&*disk, path, &options, verify)?;
        let reserve = SharedReserve::open(disk.clone(), path, options.reserve_bytes);
        RedbMetastore::start(disk, path, options, database, newest, Some(reserve))
    }

    /// Opens the metastore at `path` read-only. The file is not modified, even if it needs crash recovery. Commits fail
    /// with [`Error::ReadOnly`].
    pub fn open_read_only(disk: Arc<dyn Disk>, path: &Path, options: RedbOptions) -> Result<RedbMetastore> {
        let verify = Verify::UpTo(options.verify_up_to_bytes);
        let (database, newest) = RedbDatabase::open_in_memory(disk.open(path)?, path, &options, verify)?;
        RedbMetastore::start(disk, path, options, database, newest, None)
    }

    fn start(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: RedbOptions,
        database: RedbDatabase,
        newest: u64,
        reserve: Option<SharedReserve>,
    ) -> Result<RedbMetastore> {
        let tables = database.tables()?;
        let share = reserve.map(|reserve| ReserveShare::new(reserve, &database));
        let writer = Writer {
            file: database.file(),
            database: Some(database),
            fallback: None,
            newest,
            retained: Vec::new(),
            retained_bytes: 0,
            refused: share.is_none().then_some(Error::ReadOnly),
        };
        let inner = Arc::new_cyclic(|inner| Inner {
            disk,
            path: path.to_owned(),
            options,
            writer: Mutex::new(writer),
            share: Mutex::new(share),
            current: RwLock::new(Arc::new(RedbSnapshot { tables, commit: newest, inner: inner.clone() })),
        });
        Ok(RedbMetastore { inner })
    }

    /// Atomically creates an empty metastore at `path` and opens it. The parent directory must exist. Fails with
    /// [`Error::Exists`] if the file does.
    pub fn create(disk: Arc<dyn Disk>, path: &Path, options: RedbOptions) -> Result<RedbMetastore> {
        match disk.open(path) {
            Err(Error::NotFound) => {}
            Ok(_) => return Err(Error::Exists),
            Err(error) => return Err(error),
        }
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".new");
        let temporary = PathBuf::from(temporary);
        replace_on_disk(&*disk, path, &temporary, || RedbDatabase::format(&*disk, &temporary, &options))?;
        disk.sync_dir(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))?;
        RedbMetastore::open(disk, path, options)
    }

    /// Opens the metastore at `path`, creating it if necessary.
    pub fn open_or_create(disk: Arc<dyn Disk>, path: &Path, options: RedbOptions) -> Result<RedbMetastore> {
        match RedbMetastore::open(disk.clone(), path, options.clone()) {
            Err(Error::NotFound) => RedbMetastore::create(disk, path, options),
            other => other,
        }
    }

    /// Uses `reserve` on a full disk. For a metastore that was opened without a reserve of its own.
    pub fn with_reserve(self, reserve: SharedReserve) -> RedbMetastore {
        if let Some(database) = &self.inner.writer.lock().database {
            *self.inner.share.lock() = Some(ReserveShare::new(reserve, database));
        }
        self
    }

    /// Reads the whole file at `path` and verifies every page's checksum, for fsck. The
    /// metastore must not be open. The file is not changed.
    pub fn check_integrity(disk: &dyn Disk, path: &Path) -> Result<()> {
        let options = RedbOptions::default();
        let (database, _) = RedbDatabase::open_in_memory(disk.open(path)?, path, &options, Verify::Always)?;
        let tables = database.tables()?;
        for table in Table::ALL {
            let mut visit = |_: &[u8], _: &[u8]| std::ops::ControlFlow::Continue(());
            tables.scan(table, &[], &[0xff; 300], Order::Ascending, &mut visit)?;
        }
        drop(tables);
        database.close()
    }
}

impl Metastore for RedbMetastore {
    fn snapshot(&self) -> Result<Arc<dyn MetaSnapshot>> {
        Ok(self.inner.current.read().clone())
    }

    fn commit(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        self.inner.commit(batch, durability)
    }

    fn stats(&self) -> Result<MetastoreStats> {
        let current = self.inner.current.read().clone();
        let (stored_bytes, cache_bytes) = current.tables.sizes(self.inner.options.cache_bytes)?;
        Ok(MetastoreStats { stored_bytes, cache_bytes })
    }

    fn reserve(&self, pending: PendingWrites, claim: SpaceClaim) -> Result<()> {
        self.inner.share.lock().as_mut().map_or(Ok(()), |share| share.claim(pending, claim))
    }

    fn shrink(&self) -> Result<()> {
        self.inner.shrink(&mut self.inner.writer.lock()).map(drop)
    }
}

impl Inner {
    fn commit(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        let mut writer = self.writer.lock();
        let done = match self.commit_once(&mut writer, batch, durability) {
            Err(Error::NoSpace | Error::QuotaExceeded) if self.shrink(&mut writer) == Ok(true) => {
                self.commit_once(&mut writer, batch, durability)
            }
            done => done,
        };
        if durability == Durability::Durable {
            self.note_size(&writer);
        }
        done
    }

    fn commit_once(&self, writer: &mut Writer, batch: &WriteBatch, durability: Durability) -> Result<()> {
        match &writer.refused {
            None => {}
            Some(Error::ReadOnly) => return Err(Error::ReadOnly),
            Some(why) => {
                return Err(Error::Unavailable(format!("the metastore is read-only after a failure: {why}")));
            }
        }
        if writer.database.as_ref().is_none_or(|database| database.failure().is_some()) {
            self.recover(writer, None)?;
        }
        let current = self.current.read().clone();
        for (table, key, expected) in &batch.expect {
            if current.tables.get(*table, key)? != *expected {
                return Err(Error::Conflict);
            }
        }
        drop(current);
        let durability = if writer.retained_bytes > RETAINED_BYTES { Durability::Durable } else { durability };
        let number = writer.newest + 1;
        let Some(database) = &writer.database else { return Err(self.closed()) };
        match database.commit([batch], number, durability) {
            Ok(()) => {}
            Err(error) => return self.after_failed_commit(writer, number, error),
        }
        let tables = database.tables();
        writer.newest = number;
        match durability {
            Durability::Durable => writer.forget_retained(),
            Durability::Buffered => writer.retain(number, batch),
        }
        match tables {
            Ok(tables) => self.publish(tables, number),
            // The commit has succeeded, so only readers are affected.
            Err(error) => {
                tracing::error!("metastore {}: {error}", self.path.display());
                let _ = self.recover(writer, None);
            }
        }
        Ok(())
    }

    /// Restores the state before commit `number`, or completes the commit if the file turns out to hold it.
    fn after_failed_commit(&self, writer: &mut Writer, number: u64, error: Error) -> Result<()> {
        if let Error::Corrupt(_) = error {
            // Readers keep the current instance, because a new one would hit the same corruption.
            writer.refuse(&self.path, &error);
            writer.database = None;
            return Err(error);
        }
        if writer.database.as_ref().and_then(RedbDatabase::failure).is_some_and(|failure| failure.is_fatal()) {
            writer.refuse(&self.path, &error);
        }
        if let Err(other) = self.recover(writer, Some(number)) {
            tracing::error!("metastore {} could not be opened again: {other}", self.path.display());
            return Err(error);
        }
        match &writer.database {
            // The file already holds the whole commit, so it only needs a sync.
            Some(database) if writer.newest == number && writer.refused.is_none() => {
                let synced = database.commit([], number, Durability::Durable);
                if let Err(error) = &synced {
                    writer.refuse(&self.path, error);
                } else {
                    writer.forget_retained();
                }
                synced
            }
            _ => Err(error),
        }
    }

    /// Reopens the file and replays the commits that it lacks. It may already hold commit `in_flight`.
    fn recover(&self, writer: &mut Writer, in_flight: Option<u64>) -> Result<()> {
        if let Some(reason @ (Error::Corrupt(_) | Error::ReadOnly)) = &writer.refused {
            return Err(reason.clone());
        }
        if let Some(database) = writer.database.take() {
            // Closing only repeats the failure that is being handled.
            let _ = database.close();
        }
        match RedbDatabase::open(&*self.disk, &self.path, &self.options, Verify::No) {
            Ok((database, held)) => {
                if held > writer.newest && in_flight != Some(held) {
                    let text =
                        format!("the metastore {} contains a commit that was reported as failed", self.path.display());
                    writer.refuse(&self.path, &Error::Io(text));
                }
                if let Some(reserve) = self.shared_reserve() {
                    database.draw_on(&reserve);
                }
                self.replay(writer, &database, held)?;
                writer.file = database.file();
                writer.database = Some(database);
                writer.fallback = None;
                Ok(())
            }
            Err(error) => {
                if writer.fallback.is_none()
                    && let Err(other) = self.open_fallback(writer)
                {
                    tracing::error!("cannot read the metastore {}: {other}", self.path.display());
                }
                Err(error)
            }
        }
    }

    /// Replays the missing commits on a database that has `held` of them, and publishes it to readers.
    fn replay(&self, writer: &mut Writer, database: &RedbDatabase, held: u64) -> Result<()> {
        let missing = writer.retained.iter().filter(|(number, _)| *number > held).map(|(_, batch)| batch);
        let missing: Vec<&WriteBatch> = missing.collect();
        let newest = held.max(writer.newest);
        if held + (missing.len() as u64) < newest {
            return Err(damaged(&self.path, &format_args!("it holds {held} commits and should hold {newest}")));
        }
        if !missing.is_empty() {
            database.commit(missing, newest, Durability::Buffered)?;
        }
        self.publish(database.tables()?, newest);
        writer.newest = newest;
        Ok(())
    }

    /// Keeps serving reads while the disk rejects writes.
    fn open_fallback(&self, writer: &mut Writer) -> Result<()> {
        let (database, held) =
            RedbDatabase::open_in_memory(writer.file.clone(), &self.path, &self.options, Verify::No)?;
        // After a failed sync the file may hold that commit, and readers may see it, since no other can follow.
        if held > writer.newest && writer.refused.is_none() {
            return Err(Error::Unavailable("the latest state of the metastore is unknown".into()));
        }
        self.replay(writer, &database, held)?;
        writer.fallback = Some(database);
        Ok(())
    }

    fn publish(&self, tables: Tables, commit: u64) {
        let mut current = self.current.write();
        let inner = current.inner.clone();
        let old = std::mem::replace(&mut *current, Arc::new(RedbSnapshot { tables, commit, inner }));
        drop(current);
        // This may end a read transaction, which should not happen under the lock.
        drop(old);
    }

    fn closed(&self) -> Error {
        Error::Unavailable(format!("the metastore {} could not be opened again after a failure", self.path.display()))
    }

    /// Replaces a read transaction whose database instance has failed with one on a new instance. This works only if no
    /// commit has happened since.
    fn replacement(&self, failed: &RedbSnapshot) -> Result<Arc<RedbSnapshot>> {
        let mut writer = self.writer.lock();
        let is_failed = |current: &Arc<RedbSnapshot>| std::ptr::eq(Arc::as_ptr(current), failed);
        let recovered = if is_failed(&self.current.read()) {
            writer.fallback = None;
            self.recover(&mut writer, None)
        } else {
            Ok(())
        };
        let current = self.current.read().clone();
        if is_failed(&current) {
            recovered.map(|()| current)
        } else if current.commit == failed.commit {
            Ok(current)
        } else {
            Err(Error::Unavailable(format!(
                "a long read of the metastore {} was ended, because its disk ran short of space or failed",
                self.path.display()
            )))
        }
    }
}

impl Writer {
    fn refuse(&mut self, path: &Path, why: &Error) {
        tracing::error!("metastore {}: {why}; it is read-only from now on", path.display());
        self.refused.get_or_insert(why.clone());
    }

    fn retain(&mut self, number: u64, batch: &WriteBatch) {
        let bytes = batch.writes.iter().map(|(_, key, value)| 64 + key.len() + value.as_ref().map_or(0, Bytes::len));
        self.retained_bytes += bytes.sum::<usize>();
        self.retained.push((number, WriteBatch { expect: Vec::new(), writes: batch.writes.clone() }));
    }

    fn forget_retained(&mut self) {
        self.retained = Vec::new();
        self.retained_bytes = 0;
    }
}

impl RedbSnapshot {
    /// Runs `read`. If the database instance has failed, retries it on a replacement.
    fn read<T>(&self, mut read: impl FnMut(&Tables) -> Result<T>) -> Result<T> {
        match read(&self.tables) {
            Err(error @ Error::Corrupt(_)) => Err(error),
            Err(error) => {
                let Some(inner) = self.inner.upgrade() else { return Err(error) };
                match inner.replacement(self) {
                    Ok(replacement) => read(&replacement.tables),
                    Err(Error::ReadOnly) => Err(error),
                    Err(other) => Err(other),
                }
            }
            done => done,
        }
    }

    fn scan_in(&self, order: Order, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        if start >= end {
            return Ok(());
        }
        // A retried scan resumes after the last pair that was visited.
        let (mut start, mut end) = (start.to_vec(), end.to_vec());
        self.read(|tables| {
            let (from, to) = (start.clone(), end.clone());
            let mut seen = |key: &[u8], value: &[u8]| {
                match order {
                    Order::Ascending => {
                        start = key.to_vec();
                        start.push(0);
                    }
                    Order::Descending => end = key.to_vec(),
                }
                visit(key, value)
            };
            tables.scan(table, &from, &to, order, &mut seen)
        })
    }
}

impl MetaRead for RedbSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>> {
        self.read(|tables| tables.get(table, key))
    }

    fn scan(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in(Order::Ascending, table, start, end, visit)
    }

    fn scan_back(&self, table: Table, start: &[u8], end: &[u8], visit: &mut Visitor<'_>) -> Result<()> {
        self.scan_in(Order::Descending, table, start, end, visit)
    }
}

#[cfg(test)]
mod tests;
