//! [`StateChecks`]: keeps the state after an entry at which all members compare their digests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nexus_kernel::{Command, Result};
use parking_lot::Mutex;

use crate::cluster::raft::log::entry::Position;
use crate::replica::{Caches, Reader, State, View};

/// Setting this `sys` key makes every member hash its state after that entry. The value is the time, in Unix seconds.
pub(crate) const CHECK_KEY: &str = "check";

/// Hands the states that are to be hashed from the apply loop to the task that hashes them.
#[derive(Default)]
pub(crate) struct StateChecks {
    /// Whether the entry being applied asks for a comparison of the members' states.
    is_requested: AtomicBool,
    /// The state after the last such entry, until it is taken.
    kept: Mutex<Option<CheckedState>>,
}

impl StateChecks {
    /// Notes whether an applied command asks for a comparison.
    pub(super) fn note_command(&self, command: &Command) {
        if matches!(command, Command::SetSys { key, .. } if key == CHECK_KEY) {
            self.is_requested.store(true, Ordering::Release);
        }
    }

    /// Keeps the state after the entry at `at`, if one of its commands has asked for a comparison.
    pub(super) fn end_entry(&self, at: Position, state: impl FnOnce() -> Arc<State>) {
        if self.is_requested.swap(false, Ordering::AcqRel) {
            *self.kept.lock() = Some(CheckedState::of(&state(), at));
        }
    }

    /// Takes the state that waits to be hashed.
    pub(crate) fn take(&self) -> Option<CheckedState> {
        self.kept.lock().take()
    }
}

/// A state that later entries do not change, so that it can be hashed while they are applied.
pub(crate) struct CheckedState {
    /// The number of entries that it includes.
    pub applied: u64,
    view: View,
}

impl CheckedState {
    /// Keeps `state`, whose last entry is at `last`.
    fn of(state: &State, last: Position) -> CheckedState {
        CheckedState { applied: last.index + 1, view: state.view.read_recursive().copy() }
    }

    /// Computes the [`crate::digest::digest`].
    pub(crate) fn digest(&self) -> Result<u128> {
        crate::digest::digest(&Reader { view: &self.view, caches: &Caches::new(0) })
    }
}
