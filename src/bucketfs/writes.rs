//! Changes of content: staged on this disk, and stored whole by fsync and close.
//!
//! Who needs both locks takes that of the staged content before the tree's.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Instant;

use nexus::cloud::{ObjectInfo, Properties};
use nexus_fuse_transport::{Attr, SetAttr};
use nexus_kernel::interrupt::is_given_up;
use nexus_kernel::{Error, Result};
use parking_lot::Mutex;

use super::attached::{Attached, time_of};
use super::closing::POLL;
use super::files::{Staged, not_staged};
use super::tree::Found;
use super::turns::Work;

impl Attached {
    /// Runs `work` while nobody else stages, changes or uploads the file.
    fn exclusively<T>(&self, id: u64, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let staging = self.tree.lock().get(id).ok_or(Error::Stale)?.staging.clone();
        loop {
            if let Some(_staging) = staging.try_lock_for(10 * POLL) {
                return work();
            }
            if is_given_up() {
                return Err(Error::Interrupted);
            }
        }
    }

    /// Has the content of a file staged, with up to `keep` bytes of what the object has.
    fn stage(&self, id: u64, keep: u64) -> Result<Arc<Mutex<Staged>>> {
        let node = self.node(id)?;
        if let Some(staged) = node.staged {
            return Ok(staged);
        }
        let Found::File(info) = node.found else { return Err(Error::IsDirectory) };
        let mut staged = self.new_staged()?;
        staged.len = info.size.min(keep);
        for piece in self.pieces(&node.key, &info, staged.len) {
            let (at, bytes) = piece.map_err(|error| self.changed(id, error))?;
            staged.file.write_all_at(&bytes, at).map_err(not_staged)?;
        }
        Ok(self.tree.lock().get_mut(id).ok_or(Error::Stale)?.stage(info, staged))
    }

    /// The first `len` bytes of an object, a piece at a time, each with its offset.
    pub(super) fn pieces(
        &self,
        key: &str,
        object: &ObjectInfo,
        len: u64,
    ) -> impl Iterator<Item = Result<(u64, Vec<u8>)>> {
        const PIECE: u64 = 1 << 20;
        let content = self.content_of(object);
        (0..len).step_by(PIECE as usize).map(move |at| {
            let mut bytes = vec![0; PIECE.min(len - at) as usize];
            content.read(key, at, &mut bytes).map(|()| (at, bytes))
        })
    }

    /// WRITE.
    pub fn write(&self, id: u64, offset: u64, data: &[u8]) -> Result<u32> {
        let end = offset.checked_add(data.len() as u64).ok_or(Error::FileTooLarge)?;
        self.exclusively(id, || {
            let staged = self.stage(id, u64::MAX)?;
            let mut staged = staged.lock();
            staged.file.write_all_at(data, offset).map_err(not_staged)?;
            let len = staged.len.max(end);
            staged.changed(len);
            Ok(data.len() as u32)
        })
    }

    /// Gives a file that is open for writing another length.
    pub(super) fn cut(&self, id: u64, size: u64) -> Result<()> {
        self.exclusively(id, || {
            let staged = self.stage(id, size)?;
            let mut staged = staged.lock();
            staged.file.set_len(size).map_err(not_staged)?;
            staged.changed(size);
            Ok(())
        })
    }

    /// SETATTR: a size is set; modes have no effect, nor do times unless they are kept; an owner must be
    /// the one that all files have.
    pub fn setattr(&self, id: u64, set: &SetAttr) -> Result<Attr> {
        self.writable()?;
        let (view, other) = (&self.view, |set: Option<u32>, is| set.is_some_and(|set| set != is && set != u32::MAX));
        if other(set.uid, view.uid) || other(set.gid, view.gid) {
            return Err(Error::NotPermitted);
        }
        if let Some(size) = set.size {
            let handle = self.enter_open(id, true)?;
            let cut = self.cut(id, size);
            // Unless somebody else writes to it, who will store it.
            cut.and(self.leave_open(id, handle, || self.commit(id)))?;
        } else if let Some(time) = set.mtime.filter(|_| self.keeps_mtime) {
            self.set_mtime(id, time)?;
        }
        self.getattr(id)
    }

    /// Whether there is anything to store of a file.
    pub(super) fn is_dirty(&self, id: u64) -> bool {
        self.node(id).is_ok_and(|node| !node.gone && node.staged.is_some_and(|staged| staged.lock().dirty))
    }

    /// Stores what is staged, if it is not what the bucket has.
    pub fn commit(&self, id: u64) -> Result<()> {
        self.commit_if(id, &|| true)
    }

    /// Uploads a kept file, unless somebody is changing it again and will upload it afterwards.
    pub(super) fn commit_closed(&self, id: u64) -> Result<()> {
        self.commit_if(id, &|| !self.is_being_written(id)).or_else(|error| self.keep(id, &error).and(Err(error)))
    }

    fn commit_if(&self, id: u64, is_due: &dyn Fn() -> bool) -> Result<()> {
        while self.is_dirty(id) {
            let (_turn, [key]) = self.turns.take(Work::Store, || Ok([self.node(id)?.key]))?;
            let upload = || if is_due() { self.upload(id, &|| !self.turns.is_to_go(&key)) } else { Ok(()) };
            match self.exclusively(id, upload) {
                // The next turn shows whether it was really deleted.
                Err(Error::Interrupted) if self.turns.is_to_go(&key) => {}
                // The last closer has forgotten the node, so nothing was left to upload.
                Err(Error::Stale) if self.node(id).is_err() => return Ok(()),
                stored => return stored,
            }
        }
        Ok(())
    }

    /// Uploads a file's changes. The caller has the turn of its key.
    pub(super) fn store(&self, id: u64) -> Result<()> {
        if self.is_dirty(id) { self.exclusively(id, || self.upload(id, &|| true)) } else { Ok(()) }
    }

    fn upload(&self, id: u64, is_wanted: &dyn Fn() -> bool) -> Result<()> {
        self.clear_changes(id);
        let shared = self.node(id).ok().and_then(|node| node.staged);
        let Some(shared) = shared.filter(|_| self.is_dirty(id)) else { return Ok(()) };
        let (file, size, version, modified) = {
            let staged = shared.lock();
            (staged.file.clone(), staged.len, staged.version, time_of(staged.modified))
        };
        // Not under the lock, so that others can look at the file meanwhile.
        let key = self.key_to_store(id, &file, size)?;
        let existing = match self.node(id)?.is_unstored() {
            true => None,
            false => match self.ask(|bucket| bucket.properties(&key)) {
                // Credentials may allow writing without reading.
                Err(Error::NotFound | Error::AccessDenied) => None,
                properties => Some(properties?),
            },
        };
        let mut properties = existing.unwrap_or_else(|| Properties::for_key(&key));
        properties.forget_content();
        // A time that another tool has stored must not outlive the content that it describes.
        properties.mtime = (self.keeps_mtime || properties.mtime.is_some()).then_some((modified.sec, modified.nsec));
        let etag = self.ask(|bucket| bucket.put_with(&key, &file, size, &properties, is_wanted));
        self.line.known.lock().changed(&key);
        let found = Found::File(ObjectInfo { key, size, modified: (modified.sec, modified.nsec), etag: etag? });
        let mut staged = shared.lock();
        // Who wrote meanwhile will store it again.
        staged.dirty = staged.version != version;
        if let Some(node) = self.tree.lock().get_mut(id) {
            (node.found, node.seen, node.stored) = (found, None, Some(Instant::now()));
            node.mtime = self.keeps_mtime.then_some(modified);
        }
        drop(staged);
        self.review(id)
    }

    /// Ends an open file. One that made changes, or is the last to write, has the content made `safe` before it may go.
    pub(super) fn leave_open(&self, id: u64, handle: u64, safe: impl FnOnce() -> Result<()>) -> Result<()> {
        let Some(open) = self.opens.lock().remove(&handle) else { return Ok(()) };
        let is_last = self.tree.lock().get_mut(id).is_some_and(|node| {
            node.writers -= u32::from(open.writes);
            node.closing += u32::from(open.writes);
            open.writes && node.writers == 0
        });
        let made = if is_last || open.has_changes() { safe() } else { Ok(()) };
        let mut tree = self.tree.lock();
        if let Some(node) = tree.get_mut(id) {
            node.closing -= u32::from(open.writes);
            node.opens -= 1;
            if made.is_err() && !node.is_own() {
                node.staged = None;
            }
        }
        tree.forget(id, 0);
        made
    }
}
