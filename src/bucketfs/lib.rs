//! [`BucketFs`]: an existing bucket as a [`FileSystem`](nexus_kernel::vfs::FileSystem).
//!
//! Each object is a file and each key prefix a directory. The bucket holds nothing of a volume's metadata or content,
//! so other tools can use it at the same time.
//!
//! - Names and attributes are cached for [`BucketConfig::refresh`]. A handle reads the version of the object that it
//!   opened, and fails with `Stale` rather than mix two versions.
//! - Writes are staged in a local file, which fsync and close upload as a whole. If that fails, the file is kept on
//!   disk and retried, even after a restart.
//! - A rename copies and deletes, so it is not atomic. Links, special files, modes and owners are not stored. Locks
//!   exclude only the users of one `BucketFs`.
//!
//! ```
//! use nexus_bucketfs::{BucketConfig, BucketFs};
//! use nexus_drivers::object_store::{Bucket, ObjectPrefetcher, TransferMemory};
//! use nexus_kernel::FileId;
//! use nexus_kernel::vfs::{FileSystem, OpenFlags, Position, RequestContext};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let staging = tempfile::tempdir()?;
//! let prefetcher = ObjectPrefetcher::new(TransferMemory::new(32 << 20).share())?;
//! let fs = BucketFs::start(Bucket::in_memory()?, BucketConfig::new(staging.path()), prefetcher)?;
//!
//! let ctx = &RequestContext::ROOT;
//! let (file, opened) = fs.create(ctx, FileId::ROOT, b"hello.txt", 0o644, OpenFlags::WRITE)?;
//! fs.write(ctx, file.node, opened.handle, Position::End, b"hello")?;
//! fs.flush(ctx, file.node, opened.handle, 0)?; // Uploads the object.
//! fs.release(ctx, file.node, opened.handle)?;
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs)]

mod client;
mod close;
mod file_system;
mod inodes;
mod key_locks;
mod listing;
mod mtime;
mod namespace;
mod opener;
mod prefetch;
mod retry_queue;
mod saved;
mod staging;
mod stat_cache;
mod state;
#[cfg(test)]
mod tests;
mod writes;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nexus_drivers::object_store::{Bucket, ObjectPrefetcher, StoreLimits};
use nexus_kernel::ports::object_store::StoreStats;
use nexus_kernel::util::text::printable;
use nexus_kernel::vfs::LocalLocks;

pub use crate::saved::SavedBucket;
use crate::staging::Staged;
pub use crate::state::BucketConfig;
use crate::state::State;

/// A bucket as a file system. See the [crate documentation](crate).
pub struct BucketFs {
    state: Arc<State>,
    locks: LocalLocks,
}

impl BucketFs {
    /// Serves `bucket`, resumes the uploads kept in the staging directory, and starts the thread that retries failed
    /// ones. Deletes all other files in that directory. The prefetcher may be shared with other buckets.
    pub fn start(bucket: Bucket, config: BucketConfig, prefetcher: Arc<ObjectPrefetcher>) -> io::Result<BucketFs> {
        let fs = BucketFs::without_retries(bucket, config, prefetcher);
        let dir = printable(&fs.state.config.staging_dir);
        fs.state.recover_kept().map_err(context(format!("cannot read the pending uploads in {dir}")))?;
        fs.with_retries()
    }

    /// Like [`BucketFs::start`], but goes on where another process has called [`BucketFs::save`], with its inode numbers,
    /// open files and locks. That process must leave the staging directory as it is.
    pub fn resume(
        bucket: Bucket,
        config: BucketConfig,
        prefetcher: Arc<ObjectPrefetcher>,
        saved: &SavedBucket,
    ) -> io::Result<BucketFs> {
        let mut state = State::new(bucket, config, prefetcher);
        if let Err(error) = saved.restore(&mut state) {
            let error = context(format!("cannot open the content in {}", printable(&state.config.staging_dir)))(error);
            // Dropping staged content would delete it, and another process may still take over.
            std::mem::forget(state);
            return Err(error);
        }
        let locks = LocalLocks::default();
        locks.restore(&saved.locks);
        BucketFs { state: Arc::new(state), locks }.with_retries()
    }

    /// Returns what [`BucketFs::resume`] needs. No call may be in flight.
    pub fn save(&self) -> SavedBucket {
        SavedBucket::of(&self.state, self.locks.save())
    }

    fn with_retries(self) -> io::Result<BucketFs> {
        let state = Arc::downgrade(&self.state);
        let retries = std::thread::Builder::new().name("nexus-kept".into()).spawn(move || State::retry_loop(&state));
        retries.map(|_| self).map_err(context("cannot start a thread".to_owned()))
    }

    /// Serves `bucket` without a background thread. Files whose upload fails stay in the staging directory for a later
    /// [`BucketFs::start`].
    fn without_retries(bucket: Bucket, config: BucketConfig, prefetcher: Arc<ObjectPrefetcher>) -> BucketFs {
        BucketFs { state: Arc::new(State::new(bucket, config, prefetcher)), locks: LocalLocks::default() }
    }

    /// Makes the changes of all open files durable on this disk, without uploading them. Call it after an unmount,
    /// which drops the release requests that are still queued.
    ///
    /// If `has_ended` returns `true` within a second, nobody can use the writable handles any more and they are closed.
    pub fn keep_open_files(&self, has_ended: impl Fn() -> bool) {
        self.state.keep_open_files(has_ended);
    }

    /// Waits up to `timeout` until every closed file is uploaded or has failed once.
    pub fn await_uploads(&self, timeout: Duration) {
        self.state.await_uploads(timeout);
    }

    /// Uploads all changes so far, also those of open files. One whose upload fails is kept on this disk.
    pub fn upload_all(&self) -> nexus_kernel::Result<()> {
        self.state.upload_all()
    }

    /// Gives all directories these permission bits, and all files the same without the right to execute.
    pub fn set_mode(&self, mode: u32) {
        self.state.mode.store(mode, std::sync::atomic::Ordering::Relaxed);
    }

    /// Abandons all files that wait for their upload. The caller deletes the staging directory.
    pub fn discard(&self) {
        self.state.discard();
    }

    /// The number of files that wait for their upload, including those whose record could not be written.
    pub fn waiting_files(&self) -> usize {
        let queued = self.state.kept.lock().len();
        queued.max(BucketFs::waiting_files_in(&self.state.config.staging_dir))
    }

    /// The number of files that wait for their upload in a staging directory, which need not be in use.
    pub fn waiting_files_in(staging_dir: &Path) -> usize {
        Staged::count_kept(staging_dir)
    }

    /// Changes the limits on requests and bandwidth, also for requests that are already waiting.
    pub fn set_limits(&self, limits: StoreLimits) {
        self.state.client.bucket.set_limits(limits);
    }

    /// Tests whether the service ignores conditional writes, so that `O_EXCL` does not keep other machines out. It may
    /// store and delete an empty object called `unused_name`.
    pub fn ignores_conditions(&self, unused_name: &str) -> bool {
        self.state.client.bucket.ignores_conditions(unused_name)
    }

    /// The requests and bytes since the bucket was opened.
    pub fn stats(&self) -> StoreStats {
        self.state.client.bucket.traffic()
    }
}

/// Returns a function that puts `what` before the message of an error.
fn context(what: String) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}
