//! [`Handles`]: what the server holds for this client, as its replies have shown, and what a lost session has cost.

use std::collections::HashMap;

use nexus_kernel::model::{FileLock, FileLocks, LAST_BYTE, LockOwner};
use nexus_kernel::{Error, FileId, Result};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::wire::{self, Operation, pb};

struct Open {
    file: FileId,
    /// `None` for a directory.
    flags: Option<pb::OpenFlags>,
    writes_through: bool,
    /// No descriptor of it has been closed yet, so a close is still to come.
    awaits_close: bool,
    /// Those who have taken locks through it.
    owners: Vec<LockOwner>,
    /// A write has failed after write(2) returned. Every close reports it, until an fsync has.
    write_error: Option<Error>,
    /// A write through it has failed, perhaps without the server's knowledge.
    is_interrupted: bool,
    /// Why it can no longer be used.
    lost: Option<Error>,
    /// It was opened under a delegation, and the server has yet to answer.
    is_predicted: bool,
}

#[derive(Default)]
struct File {
    handles: Vec<u64>,
    locks: FileLocks,
    /// It has changes that the end of the server's process or machine could still undo.
    is_dirty: bool,
    /// Changes whenever content that was read before may be outdated.
    generation: u64,
    /// It has lost its last name, so that it does not outlive the server's process.
    is_unlinked: bool,
}

#[derive(Default)]
pub(crate) struct Handles {
    open: HashMap<u64, Open>,
    files: HashMap<FileId, File>,
}

/// The handles of a client, for the process that takes its session over.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedHandles {
    open: Vec<SavedOpen>,
    locks: Vec<(FileId, FileLocks)>,
}

#[derive(Serialize, Deserialize)]
struct SavedOpen {
    handle: u64,
    file: FileId,
    /// As in the protocol.
    flags: Option<Vec<u8>>,
    writes_through: bool,
    is_dirty: bool,
    owners: Vec<LockOwner>,
    is_lost: bool,
    is_interrupted: bool,
}

impl Handles {
    /// Returns `None` if a handle has an error to report.
    pub(super) fn save(&self) -> Option<SavedHandles> {
        let save = |(handle, open): (&u64, &Open)| {
            open.write_error.is_none().then(|| SavedOpen {
                handle: *handle,
                file: open.file,
                flags: open.flags.map(|flags| flags.encode_to_vec()),
                writes_through: open.writes_through,
                is_dirty: self.files.get(&open.file).is_some_and(|file| file.is_dirty),
                owners: open.owners.clone(),
                is_lost: open.lost.is_some(),
                is_interrupted: open.is_interrupted,
            })
        };
        let locks = self.files.iter().map(|(id, file)| (*id, file.locks.clone())).collect();
        Some(SavedHandles { open: self.open.iter().map(save).collect::<Option<_>>()?, locks })
    }

    pub(super) fn restore(saved: SavedHandles) -> Handles {
        let mut handles = Handles::default();
        for SavedOpen { handle, file, flags, writes_through, is_dirty, owners, is_lost, is_interrupted } in saved.open {
            let flags = flags.map(|flags| pb::OpenFlags::decode(&*flags).unwrap_or_default());
            let open = handles.insert(handle, file, flags, writes_through);
            open.owners = owners;
            open.is_interrupted = is_interrupted;
            open.lost = is_lost.then_some(Error::LockLost);
            // Whether a close is still to come is not known, so no error may be left for one.
            open.awaits_close = false;
            handles.files.entry(file).or_default().is_dirty = is_dirty;
        }
        for (file, locks) in saved.locks {
            handles.files.entry(file).and_modify(|file| file.locks = locks);
        }
        handles
    }

    pub(super) fn count(&self) -> usize {
        self.open.len()
    }

    pub(super) fn is_open(&self, file: FileId) -> bool {
        self.files.contains_key(&file)
    }

    pub(super) fn can_read(&self, handle: u64) -> bool {
        self.open.get(&handle).is_some_and(|open| open.lost.is_none() && open.flags.is_some_and(|flags| flags.read))
    }

    /// Adds a handle that a delegation has allowed.
    pub(super) fn insert_predicted(&mut self, handle: u64, file: FileId, flags: pb::OpenFlags) {
        self.insert(handle, file, Some(flags), true).is_predicted = true;
    }

    pub(super) fn mark_unlinked(&mut self, file: FileId) {
        self.files.entry(file).and_modify(|file| file.is_unlinked = true);
    }

    /// Whether a handle is lost because its file had no name when the server's process ended.
    pub(super) fn is_gone(&self, handle: u64) -> bool {
        let open = self.open.get(&handle).filter(|open| open.lost == Some(Error::Stale));
        open.and_then(|open| self.files.get(&open.file)).is_some_and(|file| file.is_unlinked)
    }

    /// Makes all further calls through a handle fail.
    pub(super) fn lose(&mut self, handle: u64, error: &Error) {
        self.open.entry(handle).and_modify(|open| open.lost = Some(error.clone()));
    }

    /// Closes a descriptor without the server, and returns the error that it has to report.
    pub(super) fn close_locally(&mut self, handle: u64) -> Result<()> {
        let open = self.open.get_mut(&handle).ok_or(Error::BadHandle)?;
        open.awaits_close = false;
        open.lost.clone().or(open.write_error.clone()).map_or(Ok(()), Err)
    }

    /// Fails if the handle is unknown or lost.
    pub(super) fn check(&self, handle: u64) -> Result<()> {
        self.open.get(&handle).ok_or(Error::BadHandle)?.lost.clone().map_or(Ok(()), Err)
    }

    /// Fails unless a write through the handle can be expected to succeed.
    pub(super) fn check_write(&self, handle: u64) -> Result<()> {
        self.check(handle)?;
        let open = self.open.get(&handle).filter(|open| open.flags.is_some_and(|flags| flags.write));
        open.ok_or(Error::BadHandle)?.write_error.clone().map_or(Ok(()), Err)
    }

    /// Whether closing a descriptor of the handle has anything to publish, report or unlock.
    pub(super) fn needs_flush(&self, handle: u64) -> bool {
        self.open
            .get(&handle)
            .is_some_and(|open| open.flags.is_some_and(|flags| flags.write) || self.has_locks(open.file))
    }

    pub(super) fn has_locks(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|file| !file.locks.is_empty())
    }

    pub(super) fn is_locked_by(&self, file: FileId, owner: &LockOwner) -> bool {
        self.files.get(&file).is_some_and(|file| file.locks.has(owner))
    }

    /// Whether a close is still to come that would report a failed change of the file.
    pub(super) fn is_being_written(&self, file: FileId) -> bool {
        let handles = self.files.get(&file).into_iter().flat_map(|file| &file.handles);
        let mut open = handles.filter_map(|handle| self.open.get(handle));
        open.any(|open| open.awaits_close && open.lost.is_none() && open.flags.is_some_and(|flags| flags.write))
    }

    /// A lock of this client that conflicts with `lock`.
    pub(super) fn conflict(&self, file: FileId, lock: &FileLock) -> Option<FileLock> {
        self.files.get(&file)?.locks.first_blocker(lock)
    }

    pub(super) fn generation(&self, file: FileId) -> u64 {
        self.files.get(&file).map_or(0, |file| file.generation)
    }

    pub(super) fn changed(&mut self, file: FileId) {
        self.files.entry(file).and_modify(|file| file.generation += 1);
    }

    pub(super) fn all_changed(&mut self) {
        self.files.values_mut().for_each(|file| file.generation += 1);
    }

    /// Records that a change which was reported as done has failed. As in Linux, all handles of the file report it.
    pub(super) fn write_failed(&mut self, file: FileId, error: &Error) {
        for handle in self.files.get(&file).into_iter().flat_map(|file| &file.handles) {
            self.open.entry(*handle).and_modify(|open| open.write_error = Some(error.clone()));
        }
    }

    /// Records that a write through a handle has returned an error.
    pub(super) fn mark_interrupted(&mut self, handle: u64) {
        self.open.entry(handle).and_modify(|open| open.is_interrupted = true);
    }

    /// Whether a failed write may have left the handle's file half written.
    pub(super) fn is_interrupted(&self, handle: u64) -> bool {
        self.open.get(&handle).is_some_and(|open| open.is_interrupted || open.write_error.is_some())
    }

    /// Follows a request that has succeeded. Fails if it has to report an earlier error. `is_heard` means that a
    /// caller is waiting for that.
    pub(super) fn succeeded(&mut self, request: &pb::Request, reply: &pb::Reply, is_heard: bool) -> Result<()> {
        let (file, handle) = (FileId(request.file), request.handle);
        let new_file = FileId(reply.attr.map_or(0, |attr| attr.file));
        let writes_through = reply.opened.is_some_and(|opened| opened.writes_through);
        let read_write = Some(pb::OpenFlags { read: true, write: true, ..Default::default() });
        match &request.operation {
            Some(Operation::Open(_) | Operation::Create(_)) if request.prediction.is_some() => {
                self.open.entry(handle).and_modify(|open| open.is_predicted = false);
            }
            Some(Operation::Open(open)) => _ = self.insert(handle, file, open.flags, writes_through),
            Some(Operation::Create(create)) => _ = self.insert(handle, new_file, create.flags, writes_through),
            Some(Operation::Tmpfile(_)) => _ = self.insert(handle, new_file, read_write, writes_through),
            Some(Operation::Opendir(_)) => _ = self.insert(handle, file, None, true),
            Some(Operation::Unlock(lock)) => self.unlock(file, &wire::lock_from_wire(lock)),
            Some(Operation::Flush(owner)) => self.unlock(file, &whole_file(*owner)),
            _ => {}
        }
        let Some(state) = self.files.get_mut(&file) else { return Ok(()) };
        state.is_dirty |= match &request.operation {
            Some(Operation::Setattr(change)) => change.size.is_some(),
            operation => matches!(operation, Some(Operation::Write(_) | Operation::Fallocate(_) | Operation::Copy(_))),
        };
        let Some(open) = self.open.get_mut(&handle) else { return Ok(()) };
        match &request.operation {
            Some(Operation::Lock(lock)) => {
                let lock = wire::lock_from_wire(lock);
                state.locks.set(lock);
                open.owners.retain(|owner| *owner != lock.owner && state.locks.has(owner));
                open.owners.push(lock.owner);
            }
            Some(Operation::Flush(_)) if open.flags.is_some_and(|flags| flags.write) => {
                (state.is_dirty, open.awaits_close) = (state.is_dirty && open.writes_through, false);
                return open.write_error.clone().map_or(Ok(()), Err);
            }
            Some(Operation::Fsync(_)) => {
                state.is_dirty = false;
                open.is_interrupted |= open.write_error.is_some();
                return open.write_error.take_if(|_| is_heard).map_or(Ok(()), Err);
            }
            _ => {}
        }
        Ok(())
    }

    fn insert(&mut self, handle: u64, file: FileId, flags: Option<pb::OpenFlags>, writes_through: bool) -> &mut Open {
        let open = Open {
            file,
            flags,
            writes_through,
            awaits_close: true,
            owners: Vec::new(),
            write_error: None,
            is_interrupted: false,
            lost: None,
            is_predicted: false,
        };
        self.files.entry(file).or_default().handles.push(handle);
        self.open.entry(handle).insert_entry(open).into_mut()
    }

    fn unlock(&mut self, file: FileId, range: &FileLock) {
        self.files.entry(file).and_modify(|file| file.locks.clear(range));
    }

    pub(super) fn remove(&mut self, handle: u64) {
        let Some(open) = self.open.remove(&handle) else { return };
        let Some(file) = self.files.get_mut(&open.file) else { return };
        open.owners.iter().for_each(|owner| file.locks.clear(&FileLock { owner: *owner, ..whole_file(0) }));
        file.handles.retain(|other| *other != handle);
        if file.handles.is_empty() {
            self.files.remove(&open.file);
        }
    }

    /// The handles for a new session to open again.
    pub(super) fn to_reopen(&self) -> Vec<pb::OpenHandle> {
        let usable = self.open.iter().filter(|(_, open)| open.lost.is_none());
        usable.map(|(handle, open)| pb::OpenHandle { handle: *handle, file: open.file.0, flags: open.flags }).collect()
    }

    /// Records the start of a new session, which could not open `lost` again. `is_same_storage` means that the server
    /// has kept what it had not synced.
    pub(super) fn session_lost(&mut self, lost: &[u64], is_same_storage: bool) {
        for handle in lost {
            // The request that opens a predicted one is sent again.
            if self.open.get(handle).is_some_and(|open| !open.is_predicted) {
                self.lose(*handle, &Error::Stale);
            }
        }
        for open in self.open.values_mut() {
            let Some(file) = self.files.get(&open.file) else { continue };
            if open.owners.drain(..).any(|owner| file.locks.has(&owner)) {
                open.lost = Some(Error::LockLost);
            }
            if file.is_dirty && !(open.writes_through && is_same_storage) {
                open.write_error = Some(Error::Io("the server may have lost writes that were not synced".to_owned()));
            }
        }
        self.files.values_mut().for_each(|file| file.locks = FileLocks::default());
    }
}

/// All fcntl(2) locks of an owner.
fn whole_file(owner: u64) -> FileLock {
    wire::lock_from_wire(&pb::Lock { owner, end: LAST_BYTE, ..Default::default() })
}
