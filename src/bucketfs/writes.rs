//! Changes to content: they are staged on the local disk, and fsync and close upload the whole file.
//!
//! Lock order: the staged content before the inode table.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Instant;

use nexus_drivers::object_store::{ObjectInfo, Properties};
use nexus_kernel::fs::Attr;
use nexus_kernel::model::MAX_FILE_BYTES;
use nexus_kernel::util::interrupt::is_cancelled;
use nexus_kernel::vfs::{Position, SetAttr};
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use crate::close::POLL;
use crate::inodes::Target;
use crate::key_locks::Purpose;
use crate::staging::{Staged, staging_error};
use crate::state::{State, time_of};

/// How gzip data begins.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

impl State {
    /// Runs `work` while nobody else stages, changes or uploads the file.
    fn exclusively<T>(&self, id: u64, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let staging = self.inodes.lock().get(id).ok_or(Error::Stale)?.staging.clone();
        loop {
            if let Some(_staging) = staging.try_lock_for(10 * POLL) {
                return work();
            }
            if is_cancelled() {
                return Err(Error::Interrupted);
            }
        }
    }

    /// Returns a file's staged content. If there is none, stages up to `keep` bytes of the object.
    fn stage(&self, id: u64, keep: u64) -> Result<Arc<Mutex<Staged>>> {
        let inode = self.inode(id)?;
        if let Some(staged) = inode.staged {
            return Ok(staged);
        }
        let Target::File(info) = inode.found else { return Err(Error::IsDirectory) };
        let mut staged = self.new_staged()?;
        staged.len = info.size.min(keep);
        for chunk in self.chunks(&inode.key, &info, staged.len) {
            let (at, bytes) = chunk.map_err(|error| self.changed(id, error))?;
            staged.file.write_all_at(&bytes, at).map_err(staging_error)?;
        }
        Ok(self.inodes.lock().get_mut(id).ok_or(Error::Stale)?.stage(info, staged))
    }

    /// Reads the first `len` bytes of an object in chunks, each with its offset.
    pub(crate) fn chunks(
        &self,
        key: &str,
        object: &ObjectInfo,
        len: u64,
    ) -> impl Iterator<Item = Result<(u64, Vec<u8>)>> {
        const CHUNK_BYTES: u64 = 1 << 20;
        let content = self.reader_of(object);
        (0..len).step_by(CHUNK_BYTES as usize).map(move |at| {
            let mut bytes = vec![0; CHUNK_BYTES.min(len - at) as usize];
            content.read(key, at, &mut bytes).map(|()| (at, bytes))
        })
    }

    /// Writes to a file's staged content.
    pub(crate) fn write(&self, id: u64, at: Position, data: &[u8]) -> Result<usize> {
        if data.is_empty() {
            return Ok(0);
        }
        self.exclusively(id, || {
            let staged = self.stage(id, u64::MAX)?;
            let mut staged = staged.lock();
            let offset = if let Position::At(offset) = at { offset } else { staged.len };
            let end = offset.checked_add(data.len() as u64).filter(|end| *end <= MAX_FILE_BYTES);
            let end = end.ok_or(Error::FileTooLarge)?;
            staged.file.write_all_at(data, offset).map_err(staging_error)?;
            let len = staged.len.max(end);
            staged.changed(len);
            Ok(data.len())
        })
    }

    /// Sets the length of a file that is open for writing.
    pub(crate) fn truncate(&self, id: u64, size: u64) -> Result<()> {
        self.exclusively(id, || {
            let staged = self.stage(id, size)?;
            let mut staged = staged.lock();
            staged.file.set_len(size).map_err(staging_error)?;
            staged.changed(size);
            Ok(())
        })
    }

    /// Sets the size, and the modification time if those are kept. Ignores modes and other times, and rejects a change
    /// of owner.
    pub(crate) fn setattr(&self, id: u64, set: &SetAttr) -> Result<Attr> {
        self.writable()?;
        let differs = |new: Option<u32>, current| new.is_some_and(|new| new != current && new != u32::MAX);
        if differs(set.uid, self.config.uid) || differs(set.gid, self.config.gid) {
            return Err(Error::NotPermitted);
        }
        if let Some(size) = set.size {
            let handle = self.new_handle(id, true)?;
            let truncated = self.truncate(id, size);
            // If another handle is open for writing, the upload is left to it.
            truncated.and(self.close_handle(id, handle, || self.commit(id)))?;
        } else if let Some(time) = set.mtime.filter(|_| self.config.keep_mtime) {
            self.set_mtime(id, time)?;
        }
        self.getattr(id)
    }

    /// Whether a file has changes to upload.
    pub(crate) fn is_dirty(&self, id: u64) -> bool {
        self.inode(id).is_ok_and(|inode| !inode.is_unlinked && inode.staged.is_some_and(|staged| staged.lock().dirty))
    }

    /// Uploads a file's changes, if it has any.
    pub(crate) fn commit(&self, id: u64) -> Result<()> {
        self.commit_if(id, &|| true)
    }

    /// Uploads a kept file, unless somebody is changing it again and will upload it afterwards.
    pub(crate) fn commit_closed(&self, id: u64) -> Result<()> {
        self.commit_if(id, &|| !self.is_being_written(id)).or_else(|error| self.keep(id, &error).and(Err(error)))
    }

    fn commit_if(&self, id: u64, is_due: &dyn Fn() -> bool) -> Result<()> {
        while self.is_dirty(id) {
            let (_guard, [key]) = self.key_locks.lock(Purpose::Store, || Ok([self.inode(id)?.key]))?;
            let upload = || if is_due() { self.upload(id, &|| !self.key_locks.is_delete_queued(&key)) } else { Ok(()) };
            match self.exclusively(id, upload) {
                // A deletion is waiting. The next iteration shows whether it succeeded.
                Err(Error::Interrupted) if self.key_locks.is_delete_queued(&key) => {}
                // The last close has dropped the inode, so nothing was left to upload.
                Err(Error::Stale) if self.inode(id).is_err() => return Ok(()),
                stored => return stored,
            }
        }
        Ok(())
    }

    /// Uploads a file's changes. The caller holds the lock on its key.
    pub(crate) fn store(&self, id: u64) -> Result<()> {
        if self.is_dirty(id) { self.exclusively(id, || self.upload(id, &|| true)) } else { Ok(()) }
    }

    fn upload(&self, id: u64, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        self.clear_changes(id);
        let shared = self.inode(id).ok().and_then(|inode| inode.staged);
        let Some(shared) = shared.filter(|_| self.is_dirty(id)) else { return Ok(()) };
        let (file, size, version, modified) = {
            let staged = shared.lock();
            (staged.file.clone(), staged.len, staged.version, time_of(staged.modified))
        };
        // The content's lock is not held during the upload, so that reads and stat(2) can continue.
        let key = self.upload_key(id, &file, size)?;
        let existing = match self.inode(id)?.is_never_uploaded() {
            true => None,
            false => match self.request(|bucket| bucket.properties(&key)) {
                // Credentials may allow writing without reading.
                Err(Error::NotFound | Error::AccessDenied) => None,
                properties => Some(properties?),
            },
        };
        let mut properties = existing.unwrap_or_else(|| Properties::for_key(&key));
        properties.forget_content();
        let mut start = [0; GZIP_MAGIC.len()];
        if std::os::unix::fs::FileExt::read_exact_at(&*file, &mut start, 0).is_err() || start != GZIP_MAGIC {
            properties.forget_gzip();
        }
        // A time that another tool has stored must not outlive the content that it describes.
        properties.mtime =
            (self.config.keep_mtime || properties.mtime.is_some()).then_some((modified.sec, modified.nsec));
        let etag = self.request(|bucket| bucket.put(&key, &file, size, &properties, is_wanted));
        self.client.cache.lock().changed(&key);
        let found = Target::File(ObjectInfo { key, size, modified: (modified.sec, modified.nsec), etag: etag? });
        let mut staged = shared.lock();
        // A concurrent writer will upload it again.
        staged.dirty = staged.version != version;
        if let Some(inode) = self.inodes.lock().get_mut(id) {
            (inode.found, inode.seen, inode.stored) = (found, None, Some(Instant::now()));
            inode.mtime = self.config.keep_mtime.then_some(modified);
        }
        drop(staged);
        self.update_record(id)
    }

    /// Closes a handle. If it has made changes or is the last writer, calls `persist` before the staged content can be
    /// dropped.
    pub(crate) fn close_handle(&self, id: u64, handle: u64, persist: impl FnOnce() -> Result<()>) -> Result<()> {
        let Some(open) = self.opens.lock().remove(&handle) else { return Ok(()) };
        let is_last = self.inodes.lock().get_mut(id).is_some_and(|inode| {
            inode.writers -= u32::from(open.writes);
            inode.closing += u32::from(open.writes);
            open.writes && inode.writers == 0
        });
        let persisted = if is_last || open.has_changes() { persist() } else { Ok(()) };
        let mut inodes = self.inodes.lock();
        if let Some(inode) = inodes.get_mut(id) {
            inode.closing -= u32::from(open.writes);
            inode.opens -= 1;
            if persisted.is_err() && !inode.is_local() {
                inode.staged = None;
            }
        }
        inodes.forget(id, 0);
        persisted
    }
}
