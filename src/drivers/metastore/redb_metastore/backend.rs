//! A redb storage backend on a [`DiskFile`], so that redb uses the same disk driver and error types as everything else.

use std::fmt;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nexus_kernel::error::Error;
use nexus_kernel::ports::disk::DiskFile;
use parking_lot::Mutex;
use redb::{BackendError, StorageBackend, StorageError};
use rustix::fs::FlockOperation;

use super::SharedReserve;

/// The state of a database's file that redb does not expose. Shared with the backend.
pub(crate) struct FileStatus {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// The first failed operation. redb rejects all later ones without repeating the cause.
    failure: Mutex<Option<Failure>>,
    moved_bytes: AtomicU64,
    /// Whether corruption has been detected.
    damaged: AtomicBool,
    /// Where a write gets space on a full disk.
    pub reserve: Mutex<Option<SharedReserve>>,
}

/// A failed file operation.
#[derive(Clone)]
pub(crate) struct Failure {
    /// The operation that failed.
    pub operation: Operation,
    /// The disk's error.
    pub error: Error,
}

/// The kinds of file operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    Read,
    Write,
    Sync,
}

impl Failure {
    /// Whether the failure leaves the file's content unknown. A read changes nothing. A write that runs out of space
    /// targets either an unreferenced page or, on a copy-on-write file system, the header, which then stays intact.
    pub(super) fn is_fatal(&self) -> bool {
        match self.operation {
            Operation::Read => false,
            Operation::Write => !matches!(self.error, Error::NoSpace | Error::QuotaExceeded),
            Operation::Sync => true,
        }
    }
}

impl FileStatus {
    pub(super) fn new(file: Arc<dyn DiskFile>, path: &Path) -> Arc<FileStatus> {
        Arc::new(FileStatus {
            path: path.to_owned(),
            file,
            failure: Mutex::default(),
            moved_bytes: AtomicU64::new(0),
            damaged: AtomicBool::new(false),
            reserve: Mutex::default(),
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// The file.
    pub(super) fn file(&self) -> Arc<dyn DiskFile> {
        self.file.clone()
    }

    /// The first failure since the file was opened.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.failure.lock().clone()
    }

    /// The bytes read and written since the file was opened: an upper bound on the size of the cache.
    pub(super) fn moved_bytes(&self) -> u64 {
        self.moved_bytes.load(Ordering::Relaxed)
    }

    /// Whether corruption has been detected since the file was opened.
    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Records corruption and returns the error for it.
    pub(super) fn damaged(&self, what: &dyn fmt::Display) -> Error {
        self.damaged.store(true, Ordering::Relaxed);
        damaged(&self.path, what)
    }

    /// Translates a redb error. redb reports every failure after the first as "previous I/O error", so the original
    /// cause is returned instead.
    pub(super) fn error(&self, error: StorageError) -> Error {
        match error {
            StorageError::Io(error) if error.kind() == io::ErrorKind::InvalidData => self.damaged(&error),
            StorageError::Io(error) => match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
                Some(inner) => inner.clone(),
                None => Error::from_io(format_args!("metastore {}", self.path.display()), &error),
            },
            StorageError::Corrupted(text) => self.damaged(&text),
            StorageError::ValueTooLarge(_) => Error::TooLong,
            error => self.io(&error),
        }
    }

    /// The first failure of the file, or an error that says `what`.
    pub(super) fn io(&self, what: &dyn fmt::Display) -> Error {
        match self.failure() {
            Some(failure) => failure.error,
            None => Error::Io(format!("metastore {}: {what}", self.path.display())),
        }
    }

    /// Locks or unlocks the whole file, if it has a descriptor. The lock belongs to the open file description, so it
    /// also excludes a second open in this process.
    fn lock(&self, range: (Bound<u64>, Bound<u64>), operation: FlockOperation) -> Result<bool, BackendError> {
        let whole = matches!(range, (Bound::Unbounded | Bound::Included(0), Bound::Unbounded));
        match self.file.as_fd() {
            Some(fd) if whole => match rustix::fs::flock(fd, operation) {
                Ok(()) => Ok(true),
                Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
                // The file system has no locks, so the data directory's lock must suffice.
                Err(rustix::io::Errno::NOLCK | rustix::io::Errno::OPNOTSUPP) => Err(BackendError::Unsupported),
                Err(error) => Err(BackendError::Io(error.into())),
            },
            _ => Err(BackendError::Unsupported),
        }
    }

    /// Releases the lock of a database that will not be closed.
    pub(super) fn unlock(&self) {
        // It does not matter if the lock was not held.
        let _ = self.lock((Bound::Unbounded, Bound::Unbounded), FlockOperation::Unlock);
    }

    fn done<T>(&self, operation: Operation, result: Result<T, Error>) -> Result<T, BackendError> {
        result.map_err(|error| {
            self.failure.lock().get_or_insert(Failure { operation, error: error.clone() });
            BackendError::Io(io::Error::other(error))
        })
    }

    /// Runs a write of `bytes`, and repeats it with space from the reserve for as long as the disk is full.
    fn write(&self, bytes: usize, write: impl Fn() -> Result<(), Error>) -> Result<(), BackendError> {
        loop {
            let written = write();
            let is_full = matches!(written, Err(Error::NoSpace | Error::QuotaExceeded));
            if !is_full || !self.reserve.lock().as_ref().is_some_and(|reserve| reserve.0.lock().draw(bytes as u64)) {
                return self.done(Operation::Write, written);
            }
        }
    }

    fn moved(&self, bytes: usize) {
        self.moved_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

/// The storage backend that redb calls.
pub(crate) struct RedbBackend(pub Arc<FileStatus>);

impl fmt::Debug for RedbBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.path.display())
    }
}

impl StorageBackend for RedbBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.done(Operation::Read, self.0.file.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.moved(out.len());
        self.0.done(Operation::Read, self.0.file.read_at(out, offset))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let before = self.0.file.allocated_bytes().unwrap_or(0);
        self.0.write(0, || self.0.file.set_len(len))?;
        if let Some(reserve) = &*self.0.reserve.lock()
            && let Ok(after) = self.0.file.allocated_bytes()
            && after < before
        {
            reserve.0.lock().take_back(before - after);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.done(Operation::Sync, self.0.file.sync_data())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.moved(data.len());
        self.0.write(data.len(), || self.0.file.write_at(data, offset))
    }

    fn close(&self) -> Result<(), BackendError> {
        match self.0.lock((Bound::Unbounded, Bound::Unbounded), FlockOperation::Unlock) {
            Ok(_) | Err(BackendError::Unsupported) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.lock((start, end), FlockOperation::NonBlockingLockExclusive)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.lock((start, end), FlockOperation::NonBlockingLockShared)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock((start, end), FlockOperation::Unlock).map(drop)
    }
}

/// The error for a corrupt file.
pub(super) fn damaged(path: &Path, what: &dyn fmt::Display) -> Error {
    Error::Corrupt(format!(
        "the metastore {} is damaged or is not a metastore ({what}); restore the data directory from a backup",
        path.display()
    ))
}
