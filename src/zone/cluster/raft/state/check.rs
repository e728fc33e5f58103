//! [`CheckedState`]: the state after an entry at which all members compare their digests.

use nexus_kernel::Result;

use crate::cluster::raft::log::entry::Position;
use crate::replica::{Caches, Reader, State, View};

/// Setting this `sys` key makes every member hash its state after that entry. The value is the time, in Unix seconds.
pub const CHECK_KEY: &str = "check";

/// A state that later entries do not change, so that it can be hashed while they are applied.
pub struct CheckedState {
    /// The number of entries that it includes.
    pub applied: u64,
    view: View,
}

impl CheckedState {
    /// Keeps `state`, whose last entry is at `last`.
    pub(super) fn of(state: &State, last: Position) -> CheckedState {
        CheckedState { applied: last.index + 1, view: state.view.read_recursive().copy() }
    }

    /// Computes the [`crate::digest`].
    pub fn digest(&self) -> Result<u128> {
        crate::digest(&Reader { view: &self.view, caches: &Caches::new(0) })
    }
}
