//! Operations on handles: open, create, flush, release and fsync.

use super::namespace::Creator;
use crate::command::{AttrChange, Command, NewKind, ReadSet};
use crate::error::{Error, Result};
use crate::fs::OpenOptions;
use crate::fs::{Attr, Caller, NexusFs, existing_inode, outcome_attr};
use crate::ids::{FileId, Ino};
use crate::model::{FileKind, Inode};
use crate::ports::zone::Zone;
use crate::vfs::OpenFlags;
use std::cell::Cell;
use std::sync::atomic::Ordering;

/// How often `create` retries when the name is created and removed concurrently.
const CREATE_TRIES: usize = 16;
/// The local sync of a smaller file is too short to be worth a thread.
const OVERLAP_BYTES: u64 = 1 << 20;

impl NexusFs {
    /// Opens a regular file and returns its handle.
    pub fn open(&self, file: FileId, options: OpenOptions) -> Result<u64> {
        self.open_handle(file, options, false)
    }

    /// Opens a regular file. `is_writer` promises that the handle will be flushed or released after its changes.
    pub(in crate::fs) fn open_handle(&self, file: FileId, options: OpenOptions, is_writer: bool) -> Result<u64> {
        let _gate = (!self.caching_client).then(|| self.open_gate.read());
        self.open_file(file, options, is_writer)
    }

    /// Opens a file for writing by calling `open`. Waits and retries while the zone is paused for sharing a directory.
    pub(crate) fn open_to_write(&self, file: FileId, open: impl Fn() -> Result<u64>) -> Result<u64> {
        let (zone, ino) = self.router.resolve(file)?;
        if zone.is_read_only() {
            return Err(Error::ReadOnly);
        }
        loop {
            // Open before checking, so that either the sharing side sees the open file or this side sees the pause.
            let handle = open()?;
            if zone.is_paused() == Ok(false) {
                return Ok(handle);
            }
            self.release(file, handle)?;
            zone.await_resumption(ino)?;
        }
    }

    fn open_file(&self, file: FileId, options: OpenOptions, is_writer: bool) -> Result<u64> {
        let (zone, ino) = self.router.resolve(file)?;
        let before = zone.inode(ino)?;
        let had_name = before.is_some_and(|inode| inode.nlink > 0);
        let is_nameless = || Ok::<_, Error>(zone.inode(ino)?.is_none_or(|inode| inode.nlink == 0));
        // Another node has unlinked or replaced the file since the client looked it up. ESTALE makes the client
        // repeat the lookup.
        if self.revalidate(&*zone, ReadSet::Inode(ino))? && had_name && is_nameless()? {
            return Err(Error::Stale);
        }
        // Nothing has held this file since the lookup, so the members may have agreed to free it.
        if !had_name && !self.caching_client && zone.is_replicated() && !self.handles.is_open(file) {
            return Err(Error::Stale);
        }
        // Count the handle first, so that the inode cannot be freed from here on.
        self.handles.open(file);
        let handle = self.next_handle.fetch_add(1, Ordering::Relaxed);
        let opened = existing_inode(&*zone, ino).and_then(|inode| openable(&inode)).and_then(|()| {
            with_writer(&*zone, ino, is_writer.then_some(handle), || self.truncate_on_open(file, options))
        });
        match opened {
            // A merge has replaced the file while the truncation waited. Nobody would see what is written to it.
            Ok(()) if options.truncate && had_name && zone.may_go_offline() && is_nameless() == Ok(true) => {
                self.release(file, handle).and(Err(Error::Stale))
            }
            Ok(()) => Ok(handle),
            Err(error) => {
                self.close(file);
                Err(error)
            }
        }
    }

    fn truncate_on_open(&self, file: FileId, options: OpenOptions) -> Result<()> {
        if !options.truncate {
            return Ok(());
        }
        let change = AttrChange { size: Some(0), kill_privileges: options.kill_privileges, ..AttrChange::default() };
        self.setattr(&Caller::ROOT, file, &change).map(|_| ())
    }

    /// Creates and opens a regular file. An existing file is opened instead, unless `exclusive` is set.
    pub fn create(
        &self,
        caller: &Caller,
        parent: FileId,
        name: &[u8],
        mode: u32,
        options: OpenOptions,
    ) -> Result<(Attr, u64)> {
        self.create_handle(caller, parent, name, mode, options, OpenFlags::READ)
    }

    /// Implements [`NexusFs::create`], for a program that has opened with `flags`.
    pub(in crate::fs) fn create_handle(
        &self,
        caller: &Caller,
        parent: FileId,
        name: &[u8],
        mode: u32,
        options: OpenOptions,
        flags: OpenFlags,
    ) -> Result<(Attr, u64)> {
        let _gate = (!self.caching_client).then(|| self.open_gate.read());
        for _ in 0..CREATE_TRIES {
            let handle = self.next_handle.fetch_add(1, Ordering::Relaxed);
            let creator = Creator { writer: flags.write.then_some(handle), is_exclusive: flags.exclusive };
            match self.create_inode(caller, parent, name, NewKind::Regular, mode, creator) {
                Ok(attr) => {
                    self.handles.open(attr.node);
                    return Ok((attr, handle));
                }
                Err(refused @ (Error::Exists | Error::ReadOnly)) => match self.lookup(parent, name) {
                    Ok(_) if options.exclusive => return Err(Error::Exists),
                    Ok(found) => {
                        let handle = match self.open_file(found.node, options, flags.write) {
                            // Another node removed it after the lookup. The name is now free or refers to another file.
                            Err(Error::Stale) => continue,
                            opened => opened?,
                        };
                        let attr = if options.truncate { self.getattr(found.node)? } else { found };
                        return Ok((attr, handle));
                    }
                    Err(Error::NotFound) if refused == Error::Exists => {}
                    Err(Error::NotFound) => return Err(refused),
                    Err(error) => return Err(error),
                },
                Err(error) => return Err(error),
            }
        }
        Err(Error::Conflict)
    }

    /// Creates and opens an unnamed regular file, for O_TMPFILE. Unless it is linked, it is freed when its last user is
    /// gone. It inherits from `parent`.
    pub fn tmpfile(&self, caller: &Caller, parent: FileId, mode: u32) -> Result<(Attr, u64)> {
        self.writable()?;
        let (zone, dir) = self.router.resolve(parent)?;
        let file = FileId::new(parent.zone(), zone.allocate_ino()?);
        let command = Command::CreateUnnamed {
            parent: dir,
            ino: file.ino(),
            mode,
            umask: caller.umask,
            uid: caller.uid,
            gid: caller.gid,
            now: zone.now(),
        };
        // Count the handle before the reaper or a zone's leader can learn of the orphan, or it would be freed at once.
        self.handles.open(file);
        let created = zone.propose(&command).and_then(|outcome| Ok((outcome_attr(parent.zone(), &outcome)?, outcome)));
        let (attr, outcome) = created.inspect_err(|_| _ = self.handles.close(file))?;
        self.after_removal(parent.zone(), &*zone, &outcome);
        Ok((attr, self.next_handle.fetch_add(1, Ordering::Relaxed)))
    }

    /// Handles the close of a descriptor: commits the file's buffered writes and reports any that were lost.
    pub(crate) fn flush(&self, file: FileId, handle: u64) -> Result<()> {
        let zone = self.router.zone(file.zone())?;
        zone.write_behind()
            .map_or(Ok(()), |behind| behind.flush(file.ino(), handle))
            .inspect_err(|_| self.writeback_errors.mark_reported(file))
    }

    /// Commits the file's buffered writes, for fsync. Unlike `NexusFs::flush`, it reports the loss of the handle's
    /// writes only once.
    pub fn sync_writes(&self, file: FileId, handle: u64) -> Result<()> {
        let zone = self.router.zone(file.zone())?;
        zone.write_behind()
            .map_or(Ok(()), |behind| behind.sync(file.ino(), handle))
            .inspect_err(|_| self.writeback_errors.mark_reported(file))
    }

    /// Releases a handle.
    pub fn release(&self, file: FileId, handle: u64) -> Result<()> {
        self.unlock_released(file, handle);
        if let Ok(zone) = self.router.zone(file.zone())
            && let Some(behind) = zone.write_behind()
        {
            behind.released(file.ino(), handle);
        }
        self.close(file);
        Ok(())
    }

    fn close(&self, file: FileId) {
        if self.handles.close(file) {
            self.content.closed(self.content_ino(file));
            self.reaper.closed(file);
        }
    }

    /// Makes the file durable, together with all changes that its zone acknowledged earlier.
    pub fn fsync(&self, file: FileId, _datasync: bool) -> Result<()> {
        let zone = self.router.zone(file.zone())?;
        let ino = file.ino();
        let _killable = self.outages.enter();
        let first_upload = Cell::new(self.upload_beside_sync(&*zone, ino)?);
        self.sync_through_outages(&*zone, ino, &|| {
            first_upload.take().unwrap_or_else(|| self.upload_if_required(&*zone, ino))?;
            self.back_up_if_required(&*zone, ino)
        })
    }

    /// Uploads a large file while the local disk syncs it, and returns the result of the upload if there was one. Neither
    /// needs the other: only the backup, which comes after both, names the uploaded content.
    fn upload_beside_sync(&self, zone: &dyn Zone, ino: Ino) -> Result<Option<Result<()>>> {
        // A replicated zone knows a file's content only once its sync has committed the writes.
        if zone.is_replicated() {
            return Ok(None);
        }
        let Some(inode) = zone.inode(ino)? else { return Ok(None) };
        if inode.size < OVERLAP_BYTES || !self.content.fsync_uploads(inode.flags.placement()) {
            return Ok(None);
        }
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("nexus-fsync".into());
            let Ok(syncing) = thread.spawn_scoped(scope, || zone.sync_file(ino)) else { return Ok(None) };
            let uploaded = self.upload_if_required(zone, ino);
            syncing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok(Some(uploaded))
        })
    }

    /// Syncs an inode in its zone, and then calls `in_store`, on a hard mount until the store is available.
    fn sync_through_outages(&self, zone: &dyn Zone, ino: Ino, in_store: &dyn Fn() -> Result<()>) -> Result<()> {
        let _killable = self.outages.enter();
        loop {
            zone.sync_file(ino)?;
            let Err(error) = in_store() else { return Ok(()) };
            self.outages.pause(error)?;
            // A failed local disk gives the same error as an outage, but never ends.
            self.content.sync()?;
        }
    }

    /// Makes the directory durable, together with all changes that its zone acknowledged earlier.
    pub(crate) fn fsyncdir(&self, file: FileId, _datasync: bool) -> Result<()> {
        let zone = self.router.zone(file.zone())?;
        self.sync_through_outages(&*zone, file.ino(), &|| self.back_up_if_required(&*zone, file.ino()))
    }
}

/// Announces the handle `writer` to the zone, and makes the change that opening it involves.
pub(super) fn with_writer<T>(
    zone: &dyn Zone,
    ino: Ino,
    writer: Option<u64>,
    change: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let (Some(behind), Some(handle)) = (zone.write_behind(), writer) else { return change() };
    behind.opened(ino, handle);
    change().inspect_err(|_| behind.released(ino, handle))
}

/// Rejects file types for which Linux never sends OPEN.
fn openable(inode: &Inode) -> Result<()> {
    match inode.kind {
        FileKind::Regular => Ok(()),
        FileKind::Directory | FileKind::Mount => Err(Error::IsDirectory),
        FileKind::Symlink => Err(Error::LinkLoop),
        FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => Err(Error::NoDevice),
    }
}
