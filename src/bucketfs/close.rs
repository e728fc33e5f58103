//! Decides when a file is uploaded: at the opener's own close after it has written, and otherwise at the last release.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use nexus_kernel::Result;
use nexus_kernel::util::text::printable;
use serde::{Deserialize, Serialize};

use crate::opener::{Opener, has_descriptor};
use crate::state::{OpenFile, State};

/// The pause between two checks while waiting for uploads.
pub(crate) const POLL: Duration = Duration::from_millis(10);

/// The state of a handle that is open for writing.
#[derive(Serialize, Deserialize)]
pub(crate) struct Writer {
    opener: Opener,
    is_write_only: bool,
    /// The opener itself has changed the file since the last upload.
    by_opener: AtomicBool,
    /// Anybody has changed the file through this handle since the last upload.
    changed: AtomicBool,
    /// The file has ever been changed through this handle.
    has_written: AtomicBool,
}

impl Clone for Writer {
    fn clone(&self) -> Writer {
        let [by_opener, changed, has_written] =
            [&self.by_opener, &self.changed, &self.has_written].map(|flag| AtomicBool::new(flag.load(SeqCst)));
        Writer { opener: self.opener.clone(), is_write_only: self.is_write_only, by_opener, changed, has_written }
    }
}

impl OpenFile {
    pub(crate) fn has_written(&self) -> bool {
        self.writer.get().is_some_and(|writer| writer.has_written.load(SeqCst))
    }

    pub(crate) fn has_changes(&self) -> bool {
        self.writer.get().is_some_and(|writer| writer.changed.load(SeqCst))
    }
}

impl State {
    pub(crate) fn handle(&self, handle: u64) -> Option<Arc<OpenFile>> {
        self.opens.lock().get(&handle).cloned()
    }

    /// Records who opened a file for writing, and whether opening it `changed` it.
    pub(crate) fn note_opener(&self, handle: u64, opener: Opener, is_write_only: bool, changed: bool) {
        if let Some(open) = self.handle(handle) {
            let [by_opener, changed, has_written] = [false, changed, changed].map(AtomicBool::new);
            open.writer.get_or_init(|| Writer { opener, is_write_only, by_opener, changed, has_written });
        }
    }

    /// Runs a change that `thread` makes through a handle: a write, or one that sets a `new_size`.
    pub(crate) fn change<T>(&self, handle: u64, thread: u32, new_size: Option<u64>, change: impl FnOnce() -> T) -> T {
        let open = self.handle(handle);
        let Some(writer) = open.as_ref().and_then(|open| open.writer.get()) else { return change() };
        writer.changed.store(true, SeqCst);
        writer.has_written.store(true, SeqCst);
        let result = change();
        // An upload that the change had to wait for has cleared the flag.
        writer.changed.store(true, SeqCst);
        // O_TRUNC prepares for writing, and so does sizing a file that can be mapped.
        let is_content = new_size.is_none_or(|size| size > 0 && writer.is_write_only);
        if is_content && !writer.by_opener.load(SeqCst) && writer.opener.has_thread(thread) {
            writer.by_opener.store(true, SeqCst);
        }
        result
    }

    /// Whether a flush by `thread` is the opener closing its last descriptor, after it has written.
    pub(crate) fn ends_writing(&self, id: u64, handle: u64, thread: u32) -> bool {
        let (open, Ok(inode)) = (self.handle(handle), self.inode(id)) else { return false };
        let Some(writer) = open.as_ref().and_then(|open| open.writer.get()) else { return false };
        let name = inode.key.rsplit('/').next().unwrap_or_default().to_owned();
        // With several handles, a remaining descriptor may belong to another one.
        writer.by_opener.load(SeqCst)
            && writer.opener.has_thread(thread)
            && (inode.writers > 1 || !has_descriptor(thread, name, id))
    }

    /// Whether somebody has changed a file and has neither closed nor synced it since.
    pub(crate) fn is_being_written(&self, id: u64) -> bool {
        self.opens.lock().values().any(|open| open.inode == id && open.has_changes())
    }

    /// Records that an upload covers all changes so far.
    pub(crate) fn clear_changes(&self, id: u64) {
        for writer in self.opens.lock().values().filter(|open| open.inode == id).filter_map(|open| open.writer.get()) {
            writer.changed.store(false, SeqCst);
            writer.by_opener.store(false, SeqCst);
        }
    }

    /// Closes a handle. close(2) has already succeeded, so the changes are made durable locally before they are
    /// uploaded.
    pub(crate) fn release(&self, id: u64, handle: u64) {
        self.releasing.fetch_add(1, SeqCst);
        let left = self.close_handle(id, handle, || {
            self.record(id, true)?;
            // After a failure, the retries take over.
            if self.upload_failed(id) { Ok(()) } else { self.commit_closed(id) }
        });
        self.releasing.fetch_sub(1, SeqCst);
        if let Err(error) = left {
            let key = self.key_of(id).unwrap_or_default();
            tracing::warn!("cannot upload {} yet; it is kept on this disk: {error}", printable(&key));
        }
    }

    /// Keeps the changes of all open files after an unmount, which drops the RELEASE requests that are still queued.
    /// The handles are closed once the session `has_ended`; otherwise their users can still write.
    pub(crate) fn keep_open_files(&self, has_ended: impl Fn() -> bool) {
        let writable = |(handle, open): (&u64, &Arc<OpenFile>)| open.writes.then_some((open.inode, *handle));
        let open: Vec<_> = self.opens.lock().iter().filter_map(writable).collect();
        let has_ended = open.is_empty() || wait(Duration::from_secs(1), has_ended);
        for (id, handle) in open {
            let keep = || self.record(id, true);
            if let Err(error) = if has_ended { self.close_handle(id, handle, keep) } else { keep() } {
                tracing::warn!("cannot keep an open file of an attached bucket: {error}");
            }
        }
    }

    /// Uploads all changes, as an fsync of each file would. Returns the first error.
    pub(crate) fn upload_all(&self) -> Result<()> {
        let mut files = self.inodes.lock().being_written();
        files.extend(self.kept.lock().iter());
        let upload = |id| self.commit(id).or_else(|error| self.keep(id, &error).and(Err(error)));
        files.into_iter().map(upload).fold(Ok(()), Result::and)
    }

    /// Waits up to `timeout` until every closed file is uploaded or has failed once.
    pub(crate) fn await_uploads(&self, timeout: Duration) {
        wait(timeout, || {
            let kept = self.kept.lock().clone();
            self.releasing.load(SeqCst) == 0
                && kept.into_iter().all(|id| self.upload_failed(id) || self.is_being_written(id))
        });
    }
}

fn wait(timeout: Duration, is_done: impl Fn() -> bool) -> bool {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() >= timeout {
            return false;
        }
        std::thread::sleep(POLL);
    }
    true
}
