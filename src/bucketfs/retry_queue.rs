//! The retry queue: files whose upload failed are *kept* on the local disk, even across mounts, until it succeeds.
//!
//! Reporting the failure is not enough, because shells and many programs ignore the result of close(2).

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use nexus_drivers::object_store::ObjectInfo;
use nexus_kernel::util::interrupt::is_cancelled;
use nexus_kernel::util::text::printable;
use nexus_kernel::{Error, Result};

use crate::close::POLL;
use crate::inodes::Target;
use crate::staging::{Staged, staging_error};
use crate::state::{State, join, time_of};

/// With this many kept files, no further file can be changed. Each one uses a descriptor.
const MAX_KEPT_FILES: usize = 256;
/// Backpressure: with this many uploads of closed files in flight, changes to further files wait.
const MAX_RELEASING: usize = 32;
/// The initial and the maximum delay between retries.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// How many bytes of a file's name are used in the name of its conflict copy.
const MAX_STEM_BYTES: usize = 220;

impl State {
    /// Creates a staging file. Waits while too many uploads are in flight, and fails if the retry queue is full.
    pub(crate) fn new_staged(&self) -> Result<Staged> {
        while self.releasing.load(Ordering::SeqCst) >= MAX_RELEASING {
            if is_cancelled() {
                return Err(Error::Interrupted);
            }
            std::thread::sleep(POLL);
        }
        if self.kept.lock().len() >= MAX_KEPT_FILES {
            return Err(Error::Unavailable(format!("{MAX_KEPT_FILES} files are already waiting to be uploaded")));
        }
        Staged::new(&self.config.staging_dir)
    }

    pub(crate) fn upload_failed(&self, id: u64) -> bool {
        self.inodes.lock().get(id).is_some_and(|inode| inode.upload_failed)
    }

    /// Queues a file whose upload failed, whatever the reason: quotas, credentials and permissions can all be fixed.
    pub(crate) fn keep(&self, id: u64, cause: &Error) -> Result<()> {
        tracing::debug!("an upload failed, and the file is kept: {cause}");
        self.record(id, true)?;
        if let Some(inode) = self.inodes.lock().get_mut(id) {
            inode.upload_failed = inode.is_kept;
        }
        Ok(())
    }

    /// Updates the record of a kept file after it was uploaded, renamed or deleted.
    pub(crate) fn update_record(&self, id: u64) -> Result<()> {
        self.record(id, false)
    }

    /// Updates the records of all kept files at or below `key`.
    pub(crate) fn update_records_within(&self, key: &str) -> Result<()> {
        let kept = self.kept.lock().clone();
        let is_affected = |id: &u64| self.inode(*id).is_ok_and(|inode| crate::inodes::is_within(&inode.key, key));
        kept.into_iter().filter(is_affected).try_for_each(|id| self.update_record(id))
    }

    /// Updates the record on disk that keeps a file's changes. Creates one only if `may_create` is set.
    pub(crate) fn record(&self, id: u64, may_create: bool) -> Result<()> {
        let Some(shared) = self.inode(id).ok().and_then(|inode| inode.staged) else { return Ok(()) };
        let staged = shared.lock();
        let Some(inode) = self.inode(id).ok().filter(|inode| may_create || inode.is_kept) else { return Ok(()) };
        let is_kept = staged.dirty && !inode.is_unlinked;
        if let Target::File(base) = &inode.found
            && is_kept
        {
            self.set_kept(id, true);
            // The upload is still retried for as long as the daemon runs.
            if let Err(error) = staged.keep(&inode.key, base) {
                tracing::error!(
                    "cannot keep {} on this disk; it is lost if the volume is unmounted before its upload: {error}",
                    printable(&inode.key)
                );
            }
        } else {
            staged.remove_record().map_err(staging_error)?;
            self.set_kept(id, false);
        }
        Ok(())
    }

    fn set_kept(&self, id: u64, is_kept: bool) {
        let mut inodes = self.inodes.lock();
        let Some(inode) = inodes.get_mut(id) else { return };
        inode.is_kept = is_kept;
        inode.upload_failed &= is_kept;
        match is_kept {
            true => self.kept.lock().insert(id),
            false => self.kept.lock().remove(&id),
        };
        inodes.forget(id, 0);
    }

    /// Queues the files that an earlier daemon kept.
    pub(crate) fn recover_kept(&self) -> std::io::Result<()> {
        for (base, staged) in Staged::load_kept(&self.config.staging_dir)? {
            base.key.match_indices('/').filter_map(|(at, _)| base.key.get(..at)).for_each(|dir| self.remember_dir(dir));
            let id = self.inodes.lock().enter(&base.key, Target::File(base.clone()), Instant::now());
            self.set_kept(id, true);
            let mut inodes = self.inodes.lock();
            if let Some(inode) = inodes.get_mut(id) {
                inode.stage(base, staged);
                inode.upload_failed = true;
            }
            inodes.forget(id, 1);
        }
        Ok(())
    }

    /// Tries to upload every kept file. Returns the first error.
    pub(crate) fn retry_kept(&self) -> Result<()> {
        let mut kept = Vec::from_iter(self.kept.lock().clone());
        // Rotate the order: after a timeout the remaining requests fail fast, and every file must get its chance.
        let first = (self.next_number() as usize).checked_rem(kept.len()).unwrap_or(0);
        kept.rotate_left(first);
        let results: Vec<_> =
            kept.into_iter().map(|id| self.commit_closed(id).and_then(|()| self.update_record(id))).collect();
        results.into_iter().collect()
    }

    /// Retries uploads with exponential backoff until the file system is dropped.
    pub(crate) fn retry_loop(state: &Weak<State>) {
        let mut delay = RETRY_DELAY.0;
        while let Some(results) = state.upgrade().map(|state| state.retry_kept()) {
            if let Err(error) = &results
                && delay == RETRY_DELAY.0
            {
                tracing::warn!(
                    "cannot upload to an attached bucket; the files are kept on this disk and retried: {error}"
                );
            }
            delay = if results.is_ok() { RETRY_DELAY.0 } else { RETRY_DELAY.1.min(2 * delay) };
            std::thread::sleep(delay);
        }
    }

    /// Abandons all kept files.
    pub(crate) fn discard(&self) {
        let kept = self.kept.lock().clone();
        for key in kept.into_iter().filter_map(|id| self.key_of(id).ok()) {
            self.inodes.lock().unlink_key(&key);
        }
    }

    /// Returns the key to upload to. A retried upload never overwrites what another client has written since; the file
    /// is renamed to a conflict copy instead.
    pub(crate) fn upload_key(&self, id: u64, content: &File, len: u64) -> Result<String> {
        let inode = self.inode(id)?;
        let is_free = !inode.upload_failed
            || match self.find(&inode.key)? {
                None => true,
                Some(Target::Dir) => false,
                // An earlier attempt may have succeeded although its response was lost.
                Some(Target::File(now)) => inode.may_be_version(&now) || self.is_prefix_of(&now, content, len)?,
            };
        if is_free {
            return self.key_of(id);
        }
        let (dir, name) = inode.key.rsplit_once('/').unwrap_or(("", &inode.key));
        let stem: String =
            name.char_indices().take_while(|(at, _)| *at < MAX_STEM_BYTES).map(|(_, letter)| letter).collect();
        let now = time_of(SystemTime::now());
        let other = join(dir, &format!("{stem}.conflict-{}-{:09}", now.sec, now.nsec));
        tracing::warn!(
            "{} was changed elsewhere before it could be uploaded; the local version is saved as {}",
            printable(&inode.key),
            printable(&other)
        );
        self.inodes.lock().rename(&inode.key, &other);
        self.update_record(id)?;
        Ok(other)
    }

    /// Whether an object is a prefix of `content`, so that overwriting it loses nothing.
    fn is_prefix_of(&self, object: &ObjectInfo, content: &File, len: u64) -> Result<bool> {
        if object.size > len {
            return Ok(false);
        }
        for piece in self.chunks(&object.key, object, object.size) {
            let (at, theirs) = piece?;
            let mut ours = vec![0; theirs.len()];
            content.read_exact_at(&mut ours, at).map_err(staging_error)?;
            if ours != theirs {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
