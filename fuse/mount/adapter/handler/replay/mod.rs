//! Has the sandbox of a run raise inotify events for the changes that others make to its files.
//!
//! A thread of the sandbox repeats each change as a system call (`nexus_sandbox::replay`). `batch` chooses the calls, and
//! `answers` replies to their requests as if the change were still to come. None of them reaches the file system.
//!
//! Say the editor has deleted `src/a.js`. The thread calls unlink(2) on that path. Its LOOKUP gets the file that is
//! gone, in a reply that Linux may not cache, and its UNLINK gets a success. Linux then raises `IN_DELETE` on `src`, and
//! `IN_DELETE_SELF` on the file.

mod answers;
mod batch;

use std::collections::HashMap;
use std::sync::OnceLock;

use nexus_fuse_transport::{Header, Operation, Reply};
use nexus_kernel::FileId;
use nexus_kernel::vfs::Invalidation;
use nexus_sandbox::replay::{BEGIN, NEXT};
use nexus_services::{Edit, EditKind, EntryName, ViewNames};
use parking_lot::Mutex;

use self::answers::{HANDLE, Scene};
use self::batch::{Batch, Changes};
use super::FuseHandler;
use super::requests::fit;

/// The state of one connection.
#[derive(Default)]
pub(super) struct Replay {
    /// Set in the view of a run.
    names: OnceLock<ViewNames>,
    /// The id of the thread in its sandbox.
    thread: OnceLock<u32>,
    pending: Mutex<Changes>,
    batch: Mutex<Batch>,
    scene: Mutex<Scene>,
    /// The lookups that Linux has counted and the file system has not, by node.
    uncounted: Mutex<HashMap<u64, u64>>,
}

impl Replay {
    /// The id of the thread in its sandbox, once it has asked for changes.
    pub(super) fn thread(&self) -> Option<u32> {
        self.thread.get().copied()
    }

    /// Sets the id of the thread. Only the first call counts.
    pub(super) fn set_thread(&self, thread: u32) {
        let _ = self.thread.set(thread);
    }

    /// Takes the lookups of a FORGET, and returns those that the file system has counted.
    pub(super) fn forget(&self, node: u64, lookups: u64) -> u64 {
        if self.thread.get().is_none() {
            return lookups;
        }
        let mut uncounted = self.uncounted.lock();
        let count = uncounted.remove(&node).unwrap_or(0);
        if count > lookups {
            uncounted.insert(node, count - lookups);
        }
        lookups.saturating_sub(count)
    }

    /// Records that somebody else has changed these files or directories. It does not block.
    pub(super) fn record_files(&self, files: &[FileId]) {
        if self.thread.get().is_some() {
            self.pending.lock().add_files(files);
        }
    }
}

/// Lets the sandbox of a run ask for the changes in its view.
pub(crate) fn offer_replay(handler: &FuseHandler, names: ViewNames) {
    let _ = handler.replay.names.set(names);
}

/// Records that somebody else has changed a name. It does not block.
pub(super) fn record_edit(handler: &FuseHandler, edit: Edit) {
    // Linux holds every directory that is watched.
    if handler.replay.thread.get().is_some() && handler.known(edit.entry.dir).is_some() {
        handler.replay.pending.lock().add_edit(edit);
    }
}

/// Records a change through another mount of the volume.
pub(super) fn record_change(handler: &FuseHandler, change: &Invalidation<'_>) {
    if handler.replay.thread.get().is_none() {
        return;
    }
    match *change {
        Invalidation::Attributes(file) | Invalidation::Content(file, _) => handler.replay.record_files(&[file]),
        Invalidation::Entry { dir, name, previous } => {
            let entry = EntryName { dir, name: name.to_vec().into() };
            let kind = if previous.is_some() { EditKind::Replaced } else { EditKind::Created };
            record_edit(handler, Edit { entry, kind, previous, was_dir: false, renamed_from: None });
        }
    }
}

/// Answers a request if it belongs to the replay.
pub(in crate::adapter) fn answer(handler: &FuseHandler, header: &Header, operation: Operation<'_>) -> Option<Reply> {
    let replay = &handler.replay;
    let names = replay.names.get()?;
    match operation {
        // The thread asks before the command starts.
        Operation::Getxattr { name: BEGIN, .. } if header.pid != 0 => replay.set_thread(header.pid),
        // These may come from Linux itself, or from a child of init.
        Operation::Flush { handle: HANDLE, .. } | Operation::Release { handle: HANDLE, .. } => {
            return Some(Reply::Done);
        }
        _ => {}
    }
    if replay.thread.get() != Some(&header.pid) {
        return None;
    }
    super::owners::note_caller(handler, header);
    let reply = match operation {
        Operation::Getxattr { name: BEGIN, size } => {
            let changes = std::mem::take(&mut *replay.pending.lock());
            let value = if changes.is_empty() { "" } else { "1" };
            *replay.batch.lock() = Batch::new(changes);
            fit(value.into(), size)
        }
        Operation::Getxattr { name: NEXT, size } => {
            let has_renamed = replay.scene.lock().has_renamed;
            let step = replay.batch.lock().next_step(handler, names, has_renamed);
            let value = step.as_ref().and_then(|step| serde_json::to_vec(&step.call).ok());
            *replay.scene.lock() = Scene::new(step.map(|step| step.before).unwrap_or_default());
            fit(value.unwrap_or_default().into(), size)
        }
        _ => replay.scene.lock().answer(handler, header, operation),
    };
    Some(reply.unwrap_or_else(|error| Reply::Error(handler.errno(header, &error))))
}
