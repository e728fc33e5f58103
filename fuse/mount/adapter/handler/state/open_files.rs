//! [`OpenFiles`]: the handles of one connection, and what an open may keep or skip because of earlier ones.

use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::vfs::{Handle, HandleTable, OpenFile, OpenFlags};
use nexus_kernel::{FileId, FileSystem, RequestContext, Result, ZoneIndex};
use parking_lot::Mutex;

use crate::adapter::coherence::Pages;

#[derive(Default)]
pub(crate) struct OpenFiles {
    handles: HandleTable,
    /// If both are locked, this comes before `handles`.
    pages: Mutex<Pages>,
    /// A reader has taken an fcntl(2) lock, so later ones flush when they close.
    readers_lock: AtomicBool,
}

impl OpenFiles {
    /// Records an open file. If the connection has ended, no RELEASE will come, so it is released at once.
    pub(crate) fn add_file(&self, fs: &dyn FileSystem, file: FileId, handle: Handle, flags: OpenFlags) -> Result<()> {
        if !self.handles.insert(handle, OpenFile { file, flags, is_dir: false }) {
            fs.release(&RequestContext::ROOT, file, handle)?;
        }
        Ok(())
    }

    /// Records an open directory. If the connection has ended, it is released at once.
    pub(crate) fn add_directory(
        &self,
        fs: &dyn FileSystem,
        ctx: &RequestContext,
        dir: FileId,
        handle: Handle,
    ) -> Result<()> {
        if !self.handles.insert(handle, OpenFile { file: dir, flags: OpenFlags::READ, is_dir: true }) {
            fs.releasedir(ctx, dir, handle)?;
        }
        Ok(())
    }

    /// Records a directory that was opened under an earlier daemon. Listings go by cookie, so the volume keeps nothing
    /// for its handle.
    pub(crate) fn restore_directory(&self, dir: FileId, handle: Handle, flags: OpenFlags) {
        let _ = self.handles.insert(handle, OpenFile { file: dir, flags, is_dir: true });
    }

    /// Closes a handle, if it is open.
    pub(crate) fn release(&self, fs: &dyn FileSystem, ctx: &RequestContext, handle: Handle) -> Result<()> {
        match self.handles.remove(handle) {
            Some(OpenFile { file, is_dir: true, .. }) => fs.releasedir(ctx, file, handle),
            Some(OpenFile { file, .. }) => fs.release(ctx, file, handle),
            None => Ok(()),
        }
    }

    /// Closes all handles, at the end of the connection.
    pub(crate) fn close_all(&self, fs: &dyn FileSystem) {
        self.handles.close_all(fs);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.handles.is_closed()
    }

    pub(crate) fn get(&self, handle: Handle) -> Option<OpenFile> {
        self.handles.get(handle)
    }

    pub(crate) fn all(&self) -> Vec<(Handle, OpenFile)> {
        self.handles.all()
    }

    pub(crate) fn is_open(&self, file: FileId) -> bool {
        self.handles.is_open(file)
    }

    pub(crate) fn is_open_for_writing(&self, file: FileId) -> bool {
        self.handles.is_open_for_writing(file)
    }

    pub(crate) fn has_any_in(&self, zone: ZoneIndex) -> bool {
        self.handles.has_any_in(zone)
    }

    /// The files of a zone that are open for writing.
    pub(crate) fn written_in(&self, zone: ZoneIndex) -> Vec<FileId> {
        let all = self.handles.all().into_iter().map(|(_, open)| open);
        all.filter(|open| open.flags.write && open.file.zone() == zone).map(|open| open.file).collect()
    }

    /// Records the open of a file, and returns whether Linux may keep its pages. `version` is that of its content, or
    /// `None` if the pages must go anyway.
    pub(crate) fn keeps_pages(&self, file: FileId, node: u64, handle: Handle, version: Option<u64>) -> bool {
        let mut pages = self.pages.lock();
        // A writer's pages can hold data that the file system never accepts.
        if let Some(version) = version
            && !self.handles.is_open_for_writing(file)
        {
            return pages.opened(node, handle.0, version);
        }
        pages.forget(node);
        false
    }

    /// Records the open of a directory, and returns whether Linux may keep its listing.
    pub(crate) fn keeps_listing(&self, node: u64, handle: Handle, version: u64) -> bool {
        self.pages.lock().opened(node, handle.0, version)
    }

    /// Records a read, which shows that Linux has dropped the pages that the handle's open has told it to.
    pub(crate) fn note_read(&self, node: u64, handle: Handle) {
        self.pages.lock().read(node, handle.0);
    }

    /// Has the next open of a node drop its pages.
    pub(crate) fn distrust_pages(&self, node: u64) {
        self.pages.lock().forget(node);
    }

    /// Records that a handle whose close sends no FLUSH has taken an fcntl(2) lock.
    pub(crate) fn note_reader_lock(&self) {
        self.readers_lock.store(true, Ordering::SeqCst);
    }

    /// Whether handles that only read need a FLUSH too, to release their locks.
    pub(crate) fn must_readers_flush(&self) -> bool {
        self.readers_lock.load(Ordering::SeqCst)
    }
}
