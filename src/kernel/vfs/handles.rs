//! [`HandleTable`]: the files that one session has open.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use parking_lot::Mutex;

use super::{FileSystem, Handle, OpenFlags, RequestContext};
use crate::ids::{FileId, ZoneIndex};

/// What a handle refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenFile {
    /// The file.
    pub file: FileId,
    /// How it was opened.
    pub flags: OpenFlags,
    /// Whether it came from `opendir`.
    pub is_dir: bool,
}

/// The open handles of one session, such as a mount.
///
/// A session can end without closing its files, as when a mount is forced away. Their locks would then stay for ever,
/// so [`HandleTable::close_all`] releases them.
#[derive(Default)]
pub struct HandleTable(Mutex<State>);

#[derive(Default)]
struct State {
    handles: HashMap<Handle, OpenFile>,
    /// The number of handles by file and by whether they can write.
    counts: HashMap<(FileId, bool), u32>,
    is_closed: bool,
}

impl HandleTable {
    /// Records a handle. Returns `false` if the session has ended; the caller must release the handle then.
    #[must_use]
    pub fn insert(&self, handle: Handle, open: OpenFile) -> bool {
        let mut state = self.0.lock();
        if state.is_closed {
            return false;
        }
        state.handles.insert(handle, open);
        *state.counts.entry((open.file, open.flags.write)).or_default() += 1;
        true
    }

    /// All open handles.
    pub fn all(&self) -> Vec<(Handle, OpenFile)> {
        self.0.lock().handles.clone().into_iter().collect()
    }

    /// Looks a handle up.
    pub fn get(&self, handle: Handle) -> Option<OpenFile> {
        self.0.lock().handles.get(&handle).copied()
    }

    /// Removes a handle. Only the caller that gets it back may release it.
    pub fn remove(&self, handle: Handle) -> Option<OpenFile> {
        let mut state = self.0.lock();
        let open = state.handles.remove(&handle)?;
        if let Entry::Occupied(mut count) = state.counts.entry((open.file, open.flags.write)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(open)
    }

    /// Whether any handle refers to `file`.
    pub fn is_open(&self, file: FileId) -> bool {
        let state = self.0.lock();
        [false, true].into_iter().any(|write| state.counts.contains_key(&(file, write)))
    }

    /// Whether a handle that can write refers to `file`.
    pub fn is_open_for_writing(&self, file: FileId) -> bool {
        self.0.lock().counts.contains_key(&(file, true))
    }

    /// Whether any handle refers to a file in a zone or attached file system.
    pub fn has_any_in(&self, index: ZoneIndex) -> bool {
        self.0.lock().counts.keys().any(|(file, _)| file.zone() == index)
    }

    /// Ends the session and releases every handle that is still open.
    pub fn close_all(&self, fs: &dyn FileSystem) {
        let state = std::mem::replace(&mut *self.0.lock(), State { is_closed: true, ..State::default() });
        for (handle, OpenFile { file, is_dir, .. }) in state.handles {
            let ctx = &RequestContext::ROOT;
            if let Err(error) = if is_dir { fs.releasedir(ctx, file, handle) } else { fs.release(ctx, file, handle) } {
                tracing::warn!("cannot close file {file} at the end of its session: {error}");
            }
        }
    }

    /// Whether the session has ended.
    pub fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }
}
