//! Replies early to killed callers of requests in a replicated zone.
//!
//! Linux keeps even a killed caller waiting for its reply, and a change that has reached a log cannot be withdrawn. So
//! the caller gets EINTR early, and the request runs on detached.
//!
//! Later changes wait for detached ones. Otherwise a dead program's write could be applied after its lock was released,
//! or overwrite what the next program writes.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nexus_fuse_transport::{Header, Notifier, Operation};
use nexus_kernel::util::interrupt::is_killed;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// How long after a signal a request may still finish normally.
const GRACE: Duration = Duration::from_millis(300);
/// How often signalled callers are polled. Linux does not report a second signal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The effect of a request, which decides how it is ordered after detached ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    /// Has no effect that others can observe.
    Reads,
    /// A change, which can be skipped if its caller is dead.
    Changes,
    /// Takes or releases a lock on this inode.
    Locks(u64),
    /// Closes a file that has locks. It must run even if its caller is dead.
    Unlocks,
}

impl Effect {
    /// Classifies an operation on `node`. `is_locked` returns whether local programs may hold locks on that inode.
    pub(super) fn of(node: u64, operation: &Operation<'_>, is_locked: impl Fn() -> bool) -> Effect {
        use Operation::*;
        match operation {
            Setlk { .. } => Effect::Locks(node),
            Flush { .. } | Release { .. } if is_locked() => Effect::Unlocks,
            Create { .. } | Tmpfile { .. } | Mknod { .. } | Mkdir { .. } | Symlink { .. } => Effect::Changes,
            Link { .. } | Unlink { .. } | Rmdir { .. } | Rename { .. } => Effect::Changes,
            Setattr(_) | Setxattr(_) | Removexattr { .. } | SetFileAttr(_) => Effect::Changes,
            Write { .. } | Fallocate(_) | CopyFileRange(_) => Effect::Changes,
            // The work that fsync and close wait for is already ordered.
            _ => Effect::Reads,
        }
    }
}

/// The requests of one mount that are in flight.
#[derive(Default)]
pub(crate) struct Callers {
    state: Mutex<State>,
    changed: Condvar,
    notifier: OnceLock<Notifier>,
}

/// All maps are keyed by FUSE request id.
#[derive(Default)]
struct State {
    /// Requests whose callers are waiting, with the caller's thread id.
    awaited: HashMap<u64, (u32, Effect)>,
    /// Requests that run on after their callers got an early reply.
    detached: HashMap<u64, Effect>,
    /// When each caller was signalled. The signal can be reported before its request begins.
    signalled: HashMap<u64, Instant>,
    is_watched: bool,
}

/// Keeps a request registered until dropped.
pub(crate) struct Call<'a>(&'a Callers, u64);

impl Callers {
    /// Sets the notifier that sends early replies.
    pub(super) fn set_notifier(&self, notifier: Notifier) {
        let _ = self.notifier.set(notifier);
    }

    /// Registers a request and waits for earlier detached changes. Returns `None` if its caller was killed meanwhile
    /// and the request can be skipped.
    pub(super) fn begin(&self, header: &Header, effect: Effect) -> Option<Call<'_>> {
        let call = Call(self, header.unique);
        let mut state = self.state.lock();
        state.awaited.insert(header.unique, (header.pid, effect));
        let earlier = state.detached.iter().filter(|(_, other)| effect != Effect::Reads && **other != Effect::Reads);
        let earlier: Vec<u64> = earlier.map(|(request, _)| *request).collect();
        let is_needed = |state: &State| effect == Effect::Unlocks || state.awaited.contains_key(&header.unique);
        while is_needed(&state) && earlier.iter().any(|request| state.detached.contains_key(request)) {
            self.changed.wait(&mut state);
        }
        let is_needed = is_needed(&state);
        drop(state);
        is_needed.then_some(call)
    }

    /// Whether a detached request may still take a lock on `node`.
    pub(super) fn may_lock(&self, node: u64) -> bool {
        self.state.lock().detached.values().any(|effect| *effect == Effect::Locks(node))
    }

    /// Records that the caller of `request` received a signal.
    pub(super) fn interrupt(self: &Arc<Self>, request: u64) {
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
                due.into_iter().filter(|(_, thread)| is_killed(*thread)).for_each(|(request, _)| self.detach(request));
                std::thread::sleep(POLL_INTERVAL);
            });
        }
        state.is_watched = false;
    }

    fn detach(&self, request: u64) {
        let mut state = self.state.lock();
        let Some((_, effect)) = state.awaited.remove(&request) else { return };
        state.detached.insert(request, effect);
        drop(state);
        self.changed.notify_all();
        if let Some(Err(error)) = self.notifier.get().map(|notifier| notifier.interrupted(request)) {
            tracing::debug!("cannot reply early to a killed program: {error}");
        }
    }
}

impl Call<'_> {
    /// Claims the right to reply. Returns `false` if the caller already got an early reply.
    pub(super) fn claim_reply(&self) -> bool {
        self.0.state.lock().awaited.remove(&self.1).is_some()
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.awaited.remove(&self.1);
        if state.detached.remove(&self.1).is_some() {
            self.0.changed.notify_all();
        }
    }
}
