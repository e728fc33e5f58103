//! [`CurrentState`]: the state that readers see, and the means to put another in its place.

use std::sync::Arc;

use nexus_kernel::{Metastore, Result};
use parking_lot::RwLock;

use super::Metastores;
use crate::cluster::raft::state::budget::SharedMemory;
use crate::replica::State;

/// A replica's state. A replacement is staged, filled, promoted and then published.
pub(super) struct CurrentState {
    memory: Arc<SharedMemory>,
    metastores: Arc<dyn Metastores>,
    state: RwLock<Arc<State>>,
}

impl CurrentState {
    pub(super) fn open(
        metastore: Arc<dyn Metastore>,
        metastores: Arc<dyn Metastores>,
        memory: Arc<SharedMemory>,
    ) -> Result<CurrentState> {
        let state = State::over(metastore, memory.caches())?;
        Ok(CurrentState { memory, metastores, state: RwLock::new(Arc::new(state)) })
    }

    pub(super) fn get(&self) -> Arc<State> {
        self.state.read().clone()
    }

    pub(super) fn memory(&self) -> &Arc<SharedMemory> {
        &self.memory
    }

    /// Creates an empty metastore for a replacement.
    pub(super) fn stage(&self) -> Result<Arc<dyn Metastore>> {
        self.metastores.stage()
    }

    /// Durably replaces the metastore, and returns a state over the new one. Readers do not see that yet.
    pub(super) fn promote(&self, staged: &Arc<dyn Metastore>) -> Result<Arc<State>> {
        self.metastores.promote(staged)?;
        Ok(Arc::new(State::over(staged.clone(), self.memory.caches())?))
    }

    /// Gives readers a state that [`CurrentState::promote`] has returned.
    pub(super) fn publish(&self, state: Arc<State>) {
        *self.state.write() = state;
    }
}
