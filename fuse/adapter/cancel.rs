//! Calls in a zone whose callers are killed. The kernel has a caller wait for its answer whatever happens to it, and a
//! change can't be taken back while it waits for a majority: so the caller is answered early, and the call goes on alone.
//!
//! Changes that come afterwards wait for it. Else what a dead program has written could arrive after its lock was given
//! back, or replace what the next one writes.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_fuse_transport::{Header, Notifier, Operation};
use nexus_kernel::util::interrupt::is_killed;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// How long after a signal a call is still left to end by itself.
const GRACE: Duration = Duration::from_millis(300);
/// How often callers are looked at that got one: the kernel does not tell of a second.
const LOOK: Duration = Duration::from_millis(100);

/// What a call does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Nothing that others could tell.
    Looks,
    /// A change that need not be made for somebody who is dead.
    Changes,
    /// Takes or gives back a lock of this node.
    Locks(u64),
    /// Closes a file with locks, which has to be done in any case.
    Unlocks,
}

impl Effect {
    /// That of an operation on a node, of which `is_locked` tells whether programs here may have locks of it.
    pub fn of(node: u64, operation: &Operation<'_>, is_locked: impl Fn() -> bool) -> Effect {
        use Operation::*;
        match operation {
            Setlk { .. } => Effect::Locks(node),
            Flush { .. } | Release { .. } if is_locked() => Effect::Unlocks,
            Create { .. } | Tmpfile { .. } | Mknod { .. } | Mkdir { .. } | Symlink { .. } => Effect::Changes,
            Link { .. } | Unlink { .. } | Rmdir { .. } | Rename { .. } => Effect::Changes,
            Setattr(_) | Setxattr(_) | Removexattr { .. } | SetFileAttr(_) => Effect::Changes,
            Write { .. } | Fallocate(_) | CopyFileRange(_) => Effect::Changes,
            // What fsync and close wait for keeps its order by itself.
            _ => Effect::Looks,
        }
    }
}

/// The calls of one mount that are under way.
#[derive(Default)]
pub struct Callers {
    state: Mutex<State>,
    changed: Condvar,
    notifier: OnceLock<Notifier>,
}

/// All by the kernel's numbers of requests.
#[derive(Default)]
struct State {
    /// Calls whose threads wait.
    awaited: HashMap<u64, (u32, Effect)>,
    /// Those that go on alone.
    alone: HashMap<u64, Effect>,
    /// Since when their callers have had a signal, which can be told before the call has begun.
    signalled: HashMap<u64, Instant>,
    is_watched: bool,
}

/// A call, until this is dropped.
pub struct Call<'a>(&'a Callers, u64);

impl Callers {
    /// Answers early by this from now on.
    pub fn by(&self, notifier: Notifier) {
        let _ = self.notifier.set(notifier);
    }

    /// A call begins, after the changes that go on alone; `None` if it is not needed any more by then.
    pub fn begin(&self, header: &Header, effect: Effect) -> Option<Call<'_>> {
        let call = Call(self, header.unique);
        let mut state = self.state.lock();
        state.awaited.insert(header.unique, (header.pid, effect));
        let earlier = state.alone.iter().filter(|(_, other)| effect != Effect::Looks && **other != Effect::Looks);
        let earlier: Vec<u64> = earlier.map(|(request, _)| *request).collect();
        let is_needed = |state: &State| effect == Effect::Unlocks || state.awaited.contains_key(&header.unique);
        while is_needed(&state) && earlier.iter().any(|request| state.alone.contains_key(request)) {
            self.changed.wait(&mut state);
        }
        let is_needed = is_needed(&state);
        drop(state);
        is_needed.then_some(call)
    }

    /// Whether a lock of this node may still be taken for somebody who is dead.
    pub fn may_lock(&self, node: u64) -> bool {
        self.state.lock().alone.values().any(|effect| *effect == Effect::Locks(node))
    }

    /// The caller of a request got a signal.
    pub fn interrupt(self: &Arc<Self>, request: u64) {
        let mut state = self.state.lock();
        state.signalled.insert(request, Instant::now());
        if !state.is_watched {
            let callers = self.clone();
            let spawned = std::thread::Builder::new().name("zone-callers".into()).spawn(move || callers.watch());
            state.is_watched = spawned.is_ok();
        }
    }

    fn watch(&self) {
        let mut state = self.state.lock();
        while !state.signalled.is_empty() {
            let State { awaited, signalled, .. } = &mut *state;
            signalled.retain(|request, since| since.elapsed() < 10 * GRACE || awaited.contains_key(request));
            let due = signalled.iter().filter(|(_, since)| since.elapsed() >= GRACE);
            let due: Vec<_> = due.filter_map(|(request, _)| Some((*request, awaited.get(request)?.0))).collect();
            MutexGuard::unlocked(&mut state, || {
                due.into_iter().filter(|(_, thread)| is_killed(*thread)).for_each(|(request, _)| self.let_go(request));
                std::thread::sleep(LOOK);
            });
        }
        state.is_watched = false;
    }

    fn let_go(&self, request: u64) {
        let mut state = self.state.lock();
        let Some((_, effect)) = state.awaited.remove(&request) else { return };
        state.alone.insert(request, effect);
        drop(state);
        self.changed.notify_all();
        if let Some(Err(error)) = self.notifier.get().map(|notifier| notifier.interrupted(request)) {
            tracing::debug!("a program that was killed has to wait for its answer: {error}");
        }
    }
}

impl Call<'_> {
    /// The answer is ready: whether the caller gets it.
    pub fn is_heard(&self) -> bool {
        self.0.state.lock().awaited.remove(&self.1).is_some()
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.awaited.remove(&self.1);
        if state.alone.remove(&self.1).is_some() {
            self.0.changed.notify_all();
        }
    }
}
