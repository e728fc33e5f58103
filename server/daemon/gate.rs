//! Keeps a restart apart from the work that changes mounts, or that waits inside Linux for a mount to respond.
//!
//! A restart replaces the whole process, so there is one gate for all of it.

use std::time::Instant;

use nexus_errors::{CodedError, error};
use parking_lot::{Condvar, Mutex};

/// The error of work that comes too late.
pub fn restarting() -> CodedError {
    error!(Unavailable, "the volume's daemon is restarting").hint("try again")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// With the number of guards.
    Open(usize),
    /// A restart is in progress, but this process may still go on.
    Closed,
    /// This process will serve nothing any more.
    Sealed,
}

static STATE: Mutex<State> = Mutex::new(State::Open(0));
static CHANGED: Condvar = Condvar::new();

/// Holds off restarts until it is dropped.
pub struct Entered(());

/// Holds off other work until it is dropped.
pub struct Closed(());

/// Waits while the gate is closed. Returns `None` if the restart goes ahead.
pub fn enter() -> Option<Entered> {
    let mut state = STATE.lock();
    CHANGED.wait_while(&mut state, |state| *state == State::Closed);
    admit(&mut state)
}

/// Enters if the gate is open.
pub fn try_enter() -> Option<Entered> {
    admit(&mut STATE.lock())
}

fn admit(state: &mut State) -> Option<Entered> {
    let State::Open(count) = state else { return None };
    *count += 1;
    Some(Entered(()))
}

/// Closes the gate once nobody is inside. Returns `None` at the deadline.
pub fn close(deadline: Instant) -> Option<Closed> {
    let mut state = STATE.lock();
    CHANGED.wait_while_until(&mut state, |state| *state != State::Open(0), deadline);
    (*state == State::Open(0)).then(|| {
        *state = State::Closed;
        Closed(())
    })
}

/// Whether no restart is in progress.
pub fn is_open() -> bool {
    matches!(*STATE.lock(), State::Open(_))
}

impl Closed {
    /// Keeps the gate closed for good.
    pub fn seal(self) {
        *STATE.lock() = State::Sealed;
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        let mut state = STATE.lock();
        if *state == State::Closed {
            *state = State::Open(0);
        }
        CHANGED.notify_all();
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        if let State::Open(count) = &mut *STATE.lock() {
            *count -= 1;
        }
        CHANGED.notify_all();
    }
}
