//! [`Memo`]: lets the layers of one call share what they have resolved.
//!
//! `HostFs`, the recorder and a branch each ask for the same path. While a thread has a memo, it opens each directory
//! once, and examines each path once between two changes. Nothing is kept for the next call, which therefore notices a
//! directory that has been moved away or replaced by a link.
//!
//! Every change goes through a [`Location`](super::Location) or an open file, and holds a [`Changing`]. That outdates the
//! memos of all threads, so one that has waited for a lock does not act on what it saw before.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nexus_kernel::Result;

use super::{OwnerAccess, Status};

/// The most results of each kind.
const MAX_ENTRIES: usize = 12;
/// A call that takes longer looks again, since the host goes on changing.
const MAX_AGE: Duration = Duration::from_millis(5);

static CHANGES: AtomicU64 = AtomicU64::new(0);
/// Counts the changes after which a path may lead to another directory.
static MOVES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

#[derive(Default)]
struct State {
    is_active: bool,
    /// The number of this thread's changes in progress.
    changing: usize,
    dirs: Vec<Entry<Arc<OwnedFd>>>,
    statuses: Vec<Entry<Option<Status>>>,
}

struct Entry<T> {
    top: Arc<OwnedFd>,
    path: Vec<u8>,
    value: T,
    /// The counter and the time from before it was read.
    count: u64,
    read_at: Instant,
}

/// Decides, while it lives, whether this thread remembers.
pub(crate) struct Memo {
    was_active: bool,
    _of_thread: PhantomData<*const ()>,
}

impl Memo {
    pub(crate) fn begin() -> Memo {
        Memo::set(true)
    }

    /// For code that looks twice in order to notice the host's changes.
    pub(crate) fn suspend() -> Memo {
        Memo::set(false)
    }

    /// Has this thread examine each path again, because it is about to record what it finds.
    pub(crate) fn forget_statuses() {
        STATE.with_borrow_mut(|state| state.statuses.clear());
    }

    fn set(is_active: bool) -> Memo {
        Memo {
            was_active: STATE.with_borrow_mut(|state| std::mem::replace(&mut state.is_active, is_active)),
            _of_thread: PhantomData,
        }
    }
}

impl Drop for Memo {
    fn drop(&mut self) {
        STATE.with_borrow_mut(|state| {
            state.is_active = self.was_active;
            if !self.was_active {
                state.dirs.clear();
                state.statuses.clear();
            }
        });
    }
}

/// A change in progress.
pub(crate) struct Changing(PhantomData<*const ()>);

impl Changing {
    pub(crate) fn begin() -> Changing {
        STATE.with_borrow_mut(|state| state.changing += 1);
        Changing(PhantomData)
    }
}

impl Drop for Changing {
    fn drop(&mut self) {
        STATE.with_borrow_mut(|state| state.changing -= 1);
        CHANGES.fetch_add(1, Ordering::SeqCst);
    }
}

/// Must follow the rename or removal of what may be a directory.
pub(crate) fn note_move() {
    MOVES.fetch_add(1, Ordering::SeqCst);
}

pub(super) fn directory(
    top: &Arc<OwnedFd>,
    path: &[u8],
    open: impl FnOnce() -> Result<Arc<OwnedFd>>,
) -> Result<Arc<OwnedFd>> {
    remembered(|state| &mut state.dirs, &MOVES, top, path, open)
}

pub(super) fn status(
    top: &Arc<OwnedFd>,
    path: &[u8],
    read: impl FnOnce() -> Result<Option<Status>>,
) -> Result<Option<Status>> {
    if STATE.with_borrow(|state| state.changing > 0) {
        return read();
    }
    remembered(|state| &mut state.statuses, &CHANGES, top, path, read)
}

fn remembered<T: Clone>(
    entries: fn(&mut State) -> &mut Vec<Entry<T>>,
    counter: &AtomicU64,
    top: &Arc<OwnedFd>,
    path: &[u8],
    read: impl FnOnce() -> Result<T>,
) -> Result<T> {
    // With the owner's access, a path may resolve that otherwise would not.
    if !STATE.with_borrow(|state| state.is_active) || OwnerAccess::is_active() {
        return read();
    }
    let count = counter.load(Ordering::SeqCst);
    let now = Instant::now();
    let known = STATE.with_borrow_mut(|state| {
        let entries = entries(state);
        entries.retain(|entry| entry.count == count && now.duration_since(entry.read_at) < MAX_AGE);
        entries.iter().find(|entry| Arc::ptr_eq(&entry.top, top) && entry.path == path).map(|entry| entry.value.clone())
    });
    if let Some(value) = known {
        return Ok(value);
    }
    let value = read()?;
    STATE.with_borrow_mut(|state| {
        let entries = entries(state);
        if entries.len() == MAX_ENTRIES {
            entries.remove(0);
        }
        entries.push(Entry { top: top.clone(), path: path.to_vec(), value: value.clone(), count, read_at: now });
    });
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Root;

    #[test]
    fn a_change_by_any_thread_outdates_a_memo() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("a/b")).unwrap();
        let root = Root::open(&dir.path().canonicalize().unwrap()).unwrap();
        let _memo = Memo::begin();
        assert!(root.status(b"a/b").unwrap().is_some());
        std::thread::scope(|scope| {
            scope.spawn(|| root.locate(b"a").unwrap().move_to(&root.locate(b"c").unwrap()).unwrap());
        });
        assert_eq!(root.status(b"a/b"), Ok(None));
        let inner = root.locate(b"c/b").unwrap();
        assert!(root.status(b"c/b").unwrap().is_some());
        inner.remove(true).unwrap();
        assert_eq!(root.status(b"c/b"), Ok(None));
    }
}
