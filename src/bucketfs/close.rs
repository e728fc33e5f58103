//! Decides when a file is uploaded: at the opener's own close after it has written, and otherwise at RELEASE.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use nexus_kernel::text::printable;

use super::attached::{Attached, Open};
use super::opener::{Opener, has_descriptor};

/// The pause between two checks while waiting for uploads.
pub const POLL: Duration = Duration::from_millis(10);

/// Who writes through an open file.
pub struct Writer {
    opener: Opener,
    is_write_only: bool,
    /// The opener itself has changed the file since the last upload.
    by_opener: AtomicBool,
    /// Anybody has changed the file through this handle since the last upload.
    changed: AtomicBool,
}

impl Open {
    pub(super) fn has_changes(&self) -> bool {
        self.writer.get().is_some_and(|writer| writer.changed.load(SeqCst))
    }
}

impl Attached {
    fn handle(&self, handle: u64) -> Option<Arc<Open>> {
        self.opens.lock().get(&handle).cloned()
    }

    /// Records who opened a file for writing, and whether opening it `changed` it.
    pub(super) fn note_opener(&self, handle: u64, opener: Opener, is_write_only: bool, changed: bool) {
        if let Some(open) = self.handle(handle) {
            let (by_opener, changed) = (AtomicBool::new(false), AtomicBool::new(changed));
            open.writer.get_or_init(|| Writer { opener, is_write_only, by_opener, changed });
        }
    }

    /// Runs a change that `thread` makes through a handle: a write, or one that sets a `new_size`.
    pub(super) fn change<T>(&self, handle: u64, thread: u32, new_size: Option<u64>, change: impl FnOnce() -> T) -> T {
        let open = self.handle(handle);
        let Some(writer) = open.as_ref().and_then(|open| open.writer.get()) else { return change() };
        writer.changed.store(true, SeqCst);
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

    /// Whether a FLUSH by `thread` is the opener closing its last descriptor, after it has written.
    pub(super) fn ends_writing(&self, id: u64, handle: u64, thread: u32) -> bool {
        let (open, Ok(node)) = (self.handle(handle), self.node(id)) else { return false };
        let Some(writer) = open.as_ref().and_then(|open| open.writer.get()) else { return false };
        let name = node.key.rsplit('/').next().unwrap_or_default().to_owned();
        // With several handles, a remaining descriptor may belong to another one.
        writer.by_opener.load(SeqCst)
            && writer.opener.has_thread(thread)
            && (node.writers > 1 || !has_descriptor(thread, name, id))
    }

    /// Whether somebody has changed a file and has neither closed nor synced it since.
    pub(super) fn is_being_written(&self, id: u64) -> bool {
        self.opens.lock().values().any(|open| open.node == id && open.has_changes())
    }

    /// Records that an upload covers all changes so far.
    pub(super) fn clear_changes(&self, id: u64) {
        for writer in self.opens.lock().values().filter(|open| open.node == id).filter_map(|open| open.writer.get()) {
            writer.changed.store(false, SeqCst);
            writer.by_opener.store(false, SeqCst);
        }
    }

    /// RELEASE. The file's close has already succeeded, so it is made durable here before it is uploaded.
    pub fn release(&self, id: u64, handle: u64) {
        self.releasing.fetch_add(1, SeqCst);
        let left = self.leave_open(id, handle, || {
            self.record(id, true)?;
            // After a failure, the retries take over.
            if self.is_late(id) { Ok(()) } else { self.commit_closed(id) }
        });
        self.releasing.fetch_sub(1, SeqCst);
        if let Err(error) = left {
            let key = self.key_of(id).unwrap_or_default();
            tracing::warn!("cannot upload {} yet; it is kept on this disk: {error}", printable(&key));
        }
    }

    /// Keeps the changes of all open files after an unmount, which drops the RELEASE requests that are still queued.
    /// The handles are closed once the session `has_ended`; otherwise their users can still write.
    pub(super) fn keep_open_files(&self, has_ended: impl Fn() -> bool) {
        let writable = |(handle, open): (&u64, &Arc<Open>)| open.writes.then_some((open.node, *handle));
        let open: Vec<_> = self.opens.lock().iter().filter_map(writable).collect();
        let has_ended = open.is_empty() || wait(Duration::from_secs(1), has_ended);
        for (id, handle) in open {
            let keep = || self.record(id, true);
            if let Err(error) = if has_ended { self.leave_open(id, handle, keep) } else { keep() } {
                tracing::warn!("cannot keep an open file of an attached bucket: {error}");
            }
        }
    }

    /// Waits up to `timeout` until every closed file is uploaded or has failed once.
    pub(super) fn await_uploads(&self, timeout: Duration) {
        wait(timeout, || {
            let kept = self.kept.lock().clone();
            self.releasing.load(SeqCst) == 0 && kept.into_iter().all(|id| self.is_late(id) || self.is_being_written(id))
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
